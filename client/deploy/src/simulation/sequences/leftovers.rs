//! `stack rm` deletes the hosts' copies of releases and secrets, or fails.

use std::rc::Rc;

use crate::simulation::execution::{run_unwatched, succeeds};
use crate::simulation::faults::Fault;
use crate::simulation::outcome::Command;
use crate::simulation::project::File;
use crate::simulation::stacks::database;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

async fn deployed(has_shared_directory: bool) -> (State, Rc<File>) {
    let mut state = State::new();
    state.has_shared_directory = has_shared_directory;
    let file = File::new(database("one"));
    (succeeds(&state, Command::Save, &file).await.state, file)
}

#[test]
fn removal_is_refused_while_a_shared_directory_is_unknown() {
    with_paused_clock(async {
        let (state, file) = deployed(true).await;
        let steps = succeeds(&state, Command::Remove, &file).await.steps;
        let step = steps.iter().position(|(name, _)| name.contains("read the daemon of h2"));
        for fault in [Fault::Error, Fault::Hang] {
            let fault = Some((step.expect("a request"), fault));
            let refused = run_unwatched(&state, Command::Remove, &file, fault).await;
            assert!(matches!(refused.result, Some(Err(_))), "{}", refused.output);
            assert!(refused.output.contains("nothing was changed"), "{}", refused.output);
            assert_eq!(refused.state.records(), state.records());
        }
    });
}

#[test]
fn removal_fails_if_a_release_may_be_in_another_home_directory() {
    with_paused_clock(async {
        let (mut state, file) = deployed(false).await;
        state.docker("h2").releases.clear();
        let removed = run_unwatched(&state, Command::Remove, &file, None).await;
        assert!(matches!(removed.result, Some(Err(_))), "{}", removed.output);
        assert!(removed.output.contains("may stay on h2"), "{}", removed.output);
        assert_eq!(removed.state.containers().count(), 0);
    });
}

#[test]
fn release_that_a_shared_directory_lacks_is_lost_unless_it_predates_the_runs() {
    with_paused_clock(async {
        let (mut state, file) = deployed(true).await;
        state.hosts.values_mut().for_each(|docker| docker.releases.clear());
        succeeds(&state, Command::Remove, &file).await;
        state.runs.runs.clear();
        let removed = run_unwatched(&state, Command::Remove, &file, None).await;
        assert!(matches!(removed.result, Some(Err(_))), "{}", removed.output);
    });
}

#[test]
fn removal_fails_if_copied_files_stay_in_another_home_directory() {
    with_paused_clock(async {
        let (mut state, file) = deployed(true).await;
        let docker = state.docker("h2");
        let foreign = "/home/ann/.local/state/overlayd/h2/shop/files/01";
        let mut spec = (*docker.containers[0].spec).clone();
        spec.binds.insert("/key".into(), format!("{foreign}/0"));
        docker.containers[0].spec = Rc::new(spec);
        succeeds(&state, Command::Remove, &file).await;

        state.docker("h2").files.insert(foreign.into(), String::new());
        let removed = run_unwatched(&state, Command::Remove, &file, None).await;
        assert!(matches!(removed.result, Some(Err(_))), "{}", removed.output);
        assert!(removed.output.contains(foreign), "{}", removed.output);
    });
}
