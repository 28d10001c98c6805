//! The deployments that the full tier fails at every step.

mod networks;

use serde_json::json;
use tokio::time::Instant;

use super::docker::Behaviour;
use super::exploration::Case;
use super::outcome::Command;
use super::stacks::*;
use super::state::State;

#[test]
fn first_deployment() {
    let mut file = database("one");
    file["services"]["web"] = restricted(web("one"))["services"]["web"].take();
    Case::first(file).explore();
}

#[test]
fn rolling_update() {
    Case::update(web("one"), web("two")).explore();
}

#[test]
fn update_without_a_health_check() {
    Case::update(unchecked(web("one")), unchecked(web("two"))).explore();
}

#[test]
fn rollback() {
    Case::update(web("one"), web("broken")).explore();
}

#[test]
fn rollback_of_first_lists() {
    let unhealthy_later = |page: &str, last: &str| {
        let mut file = with(web(page), "deploy", replicas(1));
        let after_web = json!({"depends_on": {"web": {"condition": "service_healthy"}}});
        file["services"]["worker"] = service(last, after_web);
        file
    };
    let mut next = unhealthy_later("two", "sick");
    next["services"]["web"]["x-overlayd"] =
        restricted(web("two"))["services"]["web"]["x-overlayd"].take();
    Case::update(unhealthy_later("one", "one"), next).explore();
}

#[test]
fn move_to_another_network() {
    let on = |page: &str, network: &str| on_network(restricted(web(page)), network);
    Case::update(on("one", "front"), on("two", "back")).explore();
}

#[test]
fn rollback_of_a_joint_move() {
    let file = |page: &str, network: &str| {
        let proxy = json!({"depends_on": {"api": {"condition": "service_healthy"}}});
        let services = json!({"api": service(page, json!({})), "proxy": service(page, proxy)});
        on_network(json!({"services": services}), network)
    };
    Case::update(file("one", "front"), with_failure(file("two", "back"))).explore();
}

#[test]
fn rollback_of_a_new_port() {
    let file = |page: &str, target: u16, last: &str| {
        let mut file = on_port(with(web(page), "deploy", replicas(1)), target);
        let after_web = json!({"depends_on": {"web": {"condition": "service_healthy"}}});
        file["services"]["worker"] = service(last, after_web);
        file
    };
    Case::update(file("one", 80, "one"), file("two", 81, "broken")).explore();
}

#[test]
fn move_of_a_single_replica() {
    let on = |page: &str, node: &str| {
        with(with(web(page), "deploy", replicas(1)), "x-overlayd", json!({"nodes": [node]}))
    };
    Case::update(on("one", "h1"), on("two", "h2")).explore();
}

#[test]
fn update_with_data() {
    Case::update(database("one"), database("two")).explore();
}

#[test]
fn rollback_with_data() {
    Case::update(database("one"), database("broken")).explore();
}

#[test]
fn renamed_service_takes_over_its_data() {
    let mut renamed = database("two");
    renamed["services"] = json!({"store": renamed["services"]["db"].take()});
    Case::update(database("one"), renamed).explore();
}

#[test]
fn update_after_a_job() {
    Case::update(with_migration("one", "one"), with_migration("two", "two")).explore();
}

#[test]
fn rollback_with_a_sidecar() {
    Case::update(with_sidecar("one", "one"), with_sidecar("two", "broken")).explore();
}

#[test]
fn scaling_down() {
    Case::update(with(web("one"), "deploy", replicas(3)), with(web("one"), "deploy", replicas(1)))
        .explore();
}

#[test]
fn fix_of_a_crash_loop_on_another_port() {
    let case = Case::update(web("one"), on_port(web("two"), 81));
    case.after(|state| damage(state, &["h1", "h2"], Behaviour::Crashes)).explore();
}

#[test]
fn fix_of_an_unhealthy_replica() {
    let case = Case::update(web("one"), web("two"));
    case.after(|state| damage(state, &["h2"], Behaviour::IsUnhealthy)).explore();
}

#[test]
fn fix_of_paused_stopped_and_crashing_replicas_at_once() {
    let file = |page| {
        let deploy = json!({"replicas": 5, "update_config": {"parallelism": 0, "monitor": "1s"}});
        with(with(web(page), "deploy", deploy), "x-overlayd", json!({"nodes": ["h1"]}))
    };
    Case::update(file("one"), file("two")).after(break_each_replica).check(&[]);
}

fn break_each_replica(state: &mut State) {
    let [paused, stopped, others @ ..] = &mut state.docker("h1").containers[..] else {
        panic!("h1 has too few replicas");
    };
    paused.is_paused = true;
    stopped.stopped = Some(Instant::now());
    for crashing in others {
        crashing.behaviour = Behaviour::Crashes;
    }
}

#[test]
fn first_deployment_with_a_standby() {
    Case::first(failing_over("one")).explore();
}

#[test]
fn update_of_a_standby_to_a_new_port() {
    Case::update(failing_over("one"), on_port(failing_over("two"), 81)).explore();
}

#[test]
fn rollback_of_a_standby() {
    Case::update(failing_over("one"), with_failure(failing_over("two"))).explore();
}

#[test]
fn end_of_failover_while_only_a_standby_serves() {
    let pinned = with(failing_over("one"), "x-overlayd", json!({}));
    Case::update(failing_over("one"), pinned).after(fail_over).explore();
}

#[test]
fn removal_of_a_standby() {
    let file = failing_over("one");
    Case { command: Command::Down, ..Case::update(file.clone(), file) }.explore();
}

#[test]
fn removal() {
    let mut file = database("one");
    file["services"]["web"] = restricted(web("one"))["services"]["web"].take();
    Case { command: Command::Down, ..Case::update(file.clone(), file) }.explore();
}
