//! Tests which programs are recognised, and which socket their services get.

use std::collections::BTreeMap;

use api::types::SwarmService;
use compose::Stack;
use serde_json::{Value, json};

use super::programs::{config_paths, host_path, socket_proxy, usage};
use super::*;
use crate::model::Snapshot;
use crate::project::tests::resolve_in;

const DOCKER: &str = "/var/run/docker.sock";

fn bind(source: &str, target: &str) -> Value {
    json!({"type": "bind", "source": source, "target": target})
}

/// A service of version `new` that mounts Docker's socket, unless it states other `volumes`.
fn read(settings: Value) -> (Stack, Service) {
    let mut all = json!({"image": "custom", "volumes": [bind(DOCKER, DOCKER)], "networks": {"default": null}});
    for (key, value) in settings.as_object().expect("a mapping") {
        all[key] = value.clone();
    }
    let (stack, project, _) = resolve_in("/srv/shop", json!({"services": {"edge": all}}));
    (stack, Service { version: "new".into(), ..project.services["edge"].clone() })
}

fn usage_of(settings: Value, config: Option<&str>) -> Usage {
    let (stack, service) = read(settings);
    usage(&service, config, &stack)
}

fn situation(service: &Service, usage: Usage) -> SocketContext<'_> {
    SocketContext {
        service,
        usage,
        containers: Vec::new(),
        project_states_key: false,
        proxy: None,
        is_replay: false,
        networks: BTreeMap::new(),
        has_old_hosts: false,
        unserved_label: None,
    }
}

#[test]
fn traefik_is_recognised_by_its_flags() {
    for (command, expected) in [
        ("--providers.swarm", Usage::Swarm),
        ("--providers.swarm.exposedByDefault=false", Usage::Swarm),
        ("--providers.docker --providers.docker.swarmMode", Usage::Swarm),
        ("--docker --docker.swarmmode", Usage::Swarm),
        ("exec traefik \\\n '--providers.docker.swarmmode=true'", Usage::Swarm),
        ("--providers.docker.swarmMode=false", Usage::Containers),
        ("--providers.docker\n# --providers.swarm", Usage::Containers),
        ("--providers.swarm=false --providers.docker.network=swarm", Usage::Containers),
        ("--providers.swarm --providers.docker", Usage::SwarmAndContainers),
        ("--providers.swarm.endpoint tcp://socket:2375", Usage::SwarmOverTcp),
        ("--providers.file.directory=/routes", Usage::Unknown),
        ("--watch traefik", Usage::Unknown),
    ] {
        assert_eq!(usage_of(json!({"command": [command]}), None), expected, "{command}");
    }
}

#[test]
fn traefiks_file_takes_precedence_over_its_variables() {
    let settings = json!({"environment": {"TRAEFIK_PROVIDERS_DOCKER_SWARMMODE": "true"}});
    for (file, expected) in [
        (None, Usage::Swarm),
        (Some("providers:\n  docker: {}\n  # swarm: {}\n"), Usage::Containers),
        (Some("providers:\n  swarm:\n"), Usage::Swarm),
        (Some("\u{feff}providers:\r\n  swarm: {}\r\n"), Usage::Swarm),
        (Some("entryPoints: {swarm: {}}\nproviders: {docker: {}}"), Usage::Containers),
        (Some("[providers.swarm]"), Usage::Swarm),
        (Some("[providers]\n[providers.docker]\nswarmMode = true"), Usage::Swarm),
        (Some("[providers.docker]\nswarmMode = false"), Usage::Containers),
        (Some("[providers"), Usage::Unknown),
    ] {
        assert_eq!(usage_of(settings.clone(), file), expected, "{file:?}");
    }
}

#[test]
fn without_a_configuration_only_deploy_labels_suggest_swarm() {
    let (mut stack, service) =
        read(json!({"image": "traefik:v3", "labels": {"traefik.enable": "true"}}));
    for (container_only, expected) in
        [("other", Usage::ProbablySwarm), ("traefik.enable", Usage::Unknown)]
    {
        let swarm =
            SwarmService { container_only: [container_only.into()].into(), ..Default::default() };
        stack.services.get_mut("edge").expect("it exists").swarm = Some(swarm);
        assert_eq!(usage(&service, None, &stack), expected);
    }
}

#[test]
fn other_programs_are_recognised_by_their_images() {
    let swarm = "dockerswarm_sd_configs: [{host: 'unix:///var/run/docker.sock'}]";
    for (image, config, expected) in [
        ("prom/prometheus:v3", Some(swarm), Usage::Swarm),
        (
            "prom/prometheus",
            Some("# dockerswarm_sd_configs\ndocker_sd_configs:"),
            Usage::Containers,
        ),
        ("prom/prometheus", None, Usage::Unknown),
        ("grafana/promtail", Some(swarm), Usage::Unknown),
        ("example/caddy-docker-proxy:2", None, Usage::Caddy),
    ] {
        assert_eq!(usage_of(json!({"image": image}), config), expected, "{image}");
    }
    assert!(matches!(usage_of(json!({"image": "portainer/agent"}), None), Usage::Writes(_)));
}

#[test]
fn a_configuration_is_found_in_the_innermost_mount() {
    let (_, service) = read(json!({
        "command": ["/traefik", "--configFile", "conf/main.yml"],
        "volumes": [bind("/opt/all", "/conf"), bind("/opt/one.yml", "/conf/main.yml")],
    }));
    assert_eq!(config_paths(&service)[..2], ["/conf/main.yml", "/etc/traefik/traefik.toml"]);
    let found = ["/conf/main.yml", "/conf/a/b", "/config"].map(|path| host_path(&service, path));
    assert_eq!(found, [Some("/opt/one.yml".into()), Some("/opt/all/a/b".into()), None]);
}

#[test]
fn containers_keep_their_socket_until_the_service_changes() {
    let (_, service) = read(json!({}));
    let swarm = Some(SWARM_SOCKET);
    for (version, mounted, usage, expected, has_notice) in [
        ("new", None, Usage::Swarm, None, true),
        ("old", None, Usage::Swarm, swarm, false),
        ("new", swarm, Usage::Containers, swarm, false),
        ("old", swarm, Usage::Containers, None, false),
        ("old", swarm, Usage::Unknown, swarm, false),
        ("old", Some("shop_default"), Usage::Unknown, Some("shop_default"), false),
        ("old", None, Usage::Unknown, None, true),
    ] {
        let labels = BTreeMap::from_iter(mounted.map(|name| (MOUNTED_SOCKET, name)));
        let snapshot = Snapshot::new(json!({"Config": {"Labels": labels}}));
        let old = Container { version: Some(version.into()), snapshot, ..Container::default() };
        let situation = SocketContext { containers: vec![&old], ..situation(&service, usage) };
        let choice = situation.choose().expect("a choice");
        let found = (choice.socket.as_deref(), choice.notice.is_some());
        assert_eq!(found, (expected, has_notice), "{version} {mounted:?} {usage:?}");
    }
}

#[test]
fn the_key_decides_for_any_program() {
    for (key, expected) in [
        ("host", Some(None)),
        ("swarm", Some(Some(SWARM_SOCKET))),
        ("default", Some(Some("shop_default"))),
        ("shop_default", Some(Some("shop_default"))),
        ("../other", None),
    ] {
        let (_, service) = read(json!({"x-overlayd": {"docker_socket": key}}));
        let choice = situation(&service, Usage::Swarm).choose().ok();
        assert_eq!(choice.as_ref().map(|choice| choice.socket.as_deref()), expected, "{key}");
        assert_eq!(service.body["labels"][STATED_LABEL], key);
    }
}

#[test]
fn an_obstacle_is_an_error_unless_a_release_has_no_key() {
    let cause = "would hide";
    let (_, mut service) = read(json!({"volumes": [bind(DOCKER, "/docker.sock")]}));
    let choose = |service: &Service, is_replay| {
        SocketContext { is_replay, ..situation(service, Usage::Swarm) }.choose()
    };
    let choice = choose(&service, true).expect("a choice");
    assert!(choice.socket.is_none() && choice.notice.is_some_and(|text| text.contains(cause)));
    assert!(format!("{:?}", choose(&service, false).expect_err("a refusal")).contains(cause));
    service.deploy.docker_socket = Some(DockerSocket::Swarm);
    assert!(choose(&service, true).expect_err("a refusal").to_string().contains(cause));
}

#[test]
fn a_proxy_that_would_find_no_services_is_refused_unless_it_runs_already() {
    let (stack, mut service) = read(json!({"command": ["--endpoint=tcp://shop_edge:2375"]}));
    service.overlay_networks.clear();
    let proxy = socket_proxy(&service, None, &stack);
    let current = Container { version: Some("new".into()), ..Container::default() };
    for usage in [Usage::Caddy, Usage::SwarmOverTcp] {
        let new = SocketContext { proxy, ..situation(&service, usage) };
        assert!(new.choose().is_err(), "{usage:?}");
        let running = SocketContext { containers: vec![&current], ..new };
        assert!(running.choose().expect("a choice").notice.is_some(), "{usage:?}");
    }
    assert!(situation(&service, Usage::SwarmOverTcp).choose().is_ok());
}

#[test]
fn the_replacement_leaves_no_path_to_dockers_socket() {
    for docker in [bind(DOCKER, DOCKER), bind("/var/run/", "/var/run")] {
        let (_, mut service) = read(json!({"volumes": [docker]}));
        let parents = BTreeMap::from([("h1".into(), "/run/o/discovery".into())]);
        mount::replace(&mut service, SWARM_SOCKET.into(), parents).expect("a replacement");
        assert_eq!(service.body["volumes"], json!([]));
        let socket = service.socket.expect("a socket");
        let entries = socket.entries("h1", "/files");
        assert_eq!(entries[0]["source"], "/run/o/discovery/@swarm");
        assert_eq!(entries[0]["read_only"], true);
        assert_eq!(entries[1]["target"], "/var/run");
        assert!(socket.require_node("edge", "h2").is_err());
    }
}

/// A caddy-docker-proxy with these `settings`, on `shop_default` and the `other` networks.
fn caddy_service(settings: Value, other: &[&str]) -> Service {
    let (_, mut service) = read(settings);
    service.overlay_networks.extend(other.iter().map(ToString::to_string));
    service
}

#[test]
fn caddy_gets_the_swarm_socket_unless_one_network_has_all_that_it_reads() {
    for (command, other, expected) in [
        ("docker-proxy", &[][..], "shop_default"),
        ("docker-proxy", &["other"], SWARM_SOCKET),
        ("--ingress-networks=shop_default,other", &[], "shop_default"),
        ("--mode controller --ingress-networks shop_default", &[], "shop_default"),
        ("--mode controller --ingress-networks other", &[], SWARM_SOCKET),
    ] {
        let service = caddy_service(json!({"command": [command]}), other);
        let choice = situation(&service, Usage::Caddy).choose().expect("a choice");
        assert_eq!(choice.socket.as_deref(), Some(expected), "{command} {other:?}");
    }
}

#[test]
fn a_caddy_that_outgrows_its_networks_socket_must_choose() {
    let service = caddy_service(json!({}), &["other"]);
    let choose = |version: &str| {
        let snapshot =
            Snapshot::new(json!({"Config": {"Labels": {MOUNTED_SOCKET: "shop_default"}}}));
        let old = Container { version: Some(version.into()), snapshot, ..Container::default() };
        SocketContext { containers: vec![&old], ..situation(&service, Usage::Caddy) }.choose()
    };
    assert_eq!(choose("new").expect("a choice").socket.as_deref(), Some("shop_default"));
    assert!(
        format!("{:?}", choose("old").expect_err("a refusal")).contains("docker_socket: swarm")
    );
}

#[test]
fn caddys_settings_that_its_socket_cannot_serve_are_refused() {
    let controller = |name: &str, value: &str| {
        let environment = json!({"CADDY_DOCKER_MODE": "controller", name: value});
        json!({"environment": environment, "x-overlayd": {"docker_socket": "default"}})
    };
    let prefix = |prefix: &str| json!({"environment": {"CADDY_DOCKER_LABEL_PREFIX": prefix}});
    let stated = |socket: &str| {
        let mut settings = prefix("private");
        settings["x-overlayd"] = json!({"docker_socket": socket});
        settings
    };
    for (settings, refusal) in [
        (stated("swarm"), Some("discovery_labels")),
        (stated("default"), Some("discovery_labels")),
        (stated("host"), None),
        (controller("CADDY_CONTROLLER_NETWORK", "10.200.200.0/24"), Some("servers")),
        (controller("CADDY_CONTROLLER_NETWORK", "10.0.0.0/8"), None),
        (controller("CADDY_INGRESS_NETWORKS", "control"), Some("sites")),
        (prefix("private"), Some("discovery_labels")),
        (prefix("public"), None),
        (prefix("caddy-private"), None),
    ] {
        let service = caddy_service(settings.clone(), &["control"]);
        let known = |subnet: &str| KnownNetwork {
            subnets: vec![subnet.parse().expect("a subnet")],
            discovery_labels: ["public".into()].into(),
        };
        let networks = BTreeMap::from([
            ("shop_default".into(), known("10.0.0.0/24")),
            ("control".into(), known("10.200.200.0/24")),
        ]);
        let outcome = SocketContext { networks, ..situation(&service, Usage::Caddy) }.choose();
        match refusal {
            Some(word) => assert!(format!("{:?}", outcome.expect_err(word)).contains(word)),
            None => assert!(outcome.is_ok(), "{settings}"),
        }
    }
}

#[test]
fn caddy_in_another_image_is_recognised_beside_its_deploy_labels() {
    for (variable, value, label, expected) in [
        ("CADDY_INGRESS_NETWORKS", "proxy", "caddy.email", Usage::Caddy),
        ("CADDY_INGRESS_NETWORKS", "proxy", "team", Usage::Unknown),
        ("CADDY_DOCKER_SOCKETS", "tcp://socket:2375", "caddy.email", Usage::SwarmOverTcp),
        ("CADDY_ADMIN", "off", "caddy.email", Usage::Unknown),
    ] {
        let (mut stack, service) =
            read(json!({"environment": {variable: value}, "labels": {label: "x"}}));
        stack.services.get_mut("edge").expect("it exists").swarm = Some(SwarmService::default());
        assert_eq!(usage(&service, None, &stack), expected, "{variable} {label}");
    }
}

#[test]
fn a_caddy_with_dockers_socket_must_choose_before_it_gets_the_swarm_socket() {
    let service = caddy_service(json!({}), &["other"]);
    let choose = |version: &str, is_replay| {
        let old = Container { version: Some(version.into()), ..Container::default() };
        SocketContext { containers: vec![&old], is_replay, ..situation(&service, Usage::Caddy) }
            .choose()
    };
    assert_eq!(choose("new", false).expect("a choice").socket, None);
    assert_eq!(choose("old", true).expect("a choice").socket, None);
    let refusal = choose("old", false).expect_err("a refusal");
    assert!(format!("{refusal:?}").contains("docker_socket: host"));
}

#[test]
fn caddy_must_name_its_networks_on_the_swarm_socket_of_an_old_host() {
    for (command, other, is_refused) in [
        ("docker-proxy", &["other"][..], true),
        ("docker-proxy", &[], false),
        ("--ingress-networks other", &["other"], false),
        ("--mode server", &["other"], false),
    ] {
        let service = caddy_service(json!({"command": [command]}), other);
        let context = SocketContext { has_old_hosts: true, ..situation(&service, Usage::Caddy) };
        assert_eq!(context.choose().is_err(), is_refused, "{command} {other:?}");
    }
}

#[test]
fn a_containers_template_that_the_swarm_socket_cannot_serve_is_refused() {
    for (template, other, is_refused) in [
        ("{{upstreams (lowestExposedPort)}}", &["other"][..], true),
        ("{{upstreams (lowestExposedPort)}}", &[], false),
        ("{{upstreams 80}}", &["other"], false),
    ] {
        let (mut stack, _) = read(json!({}));
        let site = stack.services.get_mut("edge").expect("it exists");
        site.labels.insert("caddy".into(), template.into());
        site.swarm =
            Some(SwarmService { container_only: ["caddy".into()].into(), ..Default::default() });
        let service = caddy_service(json!({}), other);
        let unserved_label = caddy::unserved_label(&stack, &service);
        let context = SocketContext { unserved_label, ..situation(&service, Usage::Caddy) };
        assert_eq!(context.choose().is_err(), is_refused, "{template} {other:?}");
    }
}

#[test]
fn a_containers_template_is_checked_under_the_prefix_that_caddy_reads() {
    for (settings, is_found) in [
        (json!({"environment": {"CADDY_DOCKER_LABEL_PREFIX": "public"}}), true),
        (json!({"command": ["--label-prefix=public"]}), true),
        (json!({}), false),
    ] {
        let (mut stack, service) = read(settings.clone());
        let site = stack.services.get_mut("edge").expect("it exists");
        site.labels.insert("public".into(), "{{.Image}}.example.com".into());
        site.swarm =
            Some(SwarmService { container_only: ["public".into()].into(), ..Default::default() });
        assert_eq!(caddy::unserved_label(&stack, &service).is_some(), is_found, "{settings}");
    }
}
