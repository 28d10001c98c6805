//! Runs that meet an unreadable or damaged release.

use std::rc::Rc;

use serde_json::json;

use super::execution::{run, up};
use super::faults::Fault;
use super::outcome::Command;
use super::project::File;
use super::stacks::{database, service};
use super::state::State;
use super::with_paused_clock;
use crate::release::Release;

/// A cluster with a release of `db`, which has a config, and `web`.
async fn saved(worker: Option<&'static str>) -> (State, Rc<File>) {
    let mut state = State::new();
    let mut file = database("one");
    state.worker = worker;
    file["services"]["web"] = service("one", json!({}));
    let file = File::new(file);
    (run(&state, Command::Save, &file, None).await.state, file)
}

/// The services of the current release, if `node` has an intact copy.
fn saved_services(state: &State, node: &str) -> Option<String> {
    let id = state.records().project.releases.last()?;
    let release = Release::decode(id, state.hosts[node].releases.get(&id.digest)?.as_bytes());
    Some(Vec::from_iter(release.ok()?.manifest.services.into_keys()).join(" "))
}

#[test]
fn read_error_drops_no_unpruned_service_from_the_release() {
    with_paused_clock(async {
        let (mut state, _) = saved(Some("h2")).await;
        let only_web = json!({"services": {"web": service("two", json!({}))}});
        let mut file = File::new(only_web.clone());
        Rc::get_mut(&mut file).expect("one owner").input.request.prune = false;
        let steps = run(&state, Command::Save, &file, None).await.steps;
        let mut output = String::new();
        for (index, _) in steps.iter().enumerate().filter(|(_, step)| step.0.contains("Release")) {
            let failed = run(&state, Command::Save, &file, Some((index, Fault::Error))).await;
            assert_eq!(saved_services(&failed.state, "h1").as_deref(), Some("db web"));
            output += &failed.output;
        }
        assert!(output.contains("this run leaves out db"), "{output}");

        state.docker("h1").releases.clear();
        assert_eq!(saved_services(&up(&state, only_web).await.state, "h1").as_deref(), Some("web"));
    });
}

#[test]
fn unchanged_deployment_repairs_damaged_contents() {
    with_paused_clock(async {
        for damaged in [&["h1", "h2"][..], &["h1"], &["h2"]] {
            let (mut state, file) = saved(None).await;
            for node in damaged {
                for copy in state.docker(node).releases.values_mut() {
                    *copy = copy.replace("\none", "\nowe").into();
                }
                assert_eq!(saved_services(&state, node), None);
            }
            let state = run(&state, Command::Save, &file, None).await.state;
            for node in damaged {
                assert_eq!(saved_services(&state, node).as_deref(), Some("db web"), "{damaged:?}");
            }
        }
    });
}

#[test]
fn only_a_replay_downloads_an_unchanged_release() {
    with_paused_clock(async {
        let (state, file) = saved(None).await;
        for (command, expected) in [(Command::Save, 0), (Command::Scale, 1)] {
            let steps = run(&state, command, &file, None).await.steps;
            let downloads = steps.iter().filter(|(name, _)| name.contains("ReadRelease"));
            assert_eq!(downloads.count(), expected, "{command:?}");
        }
    });
}
