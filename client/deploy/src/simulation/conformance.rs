//! Runs the steps of `script.json` on the model.

mod model_host;
mod repetition;
mod script;

use tokio::time::Instant;

use super::docker::Docker;
use super::execution::run;
use super::outcome::Command;
use super::project::File;
use super::state::State;
use crate::host;

#[test]
fn model_has_the_results_of_real_docker() {
    super::with_paused_clock(async {
        let mut state = State::new();
        for step in script::steps() {
            let mut exit = 0;
            let mut output = String::new();
            if step.command == "prune" {
                state.hosts.values_mut().for_each(Docker::prune);
            } else {
                let command = if step.command == "up" { Command::Up } else { Command::Down };
                let outcome = run(&state, command, &File::new(step.file), None).await;
                exit = i32::from(outcome.result.expect("the command ends").is_err());
                state = outcome.state;
                output = outcome.output;
            }
            let inspected = state
                .containers()
                .map(|(node, container)| (node, container.inspect(Instant::now())));
            assert_eq!((exit, script::rows(inspected)), (step.exit, step.rows), "{output}");
        }
    });
}
