//! The deployments that are failed at every step.

use serde_json::{Value, json};

use super::docker::Behaviour;
use super::exploration::Case;
use super::state::State;
use super::world::Command;

/// A service with a health check that serves `page`, and has these further settings.
fn service(page: &str, settings: Value) -> Value {
    let mut service = json!({
        "image": "app", "pull_policy": "never", "restart": "always", "environment": {"PAGE": page},
        "healthcheck": {"test": ["CMD", "check"]},
    });
    for (key, value) in settings.as_object().into_iter().flatten() {
        service[key] = value.clone();
    }
    service
}

fn replicas(count: u32) -> Value {
    json!({"replicas": count, "update_config": {"monitor": "1s"}})
}

/// A file with two replicas behind a published port.
fn web(page: &str) -> Value {
    let ports = json!([{"target": 80, "published": "80"}]);
    json!({"services": {"web": service(page, json!({"ports": ports, "deploy": replicas(2)}))}})
}

/// A file with a service on h2 that has a named volume, an anonymous one and a config.
fn database(page: &str) -> Value {
    let db = json!({
        "volumes": [
            {"type": "volume", "source": "data", "target": "/data"},
            {"type": "volume", "target": "/cache"},
        ],
        "configs": [{"source": "settings"}],
        "deploy": replicas(1),
        "x-overlayd": {"nodes": ["h2"]},
    });
    let (volumes, configs) = (json!({"data": {}}), json!({"settings": {"content": page}}));
    json!({"services": {"db": service(page, db)}, "volumes": volumes, "configs": configs})
}

/// Sets one key of the file's only service.
fn with(mut file: Value, key: &str, value: Value) -> Value {
    let services = file["services"].as_object_mut().expect("services");
    services.values_mut().for_each(|service| service[key] = value.clone());
    file
}

fn restricted(file: Value) -> Value {
    let lists = json!({"allow_to": ["192.0.2.9"], "allow_from": [], "sources": ["192.0.2.0/24"]});
    with(file, "x-overlayd", lists)
}

fn on_network(file: Value, network: &str) -> Value {
    let mut file = with(file, "networks", json!({network: null}));
    file["networks"] = json!({network: {}});
    file
}

fn on_port(file: Value, target: u16) -> Value {
    with(file, "ports", json!([{"target": target, "published": "80"}]))
}

/// A file whose `web` waits for a job.
fn with_migration(page: &str, version: &str) -> Value {
    let condition = json!({"migrate": {"condition": "service_completed_successfully"}});
    let mut file = with(with(web(page), "depends_on", condition), "deploy", replicas(1));
    let job = json!({"restart": "no", "healthcheck": {"disable": true}});
    file["services"]["migrate"] = service(&format!("job {version}"), job);
    file
}

/// A file whose service has a fixed name and a sidecar with the version `page`.
fn with_sidecar(owner: &str, page: &str) -> Value {
    let named = json!({"container_name": "fixed", "deploy": replicas(1)});
    let sidecar = json!({"network_mode": "service:vpn", "deploy": replicas(1)});
    json!({"services": {"vpn": service(owner, named), "sidecar": service(page, sidecar)}})
}

/// Makes the containers on `nodes` fail.
fn damage(state: &mut State, nodes: &[&str], behaviour: Behaviour) {
    for node in nodes {
        state.docker(node).containers.iter_mut().for_each(|old| old.behaviour = behaviour);
    }
}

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
    let unchecked = |page: &str| with(web(page), "healthcheck", json!({"disable": true}));
    Case::update(unchecked("one"), unchecked("two")).explore();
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
fn fix_of_a_crash_loop() {
    let case = Case::update(web("one"), web("two"));
    case.after(|state| damage(state, &["h1", "h2"], Behaviour::Crashes)).explore();
}

#[test]
fn fix_of_an_unhealthy_replica() {
    let case = Case::update(web("one"), web("two"));
    case.after(|state| damage(state, &["h2"], Behaviour::IsUnhealthy)).explore();
}

#[test]
fn removal() {
    let mut file = database("one");
    file["services"]["web"] = restricted(web("one"))["services"]["web"].take();
    Case { command: Command::Down, ..Case::update(file.clone(), file) }.explore();
}
