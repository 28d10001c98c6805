//! Sample API responses, and a mock agent that serves a large cluster of them.

use api::types::{Endpoint, FlowEdge, Node, Service, Status};
use axum::extract::Path;
use axum::routing::any;
use axum::{Json, Router};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Markup, and a right-to-left override.
pub(crate) const HOSTILE: &str = "\"'><img src=x onerror=alert(1)>\u{202e}";

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid sample")
}

/// The manager `hN`. `h0` is this host.
pub(crate) fn node(n: usize) -> Node {
    let size = types::Size::default();
    parse(json!({
        "id": format!("id-h{n}"), "name": format!("h{n}"), "this": n == 0, "role": "manager", "state": "alive",
        "address": format!("192.0.2.{n}:7947"), "version": "0.2.0", "admitted": "token", "written": size, "may_write": size,
    }))
}

pub(crate) fn endpoint(name: &str, network: &str, node: &str) -> Endpoint {
    parse(json!({
        "id": format!("id-{name}"), "name": name, "aliases": [], "network": network, "node": node, "ips": ["10.0.0.2"],
        "mac": "", "labels": {}, "ports": [], "state": "up",
    }))
}

/// A service that publishes port 80 as 8080, and has a password in its health check.
pub(crate) fn service(name: &str) -> Service {
    let command = ["redis-cli", "-a", "s3cret"].map(String::from).into();
    let health = api::types::HealthGate::Check(api::types::HealthCheck {
        probe: api::types::Probe::Exec { command },
        interval_ms: 1000,
        timeout_ms: 1000,
        retries: 3,
        start_period_ms: 0,
        start_interval_ms: 0,
    });
    parse(json!({
        "id": format!("id-{name}"), "name": name, "networks": [{"network": "app", "vips": ["10.0.0.9"], "aliases": []}],
        "mode": "vip", "select": [], "nodes": [], "expose": [], "weights": [], "affinity": "none", "local_first": false,
        "ports": [{
            "published": 8080, "target": 80, "count": 1, "protocol": "tcp", "mode": "ingress",
            "source_ip": api::types::SourceIp::default(), "nodes": [], "conflicts": [],
        }],
        "drain_grace_ms": 0, "health": health, "labels": {"note": HOSTILE}, "backends": 2, "ready": 2, "state": "active",
        "project": name.split_once('_').map(|parts| parts.0), "revision": 1, "requested_by": "h0",
    }))
}

/// An allowed TCP flow between services.
pub(crate) fn flow(from: &str, to: &str, port: u16) -> FlowEdge {
    parse(json!({
        "from": {"kind": "service", "name": from}, "to": {"kind": "service", "name": to}, "protocol": "tcp", "port": port,
        "denied": false, "connections": 12, "bytes": 123_456, "last_unix_ms": 0,
    }))
}

fn status(hosts: usize) -> Status {
    let problem = |n| {
        let message = format!("service {n} is down {HOSTILE}");
        let code = if n == 0 { "clocks_differ" } else { "service_down" };
        json!({"problem": {"code": code, "message": message, "hint": HOSTILE}, "nodes": ["h7"]})
    };
    let data_plane = json!({"in_sync": true, "since_seconds": 1, "networks": 1, "endpoints": 1, "failed": [], "dropped": {}});
    parse(json!({
        "version": "0.2.0", "phase": "joined", "node": node(0), "cluster": {"id": "c", "name": HOSTILE},
        "members": {"alive": hosts, "suspect": 0, "down": 0}, "converged": {"equal": 0, "differing": [], "unreachable": []},
        "data_plane": data_plane, "problems": [], "notices": [HOSTILE],
        "cluster_problems": {"not_asked": ["h8"], "problems": (0..hosts).map(problem).collect::<Vec<_>>()},
    }))
}

/// Builds the mock agent. Its services are in projects of ten, and each calls three others. The
/// last service is down and has a denied flow, and the last host cannot be reached through VXLAN.
/// The route for `why` is missing.
pub(crate) fn agent(hosts: usize, service_count: usize) -> Router {
    let name = |n: usize| format!("p{}_s{}", n / 10, n % 10);
    let mut services: Vec<_> = (0..service_count).map(|n| service(&name(n))).collect();
    services[service_count - 1].ready = 0;
    services[1].replicas = Some(3);
    services[1].missing = 1;
    let standby = |node, state| json!({"node": node, "container": "0123456789ab", "state": state});
    let standbys = [standby("h1", "running"), standby(HOSTILE, "failed")];
    let failover = json!({"standbys": standbys, "critical_nodes": ["h1"]});
    services[0].replicas = Some(2);
    services[0].failover = parse(failover.clone());
    let calls = |n: usize| [1, 2, 5].map(|d| flow(&name(n), &name(n / 10 * 10 + (n + d) % 10), 80));
    let mut edges: Vec<_> = (0..service_count).flat_map(calls).collect();
    edges.push(FlowEdge { denied: true, ..flow(&name(service_count - 1), HOSTILE, 5432) });
    edges.push(FlowEdge { refused: 5, ..flow(&name(0), &name(0), 7000) });
    edges.push(flow("s0", &name(1), 80));
    let report = |from: usize| {
        let vxlan = |to| if to == hosts - 1 { "down" } else { "up" };
        let quality = |to| json!({"sent": 100, "lost": if (from, to) == (1, 0) { 30 } else { 0 }, "rtt_us": 200});
        let peer = |to| json!({"vxlan_quality": quality(to), "node": format!("h{to}"), "agent": "up", "vxlan": vxlan(to)});
        let peers: Vec<_> = (0..hosts).filter(|to| *to != from).map(peer).collect();
        json!({"node": format!("h{from}"), "peers": peers})
    };
    let mut detail = json!(Service { replicas: Some(3), missing: 1, ..service("p0_db") });
    detail["failover"] = failover;
    detail["serving"] = json!([{
        "id": "id-db-1", "name": "db-1", "network": "app", "node": "h0", "ips": [], "health": "unhealthy", "weight": 1,
        "ready": false, "reason": format!("its health check is failing: status 1: {HOSTILE} s3cret"),
    }]);
    let mut network = api::testing::network();
    network.network.labels.insert(HOSTILE.into(), HOSTILE.into());
    network.attached.push(endpoint(HOSTILE, "app", "h0"));
    let event = |node| json!({"at_unix_ms": 0, "subject": "node", "name": "h9", "action": "down", "detail": HOSTILE, "node": node});
    let responses = [
        ("/v1/events/history", json!({"events": [event("h0"), event("h1")], "truncated": ["h1"]})),
        (
            "/v1/policies",
            json!([{"network": "app", "from": HOSTILE, "to": "db", "ports": [], "set_by": "service db"}]),
        ),
        (
            "/v1/projects/p0",
            json!({"deployments": [{"project": "p0", "service": "db", "nodes": {"h1": 3}}]}),
        ),
        ("/v1/status/cluster", json!(status(hosts))),
        ("/v1/nodes", json!((0..hosts).map(node).collect::<Vec<_>>())),
        ("/v1/reachability", json!({"reports": (0..hosts).map(report).collect::<Vec<_>>()})),
        ("/v1/networks", json!([network.network])),
        ("/v1/networks/{name}", json!(network)),
        ("/v1/endpoints", json!([endpoint("db-1", "app", "h0")])),
        ("/v1/services", json!(services)),
        ("/v1/flows", json!({"edges": edges})),
    ];
    // Like the agent, this finds a service by its short name too.
    let find_service = any(move |Path(name): Path<String>| async move {
        detail["name"] = json!(if name == "s0" { "p0_s0" } else { &name });
        Json(detail)
    });
    let router = Router::new().route("/v1/services/{name}", find_service);
    responses.into_iter().fold(router, |router, (path, value)| {
        let text = value.to_string();
        router.route(path, any(move || std::future::ready(text.clone())))
    })
}

/// The response of `why` for a connection that a policy denies.
pub(crate) fn denial() -> Json<Value> {
    let stage = json!({"stage": "policy", "result": "failed", "message": HOSTILE, "hint": HOSTILE});
    Json(json!({"ok": false, "stages": [stage]}))
}
