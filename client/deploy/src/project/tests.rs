//! Tests of the project's model. JSON is YAML, so one value is both the file and Compose's output.

use std::collections::BTreeMap;
use std::path::Path;

use compose::{Stack, clean_path};
use serde_json::{Value, json};

use super::{build, seal};
use crate::model::{CONTRACT_LABEL, Content, File, Image, Kind, Project, Service, Source};

fn project_in(directory: &str, config: Value) -> Project {
    read_in(directory, config).1
}

pub(super) fn read_in(directory: &str, config: Value) -> (Stack, Project) {
    let (stack, project, _) = resolve_in(directory, config);
    (stack, project)
}

/// As [`read_in`], with the file as Compose would print it.
pub(crate) fn resolve_in(directory: &str, mut config: Value) -> (Stack, Project, Value) {
    let directory = Path::new(directory);
    let files = vec![compose::Source { name: "shop.yaml".into(), text: format!("{config:#}") }];
    let request = compose::Request { files, project: Some("shop".into()), ..Default::default() };
    let stack = compose::read(&request).unwrap_or_else(|problems| panic!("{problems}")).stack;
    for service in config["services"].as_object_mut().expect("services").values_mut() {
        let volumes = service["volumes"].as_array_mut().into_iter().flatten();
        for bind in volumes.filter(|entry| entry["type"] == "bind") {
            let source = directory.join(bind["source"].as_str().expect("a source"));
            bind["source"] = json!(clean_path(&source));
        }
    }
    let hashes = BTreeMap::from([("web".into(), "hash".into())]);
    let variables = BTreeMap::from([("KEY".into(), "secret".into())]);
    let project = build(&stack, &config, &hashes, directory, &variables).expect("a project");
    (stack, project, config)
}

fn web_in(directory: &str, mut settings: Value) -> Service {
    settings["image"] = json!("x");
    project_in(directory, json!({"services": {"web": settings}})).services["web"].clone()
}

pub(super) fn web(settings: Value) -> Service {
    web_in("/srv/shop", settings)
}

pub(super) fn bind(source: &str, target: &str, read_only: bool) -> Value {
    json!({"type": "bind", "source": source, "target": target, "read_only": read_only})
}

#[test]
fn only_host_ports_stay_on_the_container() {
    let port = json!({"target": 80, "published": "8080"});
    let mesh = web(json!({"ports": [port], "networks": {"default": null}}));
    assert_eq!((mesh.body.get("ports"), mesh.exclusive), (None, None));
    assert_eq!(mesh.body["expose"], json!(["80/tcp"]));
    assert_eq!(mesh.body["networks"], json!({"default": {}}));
    assert_eq!(mesh.networks, json!({"default": {"name": "shop_default", "external": true}}));
    let twin = json!({"image": "x", "ports": [port]});
    for service in [
        web(json!({"ports": [{"target": 80, "published": "8080", "mode": "host"}]})),
        web(json!({"ports": [port], "network_mode": "bridge"})),
        project_in("/srv", json!({"services": {"a": twin, "b": twin}})).services["a"].clone(),
    ] {
        assert_eq!(service.body["ports"][0]["published"], "8080");
        assert_eq!(service.exclusive, Some("a host port"));
    }
}

#[test]
fn mounts_are_data_or_files() {
    let volumes = json!([
        bind("./conf", "/conf/", true),
        bind("../uploads/public", "/public", true),
        bind("/var/run/docker.sock", "/docker.sock", false),
        bind("/opt/fonts", "/fonts", true),
        bind("/mnt/disk", "/disk", false),
        {"type": "volume", "source": "data", "target": "/data"},
    ]);
    let secrets = json!([{"source": "key", "uid": "70", "mode": "0400"}]);
    let config = json!({
        "services": {
            "web": {"image": "x", "volumes": volumes, "secrets": secrets, "tmpfs": ["/tmp:size=1m"]},
            "writer": {"build": ".", "volumes": [bind("../uploads", "/uploads", false)]},
        },
        "volumes": {"data": {"name": "shop_data"}},
        "secrets": {"key": {"environment": "KEY"}},
    });
    let project = project_in("/srv/shop", config);
    assert_eq!(project.services["writer"].image, "shop-writer");
    assert!(matches!(&project.notices[..], [notice]
            if notice.starts_with("web, writer: without `restart:`")));
    let mut web = project.services["web"].clone();
    let volumes = ["/data/", "/conf", "/tmp", "/cache"].map(String::from).into();
    seal(&mut web, &Image { volumes, ..Image::default() }, "");
    let mounts: Vec<_> =
        web.mounts.iter().map(|mount| (mount.target.as_str(), mount.source.clone())).collect();
    let expected = [
        ("/public", Source::Relative("../uploads/public".into())),
        ("/disk", Source::Absolute("/mnt/disk".into())),
        ("/data", Source::Volume("shop_data".into())),
        ("/cache", Source::Anonymous),
    ];
    assert_eq!(mounts, expected);
    let file =
        |target: &str, content, owner, mode| File { target: target.into(), content, owner, mode };
    let expected = [
        file("/conf", Content::Path("/srv/shop/conf".into()), None, None),
        file(
            "/run/secrets/key",
            Content::Text(b"secret".to_vec().into()),
            Some((70, 0)),
            Some(0o400),
        ),
    ];
    assert_eq!(web.files, expected);
    assert_eq!(web.body["volumes"].as_array().map(Vec::len), Some(5));
    assert_eq!(web.compose_hash, None);
}

#[test]
fn restart_policies_follow_swarm() {
    let retry = json!({"condition": "on-failure", "max_attempts": 3});
    for (settings, kind, policy, is_as_in_compose) in [
        (json!({}), Kind::Server, None, true),
        (json!({"deploy": {}}), Kind::Server, Some("always"), false),
        (
            json!({"deploy": {}, "restart": "unless-stopped"}),
            Kind::Server,
            Some("unless-stopped"),
            true,
        ),
        (json!({"deploy": {"restart_policy": retry}}), Kind::MayExit, Some("on-failure:3"), true),
        (
            json!({"restart": "on-failure", "expose": ["80"]}),
            Kind::Server,
            Some("on-failure"),
            true,
        ),
        (json!({"deploy": {"mode": "replicated-job"}}), Kind::Job, None, true),
        (
            json!({"deploy": {"mode": "global-job"}, "restart": "always"}),
            Kind::Job,
            Some("on-failure"),
            false,
        ),
    ] {
        let web = web(settings.clone());
        let found = (web.kind, web.body["restart"].as_str(), web.compose_hash.is_some());
        assert_eq!(found, (kind, policy, is_as_in_compose), "{settings}");
    }
}

#[test]
fn the_version_covers_settings_image_and_files_but_not_directory_or_count() {
    let version = |directory: &str, replicas: u32, value: &str, identity: &str, files: &str| {
        let volumes = [bind("./data", "/data", false), bind("./conf", "/conf", true)];
        let settings = json!({"deploy": {"replicas": replicas}, "environment": {"A": value}, "volumes": volumes});
        let mut web = web_in(directory, settings);
        seal(&mut web, &Image { identity: identity.into(), ..Image::default() }, files);
        web.version
    };
    let first = version("/srv/shop", 1, "a", "a", "a");
    assert_eq!(first, version("/run/deploy/shop", 3, "a", "a", "a"));
    for (value, image, files) in [("b", "a", "a"), ("a", "b", "a"), ("a", "a", "b")] {
        assert_ne!(first, version("/srv/shop", 1, value, image, files));
    }
}

#[test]
fn the_contract_covers_the_ports_of_containers_but_not_routes() {
    let contract = |published: &str, rule: &str, target: u16, upstream: &str| {
        let labels = json!({"traefik.web.rule": rule, "traefik.web.server.port": upstream});
        let ports = json!([{"target": target, "published": published}]);
        web(json!({"labels": labels, "ports": ports})).body["labels"][CONTRACT_LABEL].clone()
    };
    let first = contract("8080", "a", 80, "80");
    assert_eq!(first, contract("9090", "b", 80, "80"));
    assert_ne!(first, contract("8080", "a", 81, "80"));
    assert_ne!(first, contract("8080", "a", 80, "81"));
}

#[test]
fn a_service_without_an_image_gets_a_notice() {
    let project = project_in("/srv", json!({"services": {"web": {"ports": ["80:80"]}}}));
    assert_eq!(project.notices, ["web: without `image` or `build`, nothing starts"]);
}

#[test]
fn settings_that_do_less_than_in_swarm_get_a_notice() {
    let notices = |deploy: Value| {
        let web = json!({"image": "x", "expose": ["80"], "deploy": deploy});
        project_in("/srv", json!({"services": {"web": web}})).notices
    };
    for (deploy, text) in [
        (json!({"restart_policy": {"condition": "any", "max_attempts": 3}}), "max_attempts"),
        (json!({"restart_policy": {"max_attempts": 3}}), "max_attempts"),
        (json!({"restart_policy": {"delay": "5s"}}), "delay"),
        (json!({"restart_policy": {"window": "2m0s"}}), "window"),
        (json!({"resources": {"reservations": {"memory": "1024"}}}), "overcommitted"),
    ] {
        let found = notices(deploy);
        assert!(matches!(&found[..], [notice] if notice.contains(text)), "{text}: {found:?}");
    }
    let on_failure = json!({"restart_policy": {"condition": "on-failure", "max_attempts": 3}});
    assert!(notices(on_failure).is_empty());
    let resources = json!({"limits": {"memory": "1024"}, "reservations": {"devices": []}});
    assert!(notices(json!({"restart_policy": {"delay": "0s"}, "resources": resources})).is_empty());
}

#[test]
fn the_version_covers_a_limit_of_zero() {
    let version = |ulimits: Value| {
        let mut web = web(json!({"ulimits": ulimits}));
        seal(&mut web, &Image::default(), "");
        web.version
    };
    assert_ne!(version(json!({"nofile": 9})), version(json!({"nofile": 9, "core": {}})));
}

#[test]
fn closed_ports_and_withheld_labels_change_no_container() {
    let database = json!({"image": "x", "ports": [{"target": 80, "published": "8080"}]});
    let body = |internal: bool| {
        let networks = json!({"default": {"internal": internal}});
        let config = json!({"services": {"a": database, "b": database}, "networks": networks});
        project_in("/srv", config).services["a"].body.clone()
    };
    assert_eq!(body(true), body(false));

    let labelled = |key: &str| web(json!({"restart": "on-failure", "labels": {key: "s3"}}));
    let (withheld, recorded) = (labelled("db.password"), labelled("tier"));
    assert_eq!(withheld.kind, Kind::Server);
    assert_eq!(withheld.body["labels"][CONTRACT_LABEL], recorded.body["labels"][CONTRACT_LABEL]);

    let server = json!({"image": "x", "restart": "on-failure", "ports": [{"target": 80}]});
    let config = json!({"services": {"web": server}, "networks": {"default": {"internal": true}}});
    assert_eq!(project_in("/srv", config).services["web"].kind, Kind::Server);
}

#[test]
fn health_check_with_a_secret_shows_a_server() {
    let (mut stack, _, config) =
        resolve_in("/srv", json!({"services": {"web": {"image": "x", "restart": "on-failure"}}}));
    let kind = |stack: &Stack| {
        let project = build(stack, &config, &BTreeMap::new(), Path::new("/srv"), &BTreeMap::new());
        project.expect("a project").services["web"].kind
    };
    assert_eq!(kind(&stack), Kind::MayExit);
    stack.startup.withheld_checks.insert("web".into());
    assert_eq!(kind(&stack), Kind::Server);
}
