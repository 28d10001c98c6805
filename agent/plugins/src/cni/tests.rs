//! Tests the CNI plugin against a fake agent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::testing::{Served, network, serve};
use api::types::{DataPlane, Endpoint, Status};
use axum::Json;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use serde_json::{Value, json};

use super::check::{PrevResult, differences};
use super::config::{AddOptions, Config, Dns, VERSIONS};
use super::result::AddResult;
use super::status::check_available;
use super::*;
use crate::{AttachedEndpoint, InterfaceState, PendingDetach};

const MAC: &str = "02:00:5e:10:00:01";

fn env(pairs: &[(&str, &str)]) -> Env {
    let usual = [
        ("CNI_CONTAINERID", "c1"),
        ("CNI_IFNAME", "eth0"),
        ("CNI_NETNS", "/proc/thread-self/ns/net"),
        ("CNI_PATH", "/opt/cni/bin"),
    ];
    let pairs = usual.iter().chain(pairs);
    Env::new(pairs.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
}

fn config(version: &str, more: Value) -> Vec<u8> {
    let mut config = json!({
        "cniVersion": version, "name": "mine", "type": "overlayd-cni", "network": "app",
    });
    let more = more.as_object().expect("an object").clone();
    config.as_object_mut().expect("an object").extend(more);
    config.to_string().into_bytes()
}

fn add_options(more: Value, args: &str) -> Result<AddOptions, CniError> {
    let env = env(&[("CNI_ARGS", args)]);
    AddOptions::read(&Config::read(&config("1.1.0", more), &env)?, &env)
}

fn attachment(network: &str, container: &str) -> Attachment {
    Attachment::new(Plugin::Cni, network, container, "eth0").expect("good names")
}

fn endpoint(id: &str, node: &str, labels: BTreeMap<String, String>) -> Endpoint {
    Endpoint {
        id: id.into(),
        name: id.into(),
        aliases: Vec::new(),
        network: "app".into(),
        node: node.into(),
        ips: vec!["10.128.0.2".parse().expect("v4"), "fd00::2".parse().expect("v6")],
        mac: MAC.into(),
        labels,
        service: None,
        ports: Vec::new(),
        state: "up".into(),
        detail: None,
        pid: None,
        ifname: Some("eth0".into()),
        netns: None,
    }
}

fn inside() -> InterfaceState {
    let addresses = ["10.128.0.2/24", "fd00::2/64", "fe80::1/64"];
    InterfaceState {
        mac: Some(MAC.into()),
        addresses: addresses.map(|a| a.parse().expect("an address")).to_vec(),
        gateways: ["10.128.0.1", "fd00::1"].map(|a| a.parse().expect("an address")).to_vec(),
    }
}

fn status() -> Status {
    let node = json!({
        "id": "i", "name": "h1", "this": true, "role": "manager", "state": "alive",
        "address": null, "last_contact_seconds": null, "version": null, "admitted": "genesis",
    });
    Status {
        version: "0".into(),
        phase: "joined".into(),
        node: Some(serde_json::from_value(node).expect("as the API has it")),
        data_plane: DataPlane { in_sync: true, ..DataPlane::default() },
        ..Status::default()
    }
}

/// Returns a fake agent with these endpoints, and a log of the IDs that it is asked to detach.
/// Detaching the endpoint `stuck` fails.
fn agent(endpoints: Vec<Endpoint>) -> (Served, Arc<Mutex<Vec<String>>>) {
    let detached = Arc::new(Mutex::new(Vec::new()));
    let seen = detached.clone();
    let refusal = |code: &str| Json(json!({"code": code, "message": code}));
    let app = axum::Router::new()
        .route("/v1/status", get(|| async { Json(status()) }))
        .route("/v1/networks/{network}", get(|| async { Json(network()) }))
        .route("/v1/networks/{network}/summary", get(|| async { Json(network()) }))
        .route("/v1/endpoints", get(|Query(query)| async move { Json(listed(endpoints, &query)) }))
        .route(
            "/v1/endpoints",
            post(move || async move { (StatusCode::NOT_FOUND, refusal("no_netns")) }),
        )
        .route(
            "/v1/endpoints/{endpoint}",
            delete(move |Path(id): Path<String>| async move {
                seen.lock().expect("no panic").push(id.clone());
                match id.as_str() {
                    "stuck" => (StatusCode::INTERNAL_SERVER_ERROR, refusal("disk")),
                    "gone" => (StatusCode::NOT_FOUND, refusal("unknown_endpoint")),
                    _ => (StatusCode::OK, Json(json!({}))),
                }
            }),
        );
    (serve(app), detached)
}

fn listed(endpoints: Vec<Endpoint>, query: &BTreeMap<String, String>) -> Vec<Endpoint> {
    let own = query.get("own").is_some_and(|own| own == "true");
    endpoints.into_iter().filter(|endpoint| !own || endpoint.node == "h1").collect()
}

async fn call(command: &str, socket: &std::path::Path, version: &str, more: Value) -> PluginOutput {
    let env =
        env(&[("CNI_COMMAND", command), ("OVERLAYD_SOCKET", socket.to_str().expect("plain"))]);
    run(&env, &config(version, more)).await
}

fn code(answer: &PluginOutput) -> u64 {
    assert_eq!(answer.code, 1, "{answer:?}");
    let error: Value = serde_json::from_str(&answer.stdout).expect("JSON");
    error["code"].as_u64().expect("a code")
}

#[tokio::test]
async fn reply_uses_the_requested_version() {
    for version in VERSIONS {
        let stdin = json!({"cniVersion": version}).to_string();
        let answer = run(&env(&[("CNI_COMMAND", "VERSION")]), stdin.as_bytes()).await;
        let said: Value = serde_json::from_str(&answer.stdout).expect("JSON");
        assert_eq!(said, json!({"cniVersion": version, "supportedVersions": VERSIONS}));
    }
    for bad in ["0.2.0", "1.2.0", "x"] {
        let answer = run(&env(&[("CNI_COMMAND", "ADD")]), &config(bad, json!({}))).await;
        assert_eq!(code(&answer), 1, "{bad}");
    }
}

#[tokio::test]
async fn commands_are_refused_before_the_version_that_has_them() {
    let none = std::path::Path::new("/nonexistent/api.sock");
    for (command, since) in [("CHECK", 1), ("GC", 3), ("STATUS", 3)] {
        for version in &VERSIONS[..since] {
            let answer = call(command, none, version, json!({})).await;
            assert_eq!(code(&answer), 1, "{command} {version}");
        }
        let answer = call(command, none, VERSIONS[since], json!({})).await;
        assert_ne!(code(&answer), 1, "{command} {}", VERSIONS[since]);
    }
}

#[tokio::test]
async fn malformed_input_gets_the_specified_error_codes() {
    let add = |stdin: Vec<u8>| async move { run(&env(&[("CNI_COMMAND", "ADD")]), &stdin).await };
    assert_eq!(code(&add(b"{".to_vec()).await), 6);
    assert_eq!(code(&add(config("1.1.0", json!({"name": "a b"}))).await), 7);
    assert_eq!(code(&add(config("1.1.0", json!({"network": null}))).await), 7);
    for (name, value) in [
        ("CNI_COMMAND", "add"),
        ("CNI_CONTAINERID", ""),
        ("CNI_CONTAINERID", "../c"),
        ("CNI_IFNAME", "a/b"),
        ("CNI_NETNS", ""),
        ("CNI_ARGS", "WHAT=1"),
    ] {
        let env = env(&[("CNI_COMMAND", "ADD"), (name, value)]);
        assert_eq!(code(&run(&env, &config("1.1.0", json!({}))).await), 4, "{name}={value}");
    }
}

#[test]
fn add_options_are_merged_from_all_sources() {
    let more = json!({
        "service": "shop_web", "labels": {"a": "b"}, "aliases": ["www"],
        "args": {"cni": {"ips": ["10.128.0.7/24"]}}, "capabilities": {"ips": true},
        "dns": {"search": ["a.example"]},
        "runtimeConfig": {
            "ips": ["10.128.0.7", "fd00::7/64"], "mac": MAC, "aliases": {"mine": ["Web"], "other": ["x"]},
            "dns": {"searches": ["b.example"], "servers": []},
            "portMappings": [
                {"hostPort": 8080, "containerPort": 80, "protocol": "tcp"},
                {"hostPort": 53, "containerPort": 53, "protocol": "UDP", "hostIP": "127.0.0.1"},
                {"containerPort": 81, "hostIP": ""},
            ],
            "cgroupPath": "/sys/fs/cgroup/x",
        },
    });
    let got = add_options(more, "IgnoreUnknown=1;K8S_POD_NAME=p;IP=10.128.0.7")
        .expect("all of it can be done");
    assert_eq!(
        got,
        AddOptions {
            network: "app".into(),
            name: Some("p".into()),
            service: Some("shop_web".into()),
            labels: BTreeMap::from([("a".into(), "b".into())]),
            aliases: vec!["www".into(), "Web".into()],
            ips: ["10.128.0.7", "fd00::7"].map(|ip| ip.parse().expect("an address")).to_vec(),
            mac: Some(MAC.into()),
            ports: ["8080:80", "127.0.0.1:53:53/udp", "81"]
                .map(|port| compose::parse_port(port).expect("a port"))
                .to_vec(),
            dns: Dns { search: vec!["a.example".into(), "b.example".into()], ..Dns::default() },
        }
    );
}

#[test]
fn unsupported_keys_are_rejected_by_name() {
    for (more, key) in [
        (
            json!({"runtimeConfig": {"portMappings": [{"containerPort": 80, "protocol": "sctp"}]}}),
            "runtimeConfig.portMappings.protocol",
        ),
        (json!({"runtimeConfig": {"bandwidth": {"ingressRate": 1}}}), "runtimeConfig.bandwidth"),
        (
            json!({"runtimeConfig": {"dns": {"servers": ["192.0.2.1"]}}}),
            "runtimeConfig.dns.servers",
        ),
        (json!({"dns": {"nameservers": ["192.0.2.1"]}}), "dns.nameservers"),
        (json!({"ipam": {"type": "host-local"}}), "ipam"),
        (json!({"ipMasq": true}), "ipMasq"),
    ] {
        let error = add_options(more, "").expect_err(key).shown("1.1.0");
        assert_eq!(error["code"], 2, "{error}");
        assert!(error["msg"].as_str().expect("text").starts_with(key), "{error}");
    }
    let port = json!({"containerPort": 80, "hostIP": "x"});
    for bad in
        [json!({"ips": ["x"]}), json!({"portMappings": [port]}), json!({"portMappings": [{}]})]
    {
        assert!(add_options(json!({"runtimeConfig": bad}), "").is_err());
    }
    assert!(add_options(json!({"ipam": {}, "ipMasq": false, "cni.dev/x": 1}), "").is_ok());
}

#[test]
fn a_result_is_in_the_version_that_was_asked_for() {
    for version in VERSIONS {
        let config = Config::read(&config(version, json!({})), &env(&[])).expect("good");
        let (at, dns) = (attachment("mine", "c1"), Dns::default());
        let endpoint = endpoint("e1", "h1", BTreeMap::new());
        let attached = AttachedEndpoint { endpoint, network: network(), inside: inside() };
        let added =
            AddResult { attachment: &at, netns: "/run/netns/x", attached: &attached, dns: &dns };
        let mut expected = json!({
            "cniVersion": version,
            "interfaces": [{"name": "eth0", "mac": MAC, "sandbox": "/run/netns/x"}],
            "ips": [
                {"address": "10.128.0.2/24", "gateway": "10.128.0.1", "interface": 0},
                {"address": "fd00::2/64", "gateway": "fd00::1", "interface": 0},
            ],
            "routes": [
                {"dst": "0.0.0.0/0", "gw": "10.128.0.1"},
                {"dst": "::/0", "gw": "fd00::1"},
            ],
            "dns": {"nameservers": ["127.0.0.11"]},
        });
        if version == "1.1.0" {
            expected["interfaces"][0]["mtu"] = 1450.into();
        }
        if version.starts_with("0.") {
            expected["ips"][0]["version"] = "4".into();
            expected["ips"][1]["version"] = "6".into();
        }
        assert_eq!(added.result(&config).expect("good"), expected, "{version}");
    }
}

#[test]
fn result_extends_prev_result() {
    let before = json!({"prevResult": {
        "cniVersion": "1.0.0",
        "interfaces": [{"name": "lo"}, {"name": "x0", "sandbox": "/n"}],
        "ips": [{"address": "192.0.2.1/32", "interface": 1}],
        "dns": {"nameservers": ["192.0.2.53"], "search": ["old"]},
        "extra": 1,
    }});
    let config = Config::read(&config("1.0.0", before), &env(&[])).expect("good");
    let (at, on) = (attachment("mine", "c1"), endpoint("e1", "h1", BTreeMap::new()));
    let inside = InterfaceState { gateways: Vec::new(), ..inside() };
    let dns = Dns { domain: Some("d".into()), search: vec!["new".into()], options: Vec::new() };
    let attached =
        AttachedEndpoint { endpoint: on.clone(), network: network(), inside: inside.clone() };
    let added = AddResult { attachment: &at, netns: "/n", attached: &attached, dns: &dns };
    let result = added.result(&config).expect("good");
    assert_eq!(result["interfaces"][2]["name"], "eth0");
    assert_eq!(result["ips"][0]["address"], "192.0.2.1/32");
    assert_eq!(
        (&result["ips"][1]["interface"], &result["ips"][2]["interface"]),
        (&json!(2), &json!(2))
    );
    assert_eq!(result["routes"], json!([]));
    let dns = json!({"nameservers": ["127.0.0.11", "192.0.2.53"], "search": ["old", "new"], "domain": "d"});
    assert_eq!((&result["dns"], &result["extra"]), (&dns, &json!(1)));

    // CHECK can parse the result of ADD.
    let previous =
        PrevResult::read(result.as_object().expect("an object"), "eth0", "/n").expect("its own");
    assert!(differences(&previous, &on, Some(&inside)).is_empty());
    assert_eq!(differences(&previous, &on, None), ["the interface is gone"]);
    let moved =
        InterfaceState { mac: Some("02:00:00:00:00:01".into()), addresses: Vec::new(), ..inside };
    assert_eq!(differences(&previous, &on, Some(&moved)).len(), 3);
    let failed =
        Endpoint { state: "failed".into(), ips: vec!["10.128.0.9".parse().expect("v4")], ..on };
    assert_eq!(differences(&previous, &failed, Some(&moved)).len(), 3 + 4);
}

#[tokio::test]
async fn an_add_that_the_agent_refuses_says_why() {
    let (agent, _) = agent(Vec::new());
    assert_eq!(code(&call("ADD", &agent.socket, "1.1.0", json!({})).await), 3);
    let stopped = api::client::ClientError::NotRunning { socket: agent.socket.clone() };
    assert_eq!(CniError::from(stopped).code, 11);
    assert_eq!(code(&call("CHECK", &agent.socket, "1.1.0", json!({})).await), 7);
}

#[tokio::test]
async fn del_detaches_only_its_attachment_even_with_an_invalid_configuration() {
    let (agent, detached) = agent(vec![
        endpoint("mine", "h1", attachment("mine", "c1").labels()),
        endpoint("gone", "h1", attachment("mine", "c1").labels()),
        endpoint("elsewhere", "h2", attachment("mine", "c1").labels()),
        endpoint("another", "h1", attachment("mine", "c2").labels()),
        endpoint("othernet", "h1", attachment("other", "c1").labels()),
        endpoint("plain", "h1", BTreeMap::new()),
    ]);
    for version in VERSIONS {
        let refused_by_add = json!({"ipam": {"type": "x"}, "network": null});
        let answer = call("DEL", &agent.socket, version, refused_by_add).await;
        assert_eq!(answer, PluginOutput { stdout: String::new(), code: 0 }, "{version}");
        let detached = std::mem::take(&mut *detached.lock().expect("no panic"));
        assert_eq!(detached, ["mine", "gone"]);
    }
}

#[tokio::test]
async fn del_without_an_agent_writes_a_marker() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let answer = call("DEL", &dir.path().join("api.sock"), "1.1.0", json!({})).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    let all = PendingDetach::all(dir.path()).expect("readable");
    assert_eq!(all.len(), 1);
    assert!(all[0].applies_to(&attachment("mine", "c1").labels()));
}

#[tokio::test]
async fn gc_detaches_unlisted_attachments_and_continues_after_a_failure() {
    let (agent, detached) = agent(vec![
        endpoint("stuck", "h1", attachment("mine", "c0").labels()),
        endpoint("valid", "h1", attachment("mine", "c1").labels()),
        endpoint("stale", "h1", attachment("mine", "c2").labels()),
        endpoint("elsewhere", "h2", attachment("mine", "c3").labels()),
        endpoint("othernet", "h1", attachment("other", "c4").labels()),
    ]);
    let listed = json!({"cni.dev/valid-attachments": [{"containerID": "c1", "ifname": "eth0"}]});
    let answer = call("GC", &agent.socket, "1.1.0", listed).await;
    assert_eq!(code(&answer), 100);
    assert_eq!(*detached.lock().expect("no panic"), ["stuck", "stale"]);
    // A missing list of valid attachments is an error, and detaches nothing.
    assert_eq!(code(&call("GC", &agent.socket, "1.1.0", json!({})).await), 7);
    assert_eq!(detached.lock().expect("no panic").len(), 2);
}

#[tokio::test]
async fn status_tells_whether_an_add_can_work() {
    let (agent, _) = agent(Vec::new());
    let answer = call("STATUS", &agent.socket, "1.1.0", json!({})).await;
    assert_eq!(answer, PluginOutput { stdout: String::new(), code: 0 });
    let none = std::path::Path::new("/nonexistent/api.sock");
    assert_eq!(code(&call("STATUS", none, "1.1.0", json!({})).await), 50);

    let mut broken = status();
    broken.data_plane.failed = vec!["add vx0: no".into()];
    assert_eq!(check_available(&broken, &network()).expect_err("limited").code, 51);
    let mut conflicted = network();
    conflicted.network.state = "conflicted".into();
    assert_eq!(check_available(&status(), &conflicted).expect_err("not usable").code, 50);
    let mut full = network();
    full.network.subnets = vec!["10.128.0.0/30".parse().expect("a subnet")];
    assert!(check_available(&status(), &full).is_ok());
    full.attached = vec![endpoint("e", "h2", BTreeMap::new())];
    assert_eq!(check_available(&status(), &full).expect_err("full").code, 50);
}

#[test]
fn the_example_is_understood() {
    let example: Value =
        serde_json::from_str(include_str!("../../../../deploy/examples/overlayd.conflist"))
            .expect("JSON");
    // A runtime copies the configuration list's name and version into each plugin's configuration.
    let mut plugin = example["plugins"][0].clone();
    for key in ["cniVersion", "name"] {
        plugin[key] = example[key].clone();
    }
    assert_eq!(plugin["type"], "overlayd-cni");
    let config = Config::read(plugin.to_string().as_bytes(), &env(&[])).expect("good");
    assert_eq!(AddOptions::read(&config, &env(&[])).expect("good").network, "app");
}

#[test]
fn request_in_go_spelling_is_understood() {
    let port = json!({"HostPort": 8080, "ContainerPort": 80, "Protocol": "udp", "HostIP": "::1"});
    let runtime = json!({"portMappings": [port], "dns": {"Servers": null, "Searches": ["lan"]}});
    let args = "IgnoreUnknown=True;OTHER=1;NERDCTL_CNI_DHCP_HOSTNAME=Web";
    let options = add_options(json!({"runtimeConfig": runtime}), args).expect("valid");
    let port = api::types::PortRequest {
        published: api::types::Published::Fixed(8080),
        protocol: api::types::Protocol::Udp,
        host_ip: "::1".parse().ok(),
        ..api::types::PortRequest::to(80)
    };
    assert_eq!((options.ports, options.dns.search), (vec![port], vec!["lan".to_owned()]));
    assert_eq!((options.name.as_deref(), options.aliases), (Some("web"), vec!["web".to_owned()]));
}
