//! Rollbacks that keep a new container, because the old one does not work or must not open its data.

use std::rc::Rc;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::docker::{Behaviour, START_TIME};
use super::execution::{fails, run_unwatched, succeeds};
use super::faults::Fault;
use super::invariants::{differences, outages};
use super::outcome::Command;
use super::project::File;
use super::stacks::{on_port, replicas, service, web, with, with_failure};
use super::state::State;
use super::with_paused_clock;

/// The versions of a service's containers that run or are about to restart.
fn active_pages<'a>(state: &'a State, key: &str) -> Vec<&'a str> {
    let own = state.containers_of(key).into_iter().map(|(_, container)| container);
    own.filter(|container| container.is_active(Instant::now())).map(|own| own.page()).collect()
}

#[test]
fn a_rollback_keeps_what_works() {
    for (order, port, was_crashing) in [
        ("start-first", 80, true),
        ("start-first", 80, false),
        ("stop-first", 80, false),
        ("start-first", 81, true),
        ("stop-first", 81, false),
    ] {
        println!("{order}, port {port}, was crashing: {was_crashing}");
        let deploy = json!({"replicas": 1, "update_config": {"order": order, "monitor": "1s"}});
        let [first, second] = ["one", "two"].map(|page| with(web(page), "deploy", deploy.clone()));
        let second = on_port(second, port);
        with_paused_clock(async {
            let mut state = succeeds(&State::new(), Command::Up, &File::new(first)).await.state;
            let old = &mut state.docker("h1").containers[0];
            let reason = if was_crashing {
                old.behaviour = Behaviour::Crashes;
                "its predecessor cannot serve"
            } else {
                old.next_behaviour = Some(Behaviour::Crashes);
                "did not come back"
            };
            let failing = File::new(with_failure(second.clone()));
            let phrases = ["only partly rolled back", reason, "runs the new version"];
            let failed = fails(&state, Command::Up, &failing, &phrases).await;
            assert_eq!(active_pages(&failed.state, "web"), ["two"], "{}", failed.output);
            assert_eq!(outages(&failed.state, &File::new(second)), [""; 0], "{}", failed.output);

            let removed = succeeds(&failed.state, Command::Down, &failing).await;
            assert_eq!(differences(&removed, Command::Down, &failing), [""; 0]);
        });
    }
}

/// A file whose database `key` runs another program in each `version`.
fn versioned(key: &str, version: &str) -> Value {
    let settings = json!({
        "command": ["database", version],
        "volumes": [{"type": "volume", "source": "rows", "target": "/rows"}],
        "deploy": replicas(1),
        "x-overlayd": {"nodes": ["h1"]},
    });
    json!({"services": {key: service(version, settings)}, "volumes": {"rows": {}}})
}

/// The versions of the containers that have opened the database's volume, in their order.
fn openers(state: &State) -> Vec<&str> {
    let host = &state.hosts["h1"];
    let mut ids = Vec::from_iter(host.writes.iter().filter_map(|write| write.split(' ').nth(1)));
    // A container writes when it starts, and again when it stops.
    ids.dedup();
    let all = || host.containers.iter().chain(&host.removed);
    ids.iter().map(|id| all().find(|own| own.id.starts_with(id)).expect("known").page()).collect()
}

#[test]
fn a_rollback_does_not_downgrade_a_renamed_database() {
    let mut first = versioned("db", "10");
    first["services"]["web"] = with(web("one"), "deploy", replicas(1))["services"]["web"].take();
    let upgrade = with_failure(versioned("postgres", "11"));
    let mut same_program = upgrade.clone();
    same_program["services"]["postgres"]["command"] = first["services"]["db"]["command"].clone();
    with_paused_clock(async {
        let state = succeeds(&State::new(), Command::Up, &File::new(first)).await.state;
        let phrases = ["may have converted its data"];
        let failed = fails(&state, Command::Up, &File::new(upgrade), &phrases).await;
        assert_eq!(openers(&failed.state), ["10", "11"], "{}", failed.output);
        assert_eq!(active_pages(&failed.state, "postgres"), ["11"], "{}", failed.output);
        // The orphan that has only published a port returns.
        assert_eq!(active_pages(&failed.state, "web"), ["one"], "{}", failed.output);

        let phrases = ["failed and was rolled back"];
        let failed = fails(&state, Command::Up, &File::new(same_program), &phrases).await;
        assert_eq!(openers(&failed.state), ["10", "11", "10"], "{}", failed.output);
    });
}

/// The state after a run has been killed once it has started a container.
async fn killed_after_start(state: &State, file: &Rc<File>) -> State {
    let steps = succeeds(state, Command::Up, file).await.steps;
    let start = steps.iter().position(|(name, _)| name.contains(": Start ")).expect("a start");
    run_unwatched(state, Command::Up, file, Some((start, Fault::Death))).await.state
}

#[test]
fn a_rollback_after_a_killed_run_downgrades_only_a_database_that_was_never_healthy() {
    let [first, second] = ["10", "11"].map(|version| File::new(versioned("db", version)));
    with_paused_clock(async {
        let deployed = succeeds(&State::new(), Command::Up, &first).await.state;
        let mut state = killed_after_start(&deployed, &second).await;
        state.docker("h1").damaged_volumes.insert("shop_rows".into());
        // The new container gets the result of its first check.
        sleep(START_TIME).await;

        let mut stopped = state.clone();
        stopped.docker("h1").containers[1].stopped = Some(Instant::now());
        let failed = fails(&stopped, Command::Up, &second, &[]).await;
        assert!(!openers(&failed.state)[1..].contains(&"10"), "{}", failed.output);

        // It has failed every check.
        state.docker("h1").containers[1].behaviour = Behaviour::IsUnhealthy;
        let failed = fails(&state, Command::Up, &second, &[]).await;
        assert!(openers(&failed.state)[1..].contains(&"10"), "{}", failed.output);

        // It has passed a check before it failed one.
        state.docker("h1").containers[1].was_healthy = true;
        let restored = format!("restored {}", state.hosts["h1"].containers[1].replica("h1"));
        let failed = fails(&state, Command::Up, &second, &[&restored]).await;
        // The replacement starts, and then the unhealthy container again.
        assert_eq!(openers(&failed.state), ["10", "11", "11", "11"], "{}", failed.output);
    });
}
