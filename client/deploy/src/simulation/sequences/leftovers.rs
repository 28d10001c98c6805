//! `stack rm` deletes the hosts' copies of releases and secrets, or fails.

use std::rc::Rc;

use api::types::Run;

use crate::simulation::copies::CopiedFiles;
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
fn own_release_that_the_shared_directories_lack_is_lost_unless_it_predates_the_runs() {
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
fn removal_fails_if_no_manager_has_the_release_of_another_user() {
    with_paused_clock(async {
        let (mut state, file) = deployed(true).await;
        state.runs.runs.iter_mut().for_each(|run| run.author = Some("ann@h1".into()));
        // It may only have been down.
        state.docker("h2").releases.clear();
        succeeds(&state, Command::Remove, &file).await;

        state.docker("h1").releases.clear();
        let removed = run_unwatched(&state, Command::Remove, &file, None).await;
        let Some(Err(failure)) = removed.result else { panic!("{}", removed.output) };
        assert!(failure.hint.is_some_and(|hint| hint.contains("ann@h1")));
    });
}

#[test]
fn denied_user_deletes_their_state_and_fails_unless_all_runs_are_theirs() {
    with_paused_clock(async {
        let mut state = State::new();
        state.has_shared_directory = true;
        state.hosts.values_mut().for_each(|docker| docker.denies_shared_directory = true);
        let file = File::new(database("one"));
        let mut state = succeeds(&state, Command::Save, &file).await.state;
        let shared = "/overlayd-shared/state/overlayd/h2/shop";
        succeeds(&state, Command::Remove, &file).await;

        state.runs.runs[0].author = Some("ann@h1".into());
        let removed = run_unwatched(&state, Command::Remove, &file, None).await;
        assert!(matches!(removed.result, Some(Err(_))), "{}", removed.output);
        assert_eq!(removed.state.containers().count(), 0, "{}", removed.output);
        assert!(removed.state.hosts.values().all(|docker| docker.releases.is_empty()));
        assert!(removed.output.contains(shared), "{}", removed.output);
        let mut erased = removed.state;
        // A run that has changed nothing has no author.
        for runs in [Vec::new(), vec![Run::default()]] {
            erased.runs.runs = runs;
            let repeated = run_unwatched(&erased, Command::Remove, &file, None).await;
            assert!(matches!(repeated.result, Some(Err(_))), "{}", repeated.output);
            assert!(repeated.output.contains(shared), "{}", repeated.output);
        }
    });
}

const FOREIGN_UPLOAD: &str = "/home/ann/.local/state/overlayd/h2/shop/files/01";

async fn deployed_with_foreign_upload() -> (State, Rc<File>) {
    let (mut state, file) = deployed(true).await;
    let docker = state.docker("h2");
    let mut spec = (*docker.containers[0].spec).clone();
    spec.binds.insert("/key".into(), format!("{FOREIGN_UPLOAD}/0"));
    docker.containers[0].spec = Rc::new(spec);
    (state, file)
}

#[test]
fn root_deletes_copied_files_in_another_home_directory() {
    with_paused_clock(async {
        let (mut state, file) = deployed_with_foreign_upload().await;
        let copy = CopiedFiles::unpack("").expect("an empty archive");
        state.docker("h2").copies = [(FOREIGN_UPLOAD.into(), copy)].into();
        let mut removed = succeeds(&state, Command::Remove, &file).await;
        assert!(removed.state.docker("h2").copies.is_empty());
    });
}

#[test]
fn copied_files_that_stay_are_named_even_if_a_later_step_fails() {
    with_paused_clock(async {
        let (mut state, file) = deployed_with_foreign_upload().await;
        state.docker("h2").files.insert(FOREIGN_UPLOAD.into(), String::new());
        let steps = run_unwatched(&state, Command::Remove, &file, None).await.steps;
        let step = steps.iter().rposition(|(name, _)| name.contains("remove {"));
        for fault in [None, Some((step.expect("a request"), Fault::Error))] {
            let removed = run_unwatched(&state, Command::Remove, &file, fault).await;
            assert!(matches!(removed.result, Some(Err(_))), "{}", removed.output);
            assert!(removed.output.contains(FOREIGN_UPLOAD), "{}", removed.output);
        }
    });
}
