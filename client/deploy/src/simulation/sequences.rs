//! Failed runs whose start takes several commands to reach.

mod down_hosts;
mod leftovers;
mod lost_hosts;

use api::types::{Deployment, ServiceRequest};
use serde_json::json;
use tokio::time::Instant;

use super::docker::Behaviour;
use super::execution::{run, up};
use super::faults::Fault;
use super::outcome::Command;
use super::project::File;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;

/// The services and versions of the containers that work.
fn working(state: &State) -> Vec<String> {
    let working = state.containers().filter(|(_, container)| container.works(Instant::now()));
    let mut found = Vec::from_iter(
        working.map(|(_, container)| format!("{} {}", container.service(), container.page())),
    );
    found.sort();
    found
}

#[test]
fn tolerated_failure_keeps_the_version_that_it_has_restored() {
    with_paused_clock(async {
        let broken = |page: &str, action: &str| {
            with(database(page), "deploy", json!({"update_config": {"failure_action": action}}))
        };
        let deployed = up(&State::new(), database("one")).await;
        let paused = up(&deployed.state, broken("broken", "pause")).await;
        let continued = up(&paused.state, broken("still broken", "continue")).await;
        assert_eq!(working(&continued.state), ["db one"], "{}", continued.output);
    });
}

#[test]
fn rollback_that_keeps_a_fix_restores_a_renamed_database() {
    with_paused_clock(async {
        let file = |page: &str, key: &str| {
            let mut file = database(page);
            let web = service(page, json!({"x-overlayd": {"nodes": ["h1"]}}));
            file["services"] = json!({key: file["services"]["db"].take(), "web": web});
            file
        };
        let mut state = up(&State::new(), file("one", "db")).await.state;
        damage(&mut state, &["h1"], Behaviour::Crashes);
        let failed = up(&state, with_failure(file("two", "store"))).await;
        assert_eq!(working(&failed.state), ["db one", "web two"], "{}", failed.output);
    });
}

#[test]
fn second_container_of_a_slot_stops_before_any_start() {
    with_paused_clock(async {
        let file = |page| swarm(with(web(page), "hostname", json!("web-{{.Task.Slot}}")));
        let is_start = |(name, _): &(String, _)| name.contains(": Start ");
        let mut state = up(&State::new(), file("one")).await.state;
        state.skipped = Some("h2");
        let start = up(&state, file("one")).await.steps.iter().position(is_start);
        let death = start.map(|step| (step, Fault::Death));
        state = run(&state, Command::Up, &File::new(file("one")), death).await.state;
        state.skipped = None;
        assert_eq!(working(&state), ["web one"; 3]);

        let updated = up(&state, file("two")).await;
        let early = updated.steps.iter().take_while(|step| !is_start(step));
        assert_eq!(early.filter(|(name, _)| name.contains(": Stop ")).count(), 2);
        assert_eq!(working(&updated.state), ["web two"; 2], "{}", updated.output);
    });
}

#[test]
fn pinned_service_with_a_repeated_slot_moves_to_an_empty_node() {
    with_paused_clock(async {
        let file = |page, node: &str| {
            let file = with(web(page), "hostname", json!("web-{{.Task.Slot}}"));
            let file = with(file, "x-overlayd", json!({"nodes": [node], "failover": false}));
            swarm(with(file, "deploy", replicas(1)))
        };
        let mut state = up(&State::new(), file("one", "h1")).await.state;
        let mut duplicate = state.docker("h1").containers[0].clone();
        duplicate.id = state.new_id();
        duplicate.name.push('0');
        state.docker("h1").containers.push(duplicate);
        assert_eq!(state.records().pins["web"], "h1");

        let moved = up(&state, file("two", "h2")).await;
        assert_eq!(working(&moved.state), ["web two"], "{}", moved.output);
        assert_eq!(moved.state.records().pins["web"], "h2");
    });
}

#[test]
fn failed_addition_leaves_an_empty_record() {
    with_paused_clock(async {
        let failed = up(&State::new(), swarm(web("broken"))).await;
        let empty =
            Deployment { project: "shop".into(), service: "web".into(), ..Default::default() };
        assert_eq!(failed.state.records().deployments["web"], empty);
    });
}

#[test]
fn manual_drain_outlasts_a_deployment_without_changes() {
    with_paused_clock(async {
        let deployed = up(&State::new(), web("one")).await.state;
        let rolled_back = up(&deployed, web("broken")).await.state;
        for mut state in [deployed, rolled_back] {
            state.docker("h1").containers[0].drains.push((Instant::now(), true));
            let again = up(&state, web("one")).await;
            assert!(!again.has_changed && again.output.contains("is drained"), "{}", again.output);
        }
    });
}

#[test]
fn rollback_to_a_scaled_release_keeps_a_service_that_was_applied_before() {
    with_paused_clock(async {
        let file = File::new(web("one"));
        let mut state = run(&State::new(), Command::Save, &file, None).await.state;
        let applied = ServiceRequest { name: "applied".into(), ..ServiceRequest::default() };
        state.write(|records| _ = records.services.insert(applied.name.clone(), applied.into()));
        for command in
            [Command::ScaleTo("web", 3), Command::ScaleTo("web", 1), Command::Rollback(None)]
        {
            let outcome = run(&state, command, &file, None).await;
            assert!(matches!(outcome.result, Some(Ok(()))), "{}", outcome.output);
            state = outcome.state;
        }
        assert!(state.records().services.contains_key("applied"));
    });
}

#[test]
fn deployment_fails_if_a_restart_limit_cannot_be_lifted() {
    with_paused_clock(async {
        let policy = json!({"condition": "on-failure", "max_attempts": 3, "window": "2m0s"});
        let file = File::new(swarm(with(web("one"), "deploy", json!({"restart_policy": policy}))));
        let steps = run(&State::new(), Command::Up, &file, None).await.steps;
        let step = steps.iter().position(|(name, _)| name.contains("SetPolicy")).expect("a step");
        let failed = run(&State::new(), Command::Up, &file, Some((step, Fault::Error))).await;
        assert!(failed.output.contains("only partly deployed"), "{}", failed.output);

        let repaired = run(&failed.state, Command::Up, &file, None).await.state;
        assert!(repaired.replicas().all(|(_, replica)| replica.restart_policy == "on-failure"));
    });
}

#[test]
fn rollback_is_partial_if_an_earlier_container_has_started_under_a_first_list() {
    with_paused_clock(async {
        let mut state = up(&State::new(), web("one")).await.state;
        state.docker("h2").containers[0].started = None;
        let failed = up(&state, with_failure(restricted(web("one")))).await;
        assert!(failed.output.contains("only partly rolled back"), "{}", failed.output);
        let definition = &failed.state.records().services["web"];
        assert!(definition.allow_to.is_some() && definition.allow_from.is_some());
        assert_eq!(definition.sources, None);
    });
}
