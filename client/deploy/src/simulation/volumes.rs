//! Anonymous volumes: those with data are kept, and disposable ones go with their containers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::docker::Docker;
use super::execution::{run, succeeds};
use super::faults::Fault;
use super::outcome::Command;
use super::project::File;
use super::sampling::sample;
use super::stacks::{replicas, service, swarm, with};
use super::state::State;
use super::with_paused_clock;
use crate::model::SLOT_LABEL;

/// A file whose `web` has anonymous volumes at `/cache` and `/data`.
fn web(page: &str, disposable: &[&str]) -> Value {
    let volumes = ["/cache", "/data"].map(|target| json!({"type": "volume", "target": target}));
    let keys = json!({"disposable": disposable, "failover": false});
    let settings = json!({"volumes": volumes, "deploy": replicas(1), "x-overlayd": keys});
    json!({"services": {"web": service(page, settings)}})
}

fn without_web() -> Value {
    json!({"services": {"other": service("one", json!({"deploy": replicas(1)}))}})
}

async fn after(state: &State, command: Command, file: &Value) -> State {
    let outcome = run(state, command, &File::new(file.clone()), None).await;
    let must_succeed = command.removes() || !file.to_string().contains("broken");
    assert_eq!(matches!(outcome.result, Some(Ok(()))), must_succeed, "{}", outcome.output);
    if must_succeed {
        for volume in &existing(state) - &existing(&outcome.state) {
            let line = format!("delete volume {volume}");
            assert!(outcome.output.contains(&line), "no `{line}` in {}", outcome.output);
        }
    }
    outcome.state
}

/// The states that a command leaves if it is killed at any step. The default tier has a sample.
async fn after_kills(state: &State, command: Command, file: &Value) -> Vec<(String, State)> {
    let file = File::new(file.clone());
    let whole = run(state, command, &file, None).await;
    let mut states = Vec::new();
    for (number, kill) in sample(whole.fault_points(&[Fault::Death]), 5) {
        let killed = run(state, command, &file, Some((number, kill))).await;
        states.push((whole.steps[number].0.clone(), killed.state));
    }
    states
}

fn existing(state: &State) -> BTreeSet<String> {
    state.hosts.values().flat_map(|host| host.volumes.iter().cloned()).collect()
}

fn mounted(state: &State, target: &str) -> BTreeSet<String> {
    state
        .containers()
        .filter_map(|(_, container)| container.spec.volumes.get(target).cloned())
        .collect()
}

#[test]
fn update_starts_fresh_and_its_rollback_has_the_old_volume() {
    with_paused_clock(async {
        let first = after(&State::new(), Command::Up, &web("one", &["/cache"])).await;
        let failed = after(&first, Command::Up, &web("broken", &["/cache"])).await;
        assert_eq!(existing(&failed), existing(&first));
        let second = after(&failed, Command::Up, &web("two", &["/cache"])).await;
        assert_ne!(mounted(&second, "/cache"), mounted(&first, "/cache"));
        assert_eq!(mounted(&second, "/data"), mounted(&first, "/data"));
    });
}

#[test]
fn killed_commands_leave_the_data_and_no_disposable_volume() {
    with_paused_clock(async {
        let file = |page| web(page, &["/cache"]);
        let first = after(&State::new(), Command::Up, &file("one")).await;
        let data = mounted(&first, "/data");
        let only_data = json!([{"type": "volume", "target": "/data"}]);
        for (command, next) in [
            (Command::Up, file("two")),
            (Command::Up, file("broken")),
            (Command::Up, with(file("one"), "deploy", replicas(0))),
            (Command::Up, with(web("two", &[]), "volumes", only_data)),
            (Command::Up, without_web()),
            (Command::Down, file("one")),
        ] {
            for (step, killed) in after_kills(&first, command, &next).await {
                let rerun = after(&killed, command, &next).await;
                assert_eq!(existing(&rerun), &data | &mounted(&rerun, "/cache"), "{step}: {next}");
                let removed = after(&killed, Command::Remove, &next).await;
                assert_eq!(existing(&removed), data, "{step}: {next}");
            }
        }
    });
}

#[test]
fn moves_scaling_and_rollbacks_leave_no_volume() {
    with_paused_clock(async {
        let file = |page| swarm(with(web(page, &["/cache", "/data"]), "deploy", replicas(2)));
        let mut state = after(&State::new(), Command::Save, &file("one")).await;
        for command in [
            Command::Save,
            Command::Rollback(None),
            Command::Vacate,
            Command::Rebalance,
            Command::ScaleTo("web", 1),
            Command::Remove,
        ] {
            let before = existing(&state);
            state = after(&state, command, &file("two")).await;
            assert!(!before.is_subset(&existing(&state)), "{command:?} deleted nothing");
            assert_eq!(existing(&state), &mounted(&state, "/cache") | &mounted(&state, "/data"));
        }
    });
}

#[test]
fn volume_that_is_no_longer_listed_is_data() {
    with_paused_clock(async {
        let first = after(&State::new(), Command::Up, &web("one", &["/cache", "/data"])).await;
        let unlisted = after(&first, Command::Up, &web("one", &[])).await;
        let failed = after(&unlisted, Command::Up, &web("broken", &["/cache", "/data"])).await;
        for state in [&unlisted, &failed] {
            for command in [Command::Up, Command::Remove] {
                assert_eq!(
                    existing(&after(state, command, &without_web()).await),
                    existing(&first)
                );
            }
        }
    });
}

#[test]
fn unlisted_volume_survives_a_killed_run_that_removes_its_mount() {
    with_paused_clock(async {
        let first = after(&State::new(), Command::Up, &web("one", &["/cache", "/data"])).await;
        let mut unlisted = after(&first, Command::Up, &web("one", &["/cache"])).await;
        unlisted.start_empty.insert("web".into());
        let data = mounted(&unlisted, "/data");
        let only_cache = json!([{"type": "volume", "target": "/cache"}]);
        let next = with(web("two", &["/cache"]), "volumes", only_cache);
        for (step, killed) in after_kills(&unlisted, Command::Up, &next).await {
            for command in [Command::Up, Command::Remove] {
                let left = existing(&after(&killed, command, &next).await);
                assert!(data.is_subset(&left), "{step}, then {command:?}");
            }
        }
    });
}

#[test]
fn named_volume_stays_even_at_a_disposable_path() {
    with_paused_clock(async {
        let name = "ab".repeat(32);
        let mut named = web("one", &["/data"]);
        named["services"]["web"]["volumes"][1]["source"] = json!("found");
        named["volumes"] = json!({"found": {"name": name}});
        let first = after(&State::new(), Command::Up, &named).await;
        for command in [Command::Up, Command::Remove] {
            assert!(
                existing(&after(&first, command, &web("two", &["/data"])).await).contains(&name)
            );
        }
    });
}

#[test]
fn previous_files_get_their_data_back_from_a_killed_run_that_listed_it() {
    with_paused_clock(async {
        for dialect in [std::convert::identity, swarm] {
            let previous = dialect(web("one", &[]));
            let first = after(&State::new(), Command::Save, &previous).await;
            let listed = dialect(web("broken", &["/cache", "/data"]));
            for (step, killed) in after_kills(&first, Command::Save, &listed).await {
                let restored = after(&killed, Command::Save, &previous).await;
                assert_eq!(mounted(&restored, "/data"), mounted(&first, "/data"), "{step}");
            }
        }
    });
}

/// The volume at `/data` of each replica, with its node and slot.
fn placed_data(state: &State) -> BTreeSet<(&str, Option<&String>, &String)> {
    let replicas = state.replicas().filter(|(_, replica)| replica.service() == "web");
    let placed = replicas.map(|(node, replica)| {
        (node, replica.spec.labels.get(SLOT_LABEL), &replica.spec.volumes["/data"])
    });
    placed.collect()
}

#[test]
fn data_returns_with_a_service_that_had_no_replicas() {
    with_paused_clock(async {
        let file = swarm(with(web("one", &["/cache"]), "deploy", replicas(3)));
        let first = after(&State::new(), Command::Save, &file).await;
        for (command, next) in [
            (Command::Down, file.clone()),
            (Command::RemoveService("web"), file.clone()),
            (Command::ScaleTo("web", 0), file.clone()),
            (Command::Save, swarm(without_web())),
        ] {
            let mut removed = after(&first, command, &next).await;
            // The new host has no data, and would otherwise get a replica.
            removed.hosts.insert("h3", Docker::default());
            let returned = after(&removed, Command::Save, &file).await;
            assert_eq!(placed_data(&returned), placed_data(&first), "{command:?}");
        }
    });
}

#[test]
fn data_returns_after_a_killed_removal_and_a_failed_deployment() {
    with_paused_clock(async {
        let file = web("one", &[]);
        let first = after(&State::new(), Command::Up, &file).await;
        for (command, next) in [(Command::Down, file.clone()), (Command::Up, without_web())] {
            for (step, killed) in after_kills(&first, command, &next).await {
                let returned = after(&killed, Command::Up, &file).await;
                assert_eq!(placed_data(&returned), placed_data(&first), "{step}");
            }
        }
        let removed = after(&first, Command::Down, &file).await;
        let failed = after(&removed, Command::Up, &web("broken", &[])).await;
        assert_eq!(placed_data(&after(&failed, Command::Up, &file).await), placed_data(&first));
    });
}

#[test]
fn oldest_data_returns_and_a_surplus_volume_is_forgotten() {
    with_paused_clock(async {
        let file = |count| with(web("one", &[]), "deploy", replicas(count));
        let mut start = State::new();
        start.drained.insert("h1");
        let mut first = after(&start, Command::Up, &file(1)).await;
        first.drained.clear();
        let scaled = after(&first, Command::Up, &file(2)).await;
        let removed = after(&scaled, Command::Down, &file(2)).await;
        let returned = succeeds(&removed, Command::Up, &File::new(file(1))).await;
        assert_eq!(placed_data(&returned.state), placed_data(&first));
        assert!(returned.output.contains("on h1 without a replica"), "{}", returned.output);
        assert_eq!(returned.state.records().moves.unclaimed, []);
    });
}

#[test]
fn removed_service_needs_its_paths_unless_its_volumes_were_deleted() {
    with_paused_clock(async {
        let file = web("one", &["/cache"]);
        let first = after(&State::new(), Command::Up, &file).await;
        let mut removed = after(&first, Command::Down, &file).await;
        let unmounted = File::new(with(web("one", &[]), "volumes", json!([])));
        let refused = run(&removed, Command::Up, &unmounted, None).await;
        assert_eq!(refused.services_without_data(), ["web".to_owned()].into());
        removed.docker("h1").volumes.clear();
        succeeds(&removed, Command::Up, &unmounted).await;
        succeeds(&removed, Command::Up, &File::new(file)).await;
    });
}

#[test]
fn surplus_volume_of_a_killed_run_does_not_return_in_place_of_the_used_one() {
    with_paused_clock(async {
        let file = |count| with(web("one", &[]), "deploy", replicas(count));
        let mut start = State::new();
        start.drained.insert("h2");
        let first = after(&start, Command::Up, &file(2)).await;
        let removed = after(&first, Command::Down, &file(2)).await;
        let mut claimed = after(&removed, Command::Up, &file(1)).await;
        let used = mounted(&claimed, "/data");
        // A run that is killed before its end does not forget the other volume.
        let mut surplus = removed.records().moves.unclaimed.clone();
        surplus.retain(|volume| volume.target == "/data" && !used.contains(&volume.name));
        claimed.write(|records| records.moves.unclaimed.clone_from(&surplus));
        let removed = after(&claimed, Command::Down, &file(1)).await;
        assert_eq!(mounted(&after(&removed, Command::Up, &file(1)).await, "/data"), used);
    });
}
