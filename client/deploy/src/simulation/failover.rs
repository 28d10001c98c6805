//! Runs with standbys or skipped hosts that are checked with few faults or none.

use std::collections::BTreeSet;

use api::types::Failover;
use serde_json::{Value, json};

use super::docker::Behaviour;
use super::execution::{run, up};
use super::exploration::Case;
use super::faults::Fault;
use super::outcome::Command;
use super::project::File;
use super::sampling::sample;
use super::stacks::*;
use super::state::State;
use super::with_paused_clock;
use crate::model::ContainerIds;

fn settings(state: &State) -> &Failover {
    state.records().deployments["web"].failover.as_ref().expect("web fails over")
}

/// The versions of the listed standbys, once a run has ended and removed all others.
fn listed_pages(state: &State) -> Vec<&str> {
    assert!(!settings(state).updating);
    let standbys = || {
        state
            .containers()
            .map(|(_, container)| container)
            .filter(|container| container.is_standby())
    };
    assert!(standbys().all(|standby| state.records().lists(standby)));
    standbys().map(|standby| standby.page()).collect()
}

/// Each kind of change to `failing_over("one")`.
fn changes() -> Vec<Value> {
    let next = || failing_over("two");
    vec![
        failing_over("one"),
        next(),
        unchecked(next()),
        on_port(next(), 81),
        on_network(next(), "back"),
        with(next(), "deploy", replicas(2)),
        with(next(), "x-overlayd", json!({})),
        json!({"services": {"renamed": next()["services"]["web"]}}),
    ]
}

#[test]
fn changes_and_their_rollbacks_keep_the_invariants() {
    for file in changes().into_iter().flat_map(|file| [file.clone(), with_failure(file)]) {
        Case::update(failing_over("one"), file).check(&[]);
    }
}

#[test]
fn changes_and_their_rollbacks_lose_no_request_while_only_a_standby_serves() {
    for file in changes().into_iter().flat_map(|file| [file.clone(), with_failure(file)]) {
        Case::update(failing_over("one"), file).after(fail_over).check(&[]);
    }
}

#[test]
fn a_switch_away_from_a_running_standby_can_be_resumed_and_rolled_back() {
    let file = with_failure(on_port(failing_over("two"), 81));
    Case::update(failing_over("one"), file).after(fail_over).check(&[Fault::Death]);
}

#[test]
fn a_switch_and_its_rollback_leave_standbys_wherever_they_are_killed() {
    let next = on_port(failing_over("two"), 81);
    let deploy = json!({"replicas": 1, "update_config": {"order": "stop-first", "monitor": "1s"}});
    with_paused_clock(async {
        let deployed = up(&State::new(), failing_over("one")).await.state;
        let mut failed_over = deployed.clone();
        fail_over(&mut failed_over);
        for (start, file) in [(deployed, next.clone()), (failed_over, with(next, "deploy", deploy))]
        {
            let file = File::new(with_failure(file));
            let whole = run(&start, Command::Up, &file, None).await;
            for (number, kill) in sample(whole.fault_points(&[Fault::Death]), 8) {
                let killed = run(&start, Command::Up, &file, Some((number, kill))).await;
                let records = killed.state.records();
                let port = records.services["web"].ports[0].target.to_string();
                let has_standby = killed.state.containers().any(|(_, standby)| {
                    records.lists(standby)
                        && standby.variable("PORT") == port
                        && !standby.name.contains("-replaced-")
                });
                assert!(has_standby, "{number}: {}", whole.steps[number].0);
            }
        }
    });
}

#[test]
fn a_failed_update_after_a_killed_take_over_restores_the_default_delay() {
    let default = swarm(with(web("one"), "deploy", replicas(1)));
    let broken = with(web("broken"), "deploy", replicas(1));
    let stated = swarm(with(broken.clone(), "x-overlayd", json!({"failover": {"delay": "30s"}})));
    let disabled = swarm(with(broken, "x-overlayd", json!({"failover": false})));
    with_paused_clock(async {
        let mut killed = up(&State::new(), default).await.state;
        killed.write(|records| {
            let record = records.deployments.get_mut("web").expect("web is deployed");
            record.unfinished = true;
            let failover = record.failover.as_mut().expect("web fails over");
            failover.updating = true;
            failover.delay_ms = Failover::TAKE_OVER_DELAY_MS;
        });
        for file in [stated, disabled] {
            let failed = up(&killed, file).await;
            assert!(matches!(failed.result, Some(Err(_))), "{}", failed.output);
            let Failover { delay_ms, updating, .. } = *settings(&failed.state);
            assert_eq!((delay_ms, updating), (Failover::DEFAULT_DELAY_MS, false));
            assert!(!failed.state.records().deployments["web"].failover_stated);
        }
    });
}

#[test]
fn every_record_of_a_failed_switch_lists_standbys() {
    let next = on_port(failing_over("two"), 81);
    with_paused_clock(async {
        let deployed = up(&State::new(), failing_over("one")).await.state;
        let mut without_replica = deployed.clone();
        without_replica.docker("h1").containers.clear();
        for start in [deployed, without_replica] {
            let mut outcomes = vec![up(&start, with_failure(next.clone())).await];
            for file in [next.clone(), with_failure(next.clone())].map(File::new) {
                let steps = run(&start, Command::Up, &file, None).await.steps;
                for number in (0..steps.len()).filter(|number| steps[*number].0.contains("apply")) {
                    for fault in [Fault::Error, Fault::LostReply] {
                        outcomes.push(run(&start, Command::Up, &file, Some((number, fault))).await);
                    }
                }
            }
            assert!(outcomes.len() > 1);
            for outcome in outcomes {
                assert_eq!(outcome.violations, BTreeSet::new(), "{}", outcome.output);
                for records in outcome.state.records_since(&start) {
                    assert_ne!(
                        records.failover("web").expect("web fails over").standbys,
                        [],
                        "{}",
                        outcome.output
                    );
                }
            }
        }
    });
}

#[test]
fn stop_first_stops_a_running_standby_and_a_rollback_starts_it_again() {
    let deploy = json!({"replicas": 1, "update_config": {"order": "stop-first"}});
    let next = with(failing_over("two"), "deploy", deploy);
    with_paused_clock(async {
        let mut state = up(&State::new(), failing_over("one")).await.state;
        fail_over(&mut state);
        for file in [next.clone(), on_port(next.clone(), 81)] {
            let mut updated = up(&state, file.clone()).await;
            let started = updated.state.replicas().find_map(|(_, replica)| replica.started);
            let stopped = updated.state.docker("h2").removed[0].stopped;
            assert!(stopped.is_some() && stopped <= started, "{}", updated.output);
            assert_eq!(listed_pages(&updated.state), ["two"]);

            let failed = up(&state, with_failure(file)).await;
            assert_eq!(listed_pages(&failed.state), ["one"], "{}", failed.output);
            let now = tokio::time::Instant::now();
            let mut remaining = failed.state.containers();
            assert!(remaining.all(|(_, standby)| standby.works(now)), "{}", failed.output);
        }
    });
}

#[test]
fn a_stop_first_take_over_from_a_standby_survives_faults() {
    let deploy = json!({"replicas": 1, "update_config": {"order": "stop-first", "monitor": "1s"}});
    let next = with(failing_over("two"), "deploy", deploy);
    for file in [with_failure(next.clone()), with_failure(on_port(next.clone(), 81)), next] {
        Case::update(failing_over("one"), file).after(fail_over).sample();
    }
}

#[test]
fn an_unfinished_rollback_to_a_running_standby_leaves_a_backend() {
    let file = with_failure(failing_over("two"));
    Case::update(failing_over("one"), file).after(fail_over).check(&[Fault::Error]);
}

#[test]
fn a_rollback_records_the_copies_of_a_pruned_orphan() {
    let renamed = json!({"services": {"renamed": failing_over("sick")["services"]["web"]}});
    Case::update(failing_over("one"), renamed).check(&[Fault::Prune]);
}

#[test]
fn failover_can_be_added_to_a_pinned_service() {
    for file in [failing_over("one"), with_failure(failing_over("one"))] {
        Case::update(with(failing_over("one"), "x-overlayd", json!({})), file)
            .check(&[Fault::Error]);
    }
}

#[test]
fn a_failure_without_a_rollback_keeps_the_standbys_that_work() {
    with_paused_clock(async {
        let deployed = up(&State::new(), failing_over("one")).await.state;
        for action in ["pause", "continue"] {
            let deploy = json!({"replicas": 1, "update_config": {"failure_action": action}});
            let failed = up(&deployed, with(failing_over("sick"), "deploy", deploy.clone())).await;
            assert_eq!(listed_pages(&failed.state), ["one"], "{}", failed.output);
            let later = with(with_failure(failing_over("two")), "deploy", deploy);
            let failed = up(&deployed, later).await;
            assert_eq!(listed_pages(&failed.state), ["two"], "{}", failed.output);
        }
    });
}

#[test]
fn a_rollback_that_keeps_a_fix_keeps_its_standbys() {
    with_paused_clock(async {
        let mut state = up(&State::new(), failing_over("one")).await.state;
        damage(&mut state, &["h1"], Behaviour::IsUnhealthy);
        let failed = up(&state, with_failure(failing_over("two"))).await;
        assert_eq!(listed_pages(&failed.state), ["two"], "{}", failed.output);
    });
}

#[test]
fn a_failed_rerun_unlists_the_standbys_of_a_version_that_no_longer_runs() {
    with_paused_clock(async {
        let mut old = up(&State::new(), failing_over("one")).await.state;
        let mut state = up(&old, failing_over("two")).await.state;
        // As if that run had been killed before it created its standby.
        state.docker("h2").containers = old.docker("h2").containers.clone();
        state.docker("h2").removed.clear();
        let failover = Some(Failover { updating: true, ..settings(&old).clone() });
        state
            .write(|records| records.deployments.get_mut("web").expect("made").failover = failover);
        let failed = up(&state, failing_over("sick")).await;
        assert_eq!(listed_pages(&failed.state), [""; 0], "{}", failed.output);
    });
}

#[test]
fn only_a_standby_without_a_health_check_waits_for_ports() {
    with_paused_clock(async {
        let unpublished = with(failing_over("one"), "ports", json!([]));
        for (file, ports) in [(unchecked(unpublished.clone()), vec![80]), (unpublished, vec![])] {
            let state = up(&State::new(), file.clone()).await.state;
            assert_eq!(settings(&state).ports, BTreeSet::from_iter(ports));
            assert!(settings(&state).receives_connections);
            let again = up(&state, file).await;
            assert!(!again.has_changed && again.output.ends_with("shop is up to date.\n"));
        }
    });
}

#[test]
fn adding_the_containers_to_a_record_is_no_deployment() {
    with_paused_clock(async {
        let mut state = up(&State::new(), web("one")).await.state;
        let recorded = state.records().deployments.clone();
        forget_containers(&mut state);
        let again = up(&state, web("one")).await;
        assert!(again.output.ends_with("shop is up to date.\n"), "{}", again.output);
        assert_eq!(again.state.records().deployments, recorded);
    });
}

#[test]
fn replaced_containers_are_named_from_the_commit_until_their_removal() {
    with_paused_clock(async {
        let named = |state: &State| state.records().deployments["web"].replaced_containers.clone();
        let mut deployed = up(&State::new(), web("one")).await.state;
        let id = deployed.docker("h2").containers[0].short_id();
        let expected = ContainerIds::from([("h2".into(), [id].into())]);
        deployed.skipped = Some("h2");
        let mut only_in_gossip = deployed.clone();
        let mut only_recorded = deployed;
        forget_containers(&mut only_in_gossip);
        only_recorded.docker("h2").containers[0].started = None;
        let other = json!({"services": {"other": service("one", json!({}))}});
        for start in [only_in_gossip, only_recorded] {
            assert!(named(&up(&start, with_failure(web("one"))).await.state).is_empty());
            for (command, file) in [
                (Command::Up, web("one")),
                (Command::Down, web("one")),
                (Command::Up, other.clone()),
            ] {
                let file = File::new(file);
                let mut state = start.clone();
                for _ in 0..2 {
                    state = run(&state, command, &file, None).await.state;
                    assert_eq!(named(&state), expected);
                }
                state.skipped = None;
                assert!(named(&run(&state, command, &file, None).await.state).is_empty());
            }
        }
    });
}

#[test]
fn a_container_with_data_is_never_named_as_replaced() {
    with_paused_clock(async {
        let mut state = up(&State::new(), database("one")).await.state;
        state.skipped = Some("h2");
        let file = File::new(with(database("one"), "deploy", replicas(0)));
        for command in [Command::Up, Command::Down] {
            let outcome = run(&state, command, &file, None).await;
            let record = &outcome.state.records().deployments["db"];
            assert!(record.nodes.is_empty() && record.replaced_containers.is_empty(), "{record:?}");
        }
    });
}

/// Leaves records that list no containers.
fn forget_containers(state: &mut State) {
    state.write(|records| {
        records.deployments.values_mut().for_each(|deployment| deployment.containers.clear())
    });
}
