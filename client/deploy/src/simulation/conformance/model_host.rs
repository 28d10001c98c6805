//! Runs the operations of `repetition` on one host of the model.

use std::rc::Rc;
use std::time::Duration;

use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use super::repetition::{Subject, check};
use crate::host::operation::HostOperation;
use crate::simulation::call::Call;
use crate::simulation::project::File;
use crate::simulation::scripts::actions;
use crate::simulation::state::State;

const NODE: &str = "h1";

struct ModelHost<'a> {
    clock: &'a Runtime,
    state: State,
    file: Rc<File>,
    restarting: Option<String>,
}

#[test]
fn repeated_operations_have_the_results_of_real_docker() -> std::io::Result<()> {
    let clock = Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let _paused = clock.enter();
    let file = File::new(json!({"services": {"web": {"image": "app"}}}));
    check(&mut ModelHost { clock: &clock, state: State::new(), file, restarting: None }, "/state");
    Ok(())
}

impl Subject for ModelHost<'_> {
    fn run(&mut self, operation: &HostOperation, input: &[u8]) -> Result<Vec<u8>, String> {
        let call = Call { node: NODE, input: &String::from_utf8_lossy(input), file: &self.file };
        let mut output = String::new();
        for action in actions(operation, self.state.docker(NODE)) {
            self.clock.block_on(tokio::time::advance(Duration::from_secs(1)));
            if let Some(id) = self.restarting.take_if(|_| action.name == "NameParked") {
                self.state.docker(NODE).start(&id)?;
            }
            output = (action.run)(&call, &mut self.state)?;
        }
        Ok(output.into_bytes())
    }

    fn read(&mut self, path: &str) -> Option<String> {
        let docker = self.state.docker(NODE);
        let is_directory =
            docker.copies.contains_key(path) || docker.has_logs && path == "/state/logs";
        if is_directory { Some(String::new()) } else { docker.files.get(path).cloned() }
    }

    fn pause(&mut self, id: &str) {
        self.state.docker(NODE).find(id).expect("a container").is_paused = true;
    }

    fn prune_containers(&mut self) {
        self.state.docker(NODE).prune();
    }

    fn add_bridge(&mut self, name: &str) {
        self.state.docker(NODE).bridges.insert(name.to_owned());
    }

    fn start_during_parking(&mut self, id: &str) {
        self.restarting = Some(id.to_owned());
    }
}
