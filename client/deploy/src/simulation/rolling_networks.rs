//! Updates that add, remove or exchange a network. `invariants` checks the quorum and the ports.

use std::collections::BTreeSet;
use std::rc::Rc;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::docker::Behaviour;
use super::execution::{fails, run, succeeds, up};
use super::exploration::Case;
use super::faults::Fault;
use super::outcome::{Command, Outcome};
use super::project::File;
use super::quorum::{add_host, deployed, killed_after, members, watched};
use super::stacks::*;
use super::state::{State, active_network, stored};
use super::with_paused_clock;

/// Three members with data behind a published port.
fn cluster(page: &str, networks: &[&str]) -> Value {
    swarm(on_port(on_networks(members(page, 3, 1), networks), 80))
}

fn update_of_cluster(old: &[&str], new: &[&str]) -> Case {
    let case = Case::update(cluster("one", old), cluster("two", new));
    Case { setup: add_host, command: Command::Save, ..case }
}

#[test]
fn members_keep_their_quorum_on_the_way_to_another_network() {
    let steps: [&[&str]; 5] = [&["b", "c"], &["a", "b", "c"], &["c"], &["c", "d"], &["b", "d"]];
    with_paused_clock(async {
        let mut state = deployed(&File::new(cluster("one", &["b"]))).await;
        for networks in steps {
            let outcome =
                watched(&state, Command::Save, &File::new(cluster("one", networks))).await;
            assert!(outcome.output.contains("shop is deployed"), "{}", outcome.output);
            assert!(!outcome.output.contains("together"), "{}", outcome.output);
            state = outcome.state;
        }
    });
}

#[test]
fn stack_rollback_keeps_the_quorum_across_either_step() {
    let steps: [[&[&str]; 2]; 2] = [[&["b"], &["a", "b"]], [&["a", "b"], &["b"]]];
    with_paused_clock(async {
        for [old, new] in steps {
            let previous = File::new(cluster("one", old));
            let state = deployed(&previous).await;
            let state =
                succeeds(&state, Command::Save, &File::new(cluster("one", new))).await.state;
            let outcome = watched(&state, Command::Rollback(None), &previous).await;
            assert!(outcome.output.contains("shop is deployed"), "{}", outcome.output);
        }
    });
}

#[test]
fn a_failed_rerun_of_a_killed_removal_restores_the_old_replicas() {
    with_paused_clock(async {
        let state = up(&State::new(), on_networks(web("one"), &["a", "b"])).await.state;
        let next = with_failure(on_networks(web("two"), &["b"]));
        let steps = up(&state, next.clone()).await.steps;
        let step = steps.iter().position(|(name, _)| name.contains(": Start "));
        let death = Some((step.expect("a start") - 1, Fault::Death));
        let killed = run(&state, Command::Up, &File::new(next.clone()), death).await;
        let rerun = up(&killed.state, next).await;
        assert!(rerun.violations.is_empty(), "{:?}", rerun.violations);
        let replicas = rerun.state.containers_of("web");
        assert!(replicas.iter().all(|(_, own)| own.page() == "one"), "{}", rerun.output);
    });
}

#[test]
fn addition_of_an_older_network() {
    update_of_cluster(&["b"], &["a", "b"]).sample();
}

#[test]
fn removal_of_the_network_of_the_ports() {
    update_of_cluster(&["a", "b"], &["b"]).sample();
}

#[test]
fn rollback_of_an_exchanged_network() {
    let file = |page, networks| on_networks(restricted(web(page)), networks);
    Case::update(file("one", &["a", "c"]), with_failure(file("two", &["b", "c"]))).sample();
}

#[test]
fn rollback_of_a_standby_on_an_added_network() {
    let file = |page, networks| on_networks(failing_over(page), networks);
    let case = Case::update(file("one", &["b"]), with_failure(file("two", &["a", "b"])));
    case.check(&[Fault::Error, Fault::Death]);
}

/// A part of a run: the steps after the last operation with the first name, up to the next one with
/// the second.
type Part = [&'static str; 2];
/// From the last replacement to the commit.
const CONCLUSION: Part = [": Stop ", ": Remove "];
/// From a failed start to the return of an old replica.
const START_OF_ROLLBACK: Part = [": Start ", ": Name "];

/// Runs an update with a `fault` at each step of a part, and checks the invariants.
async fn with_faults(old: Value, new: &Value, fault: Fault, [after, before]: Part) -> Vec<Outcome> {
    let state = up(&State::new(), old).await.state;
    let steps = up(&state, new.clone()).await.steps;
    let first = steps.iter().rposition(|(name, _)| name.contains(after)).expect("the step") + 1;
    let part = steps.iter().enumerate().skip(first);
    let part = part.take_while(|(_, (name, _))| !name.contains(before));
    let mut outcomes = Vec::new();
    for (step, (name, _)) in part.filter(|(_, (_, possible))| possible.contains(&fault)) {
        let outcome = run(&state, Command::Up, &File::new(new.clone()), Some((step, fault))).await;
        let Outcome { violations, output, .. } = &outcome;
        assert!(violations.is_empty(), "step {step}, {name}: {violations:?}\n{output}");
        outcomes.push(outcome);
    }
    assert!(!outcomes.is_empty(), "{steps:?}");
    outcomes
}

/// An isolated service without ports.
fn backend(page: &str, networks: &[&str], on_failure: &str) -> Value {
    let deploy = json!({"update_config": {"monitor": "5s", "failure_action": on_failure}});
    let api = service(page, json!({"deploy": deploy, "x-overlayd": {"allow_from": []}}));
    on_networks(json!({"services": {"api": api}}), networks)
}

#[test]
fn the_rerun_of_a_killed_rollback_restricts_the_old_replicas_on_their_network() {
    let file = |page, networks| on_networks(restricted(web(page)), networks);
    with_paused_clock(async {
        for networks in [&["b", "c"][..], &["c"]] {
            let old = file("one", &["a", "c"]);
            let next = with_failure(file("two", networks));
            for killed in with_faults(old, &next, Fault::Death, START_OF_ROLLBACK).await {
                let Outcome { violations, output, .. } = up(&killed.state, next.clone()).await;
                assert!(violations.is_empty(), "{violations:?}\n{output}");
                assert!(!output.contains("did not come back"), "{output}");
            }
        }
    });
}

#[test]
fn no_old_replica_returns_unrestricted_after_an_unconfirmed_last_definition() {
    let old = backend("one", &["a", "c"], "rollback");
    let new = backend("two", &["c"], "rollback");
    with_paused_clock(async {
        for fault in [Fault::LostReply, Fault::Outage] {
            with_faults(old.clone(), &new, fault, CONCLUSION).await;
        }
    });
}

#[test]
fn a_tolerated_failure_restores_no_replica_on_a_network_that_its_service_has_left() {
    let old = backend("one", &["a", "c"], "continue");
    let new = backend("two", &["b", "c"], "continue");
    let outcomes = with_paused_clock(with_faults(old, &new, Fault::Error, CONCLUSION));
    assert!(outcomes.iter().any(|outcome| outcome.output.contains("failed and was rolled back")));
}

#[test]
fn a_failed_rollout_restarts_no_replica_on_a_network_that_its_service_has_left() {
    let file = |page, networks| {
        let deploy = json!({"update_config": {"order": "stop-first"}});
        File::new(with(backend(page, networks, "rollback"), "deploy", deploy))
    };
    with_paused_clock(async {
        let old = file("one", &["a", "c"]);
        let new = file("broken", &["c"]);
        let mut state = succeeds(&State::new(), Command::Up, &old).await.state;
        let applied = Rc::new(stored(&new.input.request.services).remove(0));
        state.write(|records| _ = records.services.insert("api".into(), applied));
        let failed = fails(&state, Command::Rollout, &new, &["is not on network shop_a"]).await;
        assert!(failed.state.containers().all(|(_, own)| !own.is_active(Instant::now())));
    });
}

#[test]
fn a_failure_after_a_killed_update_restores_no_replica_without_its_lists() {
    let new = backend("two", &["b", "c"], "rollback");
    with_paused_clock(async {
        let old = backend("one", &["a", "c"], "rollback");
        let mut refusals = 0;
        for mut killed in with_faults(old, &new, Fault::Death, CONCLUSION).await {
            let all = killed.state.hosts.values_mut().flat_map(|host| &mut host.containers);
            for container in all.filter(|own| own.page() == "two") {
                container.behaviour = Behaviour::IsUnhealthy;
            }
            let rerun = up(&killed.state, backend("broken", &["b", "c"], "rollback")).await;
            assert!(rerun.violations.is_empty(), "{:?}\n{}", rerun.violations, rerun.output);
            refusals += usize::from(rerun.output.contains("is not on network shop_a"));
        }
        assert!(refusals > 0);
    });
}

#[test]
fn a_rollback_that_cannot_leave_an_added_network_keeps_the_new_standby() {
    let file = |page, networks| on_networks(failing_over(page), networks);
    let next = with_failure(file("two", &["a", "b"]));
    with_paused_clock(async {
        let mut pages = BTreeSet::new();
        for failed in with_faults(file("one", &["b"]), &next, Fault::Error, START_OF_ROLLBACK).await
        {
            let records = failed.state.records();
            assert!(!records.is_updating("web"), "{}", failed.output);
            let listed = failed.state.containers().find(|(_, own)| records.lists(own));
            pages.insert(listed.expect("a standby").1.page().to_owned());
        }
        assert!(pages.contains("two"), "{pages:?}");
    });
}

#[test]
fn a_client_keeps_its_server_while_both_exchange_their_network() {
    let file = |page: &str, inner: &str| {
        let proxy = json!({"depends_on": {"api": {"condition": "service_healthy"}}});
        let services = json!({"api": service(page, json!({})), "proxy": service(page, proxy)});
        let mut file = on_networks(json!({"services": services}), &[inner, "metrics"]);
        file["services"]["proxy"]["networks"] = json!({inner: null});
        file
    };
    Case::update(file("one", "a"), with_failure(file("two", "b"))).check(&[]);
}

#[test]
fn a_replica_that_stays_on_the_old_version_keeps_its_traffic() {
    let file = |page, networks| {
        let update = json!({"monitor": "1s", "failure_action": "continue"});
        let deploy = json!({"replicas": 2, "update_config": update});
        on_networks(with(web(page), "deploy", deploy), networks)
    };
    with_paused_clock(async {
        let state = up(&State::new(), file("one", &["b"])).await.state;
        let outcome = up(&state, file("broken", &["a", "b"])).await;
        assert!(outcome.output.contains("only partly deployed"), "{}", outcome.output);
        assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
        let definition = &outcome.state.records().services["web"];
        assert_eq!(active_network(definition).expect("a network"), "shop_b");
    });
}

#[test]
fn the_plan_says_when_all_replicas_stop_together() {
    let other_port = swarm(on_port(cluster("one", &["a"]), 81));
    let changes = [
        (cluster("one", &["b"]), "the old and the new ones share no network", true),
        (other_port, "a target port", false),
    ];
    with_paused_clock(async {
        let mut state = deployed(&File::new(cluster("one", &["a"]))).await;
        state.is_dry_run = true;
        for (file, reason, has_remedy) in changes {
            let output = succeeds(&state, Command::Save, &File::new(file)).await.output;
            let line = format!("db: all replicas stop together, because {reason}");
            assert!(output.contains(&line), "{output}");
            assert_eq!(output.contains("on both the old and the new networks"), has_remedy);
        }
    });
}

#[test]
fn the_rerun_of_a_killed_removal_keeps_swarms_default_order() {
    let file = |networks: &[&str]| {
        File::new(swarm(on_networks(with(web("one"), "deploy", replicas(3)), networks)))
    };
    with_paused_clock(async {
        let state = deployed(&file(&["a", "b"])).await;
        let next = file(&["b"]);
        let killed = killed_after(&state, &next, 1).await;
        let output = succeeds(&killed, Command::Save, &next).await.output;
        assert!(output.contains("stops first, because that is Swarm's default"), "{output}");
    });
}
