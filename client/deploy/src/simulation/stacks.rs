//! The Compose files that the tests deploy.

use serde_json::{Value, json};

use super::docker::Behaviour;
use super::state::State;

/// A service with a health check that serves `page`, and has these further settings.
pub(super) fn service(page: &str, settings: Value) -> Value {
    let mut service = json!({
        "image": "app", "pull_policy": "never", "restart": "always", "environment": {"PAGE": page},
        "healthcheck": {"test": ["CMD", "check"]},
    });
    for (key, value) in settings.as_object().into_iter().flatten() {
        service[key] = value.clone();
    }
    service
}

pub(super) fn replicas(count: u32) -> Value {
    json!({"replicas": count, "update_config": {"monitor": "1s"}})
}

/// A file with two replicas behind a published port.
pub(super) fn web(page: &str) -> Value {
    let ports = json!([{"target": 80, "published": "80"}]);
    json!({"services": {"web": service(page, json!({"ports": ports, "deploy": replicas(2)}))}})
}

/// A file with one replica behind a published port, and a standby.
pub(super) fn failing_over(page: &str) -> Value {
    with(with(web(page), "deploy", replicas(1)), "x-overlayd", json!({"failover": true}))
}

/// Deletes the replica of [`failing_over`], and lets its standby serve instead.
pub(super) fn fail_over(state: &mut State) {
    let replica = state.docker("h1").containers.remove(0);
    state.docker("h2").containers[0].started = replica.started;
}

/// A file with a service on h2 that has a named volume, an anonymous one and a config.
pub(super) fn database(page: &str) -> Value {
    let db = json!({
        "volumes": [
            {"type": "volume", "source": "data", "target": "/data"},
            {"type": "volume", "target": "/cache"},
        ],
        "configs": [{"source": "settings"}],
        "deploy": replicas(1),
        "x-overlayd": {"nodes": ["h2"]},
    });
    let volumes = json!({"data": {}});
    let configs = json!({"settings": {"content": page}});
    json!({"services": {"db": service(page, db)}, "volumes": volumes, "configs": configs})
}

/// Sets one key of the file's only service.
pub(super) fn with(mut file: Value, key: &str, value: Value) -> Value {
    let services = file["services"].as_object_mut().expect("services");
    services.values_mut().for_each(|service| service[key] = value.clone());
    file
}

pub(super) fn restricted(file: Value) -> Value {
    let lists = json!({"allow_to": ["192.0.2.9"], "allow_from": [], "sources": ["192.0.2.0/24"]});
    with(file, "x-overlayd", lists)
}

pub(super) fn on_network(file: Value, network: &str) -> Value {
    on_networks(file, &[network])
}

/// Puts all services on these networks. In the model, the first name is the oldest network.
pub(super) fn on_networks(file: Value, names: &[&str]) -> Value {
    let section = |entry: Value| Value::from_iter(names.iter().map(|name| (*name, entry.clone())));
    let mut file = with(file, "networks", section(Value::Null));
    file["networks"] = section(json!({}));
    file
}

pub(super) fn on_port(file: Value, target: u16) -> Value {
    with(file, "ports", json!([{"target": target, "published": "80"}]))
}

/// A file whose `web` waits for a job.
pub(super) fn with_migration(page: &str, version: &str) -> Value {
    let condition = json!({"migrate": {"condition": "service_completed_successfully"}});
    let mut file = with(with(web(page), "depends_on", condition), "deploy", replicas(1));
    let job = json!({"restart": "no", "healthcheck": {"disable": true}});
    file["services"]["migrate"] = service(&format!("job {version}"), job);
    file
}

/// A file whose service has a fixed name and a sidecar with the version `page`.
pub(super) fn with_sidecar(owner: &str, page: &str) -> Value {
    let named = json!({"container_name": "fixed", "deploy": replicas(1)});
    let sidecar = json!({"network_mode": "service:vpn", "deploy": replicas(1)});
    json!({"services": {"vpn": service(owner, named), "sidecar": service(page, sidecar)}})
}

/// Makes the containers on `nodes` fail.
pub(super) fn damage(state: &mut State, nodes: &[&str], behaviour: Behaviour) {
    for node in nodes {
        state.docker(node).containers.iter_mut().for_each(|old| old.behaviour = behaviour);
    }
}

/// Adds a service that starts last, and fails.
pub(super) fn with_failure(mut file: Value) -> Value {
    let others = file["services"].as_object().expect("services").keys();
    let conditions = others.map(|key| (key, json!({"condition": "service_healthy"})));
    file["services"]["last"] =
        service("broken", json!({"depends_on": Value::from_iter(conditions)}));
    file
}

pub(super) fn unchecked(file: Value) -> Value {
    with(file, "healthcheck", json!({"disable": true}))
}

/// Turns a file into one for `stack deploy`.
pub(super) fn swarm(mut file: Value) -> Value {
    file["version"] = json!("3.9");
    for service in file["services"].as_object_mut().expect("services").values_mut() {
        let settings = service.as_object_mut().expect("a service");
        settings.retain(|key, _| key != "pull_policy" && key != "restart");
        for port in settings.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
            port["published"] = json!(80);
        }
    }
    file
}
