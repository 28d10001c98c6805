//! Tests the netavark plugin against a fake agent.

use api::testing::{Served, network, serve};
use api::types::Endpoint;
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;

use serde_json::Value;

use super::exec::status;
use super::*;
use crate::{AttachedEndpoint, InterfaceState, PendingDetach};

/// An agent with one network, `app`.
fn agent() -> Served {
    let refusal = json!({"code": "unknown_network", "message": "no network x", "hint": "look"});
    let inspect = |Path(name): Path<String>| async move {
        if name == "app" {
            Ok(Json(network()))
        } else {
            Err((StatusCode::NOT_FOUND, Json(refusal)))
        }
    };
    serve(axum::Router::new().route("/v1/networks/{network}", get(inspect)))
}

async fn call(args: &[&str], stdin: &Value) -> Result<Value, String> {
    let args: Vec<_> = args.iter().map(|arg| (*arg).to_owned()).collect();
    let answer = run(&args, || Ok(stdin.to_string().into_bytes())).await.expect("it is read");
    let said: Value = serde_json::from_str(&answer.stdout).unwrap_or_default();
    match answer.code {
        0 => Ok(said),
        _ => Err(said["error"].as_str().expect("an error is a text").to_owned()),
    }
}

/// Podman's request to create a network, with the fields of `more` applied.
fn create_request(agent: &Served, more: Value) -> Value {
    let mut network = json!({
        "name": "app", "id": "1a", "driver": "overlayd-netavark", "internal": false,
        "ipv6_enabled": false, "dns_enabled": false, "labels": {"a": "b"},
        "options": {"socket": agent.socket}, "ipam_options": {},
    });
    let more = more.as_object().expect("an object").clone();
    network.as_object_mut().expect("an object").extend(more);
    network
}

#[tokio::test]
async fn create_reports_the_cluster_network() {
    let agent = agent();
    let asked = create_request(&agent, json!({"subnets": [{"subnet": "10.128.0.0/24"}]}));
    let made = call(&["create"], &asked).await.expect("it is there");
    for same in ["name", "id", "driver", "labels", "options"] {
        assert_eq!(made[same], asked[same], "{same}");
    }
    let subnets = json!([
        {"subnet": "10.128.0.0/24", "gateway": "10.128.0.1"},
        {"subnet": "fd00::/64", "gateway": "fd00::1"},
    ]);
    assert_eq!(made["subnets"], subnets);
    assert_eq!((&made["ipv6_enabled"], &made["dns_enabled"]), (&json!(true), &json!(true)));
    let options = json!({"socket": agent.socket, "network": "app"});
    let other =
        call(&["create"], &create_request(&agent, json!({"name": "x", "options": options}))).await;
    assert_eq!(other.expect("by its option")["name"], "x");
}

#[tokio::test]
async fn create_rejects_settings_that_differ_from_the_cluster_network() {
    let agent = agent();
    for (more, why) in [
        (json!({"name": "x"}), "no network x (try: look)"),
        (json!({"subnets": [{"subnet": "10.1.0.0/24"}]}), "network app has no subnet 10.1.0.0/24"),
        (json!({"internal": true}), "network app is not internal"),
        (json!({"options": {"mtu": "9000"}}), "unknown option mtu"),
        (json!({"network_interface": "eth0"}), "network_interface is not supported"),
        (json!({"name": 1}), "cannot parse netavark's request"),
    ] {
        let error = call(&["create"], &create_request(&agent, more)).await.expect_err(why);
        assert!(error.starts_with(why), "{error}");
    }
}

#[tokio::test]
async fn setup_rejects_unsupported_requests_and_teardown_needs_no_agent() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let socket = dir.path().join("api.sock");
    let mut exec = json!({
        "container_id": "0123456789ab", "container_name": "web",
        "port_mappings": [{"container_port": 80, "host_port": 8080, "protocol": "sctp"}],
        "network": {"name": "app", "options": {"socket": socket}},
        "network_options": {"interface_name": "eth0", "aliases": null},
    });
    let netns = "/proc/thread-self/ns/net";
    let error = call(&["setup", netns], &exec).await.expect_err("ports");
    assert!(error.contains("cannot publish sctp ports"), "{error}");
    exec["port_mappings"] = Value::Null;
    assert_eq!(call(&["teardown", netns], &exec).await, Ok(Value::Null));
    assert_eq!(PendingDetach::all(dir.path()).expect("readable").len(), 1);
    exec["container_id"] = "../x".into();
    assert!(call(&["teardown", netns], &exec).await.is_err());
}

#[tokio::test]
async fn it_says_what_it_speaks() {
    for args in [&[][..], &["info"]] {
        let read = || -> io::Result<Vec<u8>> { panic!("stdin must not be read") };
        let args: Vec<_> = args.iter().map(|arg: &&str| (*arg).to_owned()).collect();
        let answer = run(&args, read).await.expect("nothing is read");
        let said: Value = serde_json::from_str(&answer.stdout).expect("JSON");
        assert_eq!((answer.code, &said["api_version"]), (0, &json!("1.0.0")));
    }
    assert!(call(&["setup"], &json!({})).await.expect_err("no path").contains("setup NETNS"));
}

#[test]
fn status_block_reports_kernel_state() {
    let endpoint: Endpoint = serde_json::from_value(json!({
        "id": "e", "name": "web", "aliases": [], "network": "app", "node": "h1",
        "ips": ["10.128.0.2"], "mac": "02:00:5e:10:00:01", "labels": {}, "service": null, "ports": [],
        "state": "up", "detail": null, "pid": null, "ifname": "eth0",
    }))
    .expect("as the API has it");
    let addresses = ["10.128.0.2/24", "fe80::1/64"].map(|a| a.parse().expect("an address"));
    let inside = InterfaceState { addresses: addresses.to_vec(), ..InterfaceState::default() };
    let attached = AttachedEndpoint { endpoint, network: network(), inside };
    let subnets = json!([{"ipnet": "10.128.0.2/24", "gateway": "10.128.0.1"}]);
    assert_eq!(
        status("eth0", &attached),
        json!({
            "interfaces": {"eth0": {"mac_address": "02:00:5e:10:00:01", "subnets": subnets}},
            "dns_server_ips": ["127.0.0.11"],
            "dns_search_domains": [],
        })
    );
}
