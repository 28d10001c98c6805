//! `service run` and `secret create`, with a fault at each step.

use api::types::{Deployment, Project};

use super::execution::{fault_points, run_unwatched, succeeds};
use super::outcome::Command;
use super::project::File;
use super::stacks::database;
use super::state::State;
use super::with_paused_clock;
use crate::release::Release;

fn sharing_state() -> State {
    let mut state = State::new();
    state.has_shared_directory = true;
    state
}

#[test]
fn a_one_off_runs_at_most_once_and_leaves_nothing() {
    with_paused_clock(async {
        let file = File::new(database("one"));
        let start = succeeds(&sharing_state(), Command::Save, &file).await.state;
        let command = Command::RunOneOff("db");
        for point in fault_points(&succeeds(&start, command, &file).await) {
            let outcome = run_unwatched(&start, command, &file, Some(point)).await;
            let host = &outcome.state.hosts["h2"];
            let least = usize::from(matches!(outcome.result, Some(Ok(()))));
            assert!(
                (least..=1).contains(&host.one_off_runs.len()) && host.one_off_file.is_none(),
                "{point:?}: {}",
                outcome.output
            );
            let next = succeeds(&outcome.state, Command::Save, &file).await;
            assert!(next.output.contains("up to date"), "{}", next.output);
            assert!(next.state.hosts["h2"].copies.keys().eq(start.hosts["h2"].copies.keys()));
        }
    });
}

#[test]
fn no_fault_loses_a_stored_secret() {
    with_paused_clock(async {
        let file = File::new(database("one"));
        let start = succeeds(&sharing_state(), Command::SetSecret("first", 1), &file).await.state;
        let command = Command::SetSecret("second", 2);
        for point in fault_points(&succeeds(&start, command, &file).await) {
            let outcome = run_unwatched(&start, command, &file, Some(point)).await;
            let state = succeeds(&outcome.state, Command::SetSecret("third", 3), &file).await.state;
            let id = &state.records().other_projects[Project::STORE].releases[0];
            for host in state.hosts.values() {
                let store =
                    Release::decode(id, host.releases_of(Project::STORE)[&id.digest].as_bytes())
                        .expect("it is intact");
                let has = |name| store.manifest.objects.iter().any(|object| object.name == name);
                let is_acknowledged = matches!(outcome.result, Some(Ok(())));
                assert!(
                    has("first") && has("third") && (has("second") || !is_acknowledged),
                    "{point:?}"
                );
            }
        }
    });
}

#[test]
fn refused_removal_leaves_no_earlier_value_on_a_manager_that_has_returned() {
    with_paused_clock(async {
        let file = File::new(database("one"));
        let mut state = succeeds(&sharing_state(), Command::SetSecret("key", 1), &file).await.state;
        state.skipped = Some("h2");
        state = run_unwatched(&state, Command::SetSecret("key", 2), &file, None).await.state;
        state.skipped = None;
        let stored_values = ["secret/key".to_owned()].into();
        let user = Deployment { service: "db".into(), stored_values, ..Deployment::default() };
        state.write(|records| _ = records.deployments.insert("db".into(), user));
        let refused = run_unwatched(&state, Command::RemoveSecret("key"), &file, None).await;
        assert!(matches!(refused.result, Some(Err(_))), "{}", refused.output);
        let current = &state.records().other_projects[Project::STORE].releases[0];
        let files = refused.state.hosts["h2"].releases_of(Project::STORE);
        assert_eq!(Vec::from_iter(files.keys()), [&current.digest]);
    });
}
