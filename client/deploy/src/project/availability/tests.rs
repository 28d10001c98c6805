//! Tests of the settings that suit or contradict `failover` and the related keys.

use api::compose::RESTART_UNHEALTHY;
use serde_json::{Value, json};

use super::check;
use crate::model::{Image, Kind};
use crate::project::seal;
use crate::project::tests::{bind, read_in, web};

/// The refusal of the service `web`, or "". `image_volumes` is `None` if the image is unknown.
fn refusal_with(web: &Value, other: &Value, image_volumes: Option<&[&str]>) -> String {
    let [web, other] = [web.clone(), other.clone()].map(|mut service| {
        service["image"] = json!("x");
        if service["network_mode"].is_null() && service["networks"].is_null() {
            service["networks"] = json!({"default": null});
        }
        service
    });
    let ipam = |subnet| json!({"config": [{"subnet": subnet}]});
    let config = json!({
        "services": {"web": web, "other": other},
        "volumes": {"files": {"name": "shop_files"}},
        "networks": {
            "default": {"ipam": ipam("10.1.0.0/24")},
            "lan": {"driver": "macvlan", "driver_opts": {"parent": "eth0"}, "ipam": ipam("10.2.0.0/24")},
        },
    });
    let (stack, project) = read_in("/srv/shop", config);
    let image = image_volumes.map(|paths| Image {
        identity: "known".into(),
        volumes: paths.iter().map(|path| (*path).to_owned()).collect(),
        ..Image::default()
    });
    let mut web = project.services["web"].clone();
    seal(&mut web, &image.unwrap_or_default(), "");
    check(&web, &project, &stack, &[]).err().map(|failure| failure.message).unwrap_or_default()
}

/// Checks rows of the settings of `web`, those of `other`, and a part of the refusal or "".
/// `enabled` has the keys that are true in every row.
fn assert_refusals(enabled: &[&str], rows: &Value) {
    for row in rows.as_array().expect("rows") {
        let (mut web, expected) = (row[0].clone(), row[2].as_str().expect("a text"));
        enabled.iter().for_each(|key| web["x-overlayd"][key] = json!(true));
        let found = refusal_with(&web, &row[1], Some(&[]));
        assert!(
            found.contains(expected) && found.is_empty() == expected.is_empty(),
            "{row}: {found}"
        );
    }
}

/// A service that mounts the volume `files`, and names it under the key `list`.
fn mounting(list: Option<&str>, read_only: bool) -> Value {
    let mount =
        json!({"type": "volume", "source": "files", "target": "/files", "read_only": read_only});
    json!({"volumes": [mount], "x-overlayd": Value::from_iter(list.map(|key| (key, "/files/")))})
}

#[test]
fn failover_is_refused_for_mounts_that_a_standby_would_lack_or_corrupt() {
    let (shared, disposable) =
        (mounting(Some("shared"), false), mounting(Some("disposable"), false));
    let mut concurrent = shared.clone();
    concurrent["deploy"] = json!({"update_config": {"order": "start-first"}});
    let proxy_mounts = [
        bind("/run/overlayd/discovery/shop_default", "/discovery", false),
        bind("/var/run/docker.sock", "/docker.sock", false),
        bind("/opt/certificates", "/certificates", true),
        bind("./traefik.yaml", "/traefik.yaml", true),
    ];
    let rows = json!([
        [{"volumes": proxy_mounts, "ports": [{"target": 80, "published": "80"}]}, {}, ""],
        [mounting(None, false), {}, "data in volume shop_files at /files"],
        [mounting(None, true), {}, "data in volume shop_files at /files"],
        [{"volumes": [bind("./db", "/db", false)]}, {}, "data in host path ./db at /db"],
        [shared, {}, "writes to volume shop_files at /files"],
        [concurrent, shared, ""],
        [mounting(Some("shared"), true), shared, ""],
        [disposable, {}, ""],
        [disposable, disposable, "must run beside other"],
    ]);
    assert_refusals(&["failover"], &rows);
}

#[test]
fn failover_is_refused_where_a_standby_could_not_serve() {
    let selecting = |name: &str| json!({"labels": {name: "a"}, "x-overlayd": {"select": {"labels": {name: "a"}}}});
    let rows = json!([
        [{"deploy": {"mode": "replicated-job"}}, {}, "a job"],
        [{}, {"depends_on": {"web": {"condition": "service_completed_successfully"}}}, "a job"],
        [{"deploy": {"mode": "global"}}, {}, "global"],
        [{"networks": {"default": {"ipv4_address": "10.1.0.9"}}}, {}, "a fixed address"],
        [{"container_name": "front"}, {}, "a fixed name"],
        [{"ports": [{"target": 80, "published": "80", "mode": "host"}]}, {}, "a host port"],
        [{"pid": "service:other"}, {}, "volumes with other"],
        [{"pid": "host"}, {}, ""],
        [{"volumes_from": ["container:store:ro"]}, {}, "volumes with store"],
        [{}, {"network_mode": "service:web"}, "volumes with other"],
        [{"network_mode": "host"}, {}, "overlay network"],
        [{"networks": {"lan": null}}, {}, "overlay network"],
        [{"networks": {"lan": null, "default": null}}, {}, ""],
        [{"x-overlayd": {"select": {"name": "shop-web-1"}}}, {}, "would not select"],
        [{"x-overlayd": {"select": {"labels": {"overlayd.role": "a"}}}}, {}, "would not select"],
        [selecting("role"), {}, "would not select"],
        [selecting("overlayd.role"), {}, ""],
    ]);
    assert_refusals(&["failover"], &rows);
}

#[test]
fn an_images_volume_is_data_unless_it_is_disposable() {
    let refusal = |keys, volumes| refusal_with(&json!({"x-overlayd": keys}), &json!({}), volumes);
    let (plain, listed) =
        (json!({"failover": true}), json!({"failover": true, "disposable": "/cache"}));
    assert!(refusal(&plain, Some(&["/cache/"])).ends_with("its image's VOLUME /cache"));
    assert_eq!(refusal(&listed, Some(&["/cache/"])), "");
    assert!(refusal(&listed, Some(&[])).contains("no mount at that path"));
    assert_eq!(refusal(&listed, None), "");
}

#[test]
fn listed_paths_must_match_their_mounts() {
    let shared = |mount: Value| json!({"volumes": [mount], "x-overlayd": {"shared": "/files"}});
    let rows = json!([
        [shared(bind("/mnt/nfs", "/files", true)), {}, ""],
        [shared(bind("/files", "/data", false)), {}, "no mount at that path"],
        [shared(bind("./files", "/files", false)), {}, "cannot be `shared`"],
        [shared(json!({"type": "volume", "target": "/files"})), {}, "cannot be `shared`"],
        [mounting(Some("disposable"), false), mounting(None, true), "as host-local data"],
        [mounting(None, false), mounting(Some("shared"), false), "at /files as `shared`"],
    ]);
    assert_refusals(&[], &rows);
}

#[test]
fn restart_unhealthy_is_refused_for_jobs_and_owners_of_namespaces() {
    let rows = json!([
        [{"deploy": {"mode": "global-job"}}, {}, "a job"],
        [{}, {"network_mode": "service:web"}, "other shares its namespaces"],
        [{"network_mode": "service:other"}, {}, ""],
        [mounting(None, false), {"volumes_from": ["web"]}, ""],
    ]);
    assert_refusals(&["restart_unhealthy"], &rows);
}

#[test]
fn only_restart_unhealthy_replaces_containers() {
    let sealed = |keys: Value| {
        let volumes = [bind("/mnt/a", "/a", false), bind("/mnt/b", "/b", false)];
        let mut web = web(json!({"restart": "no", "volumes": volumes, "x-overlayd": keys}));
        seal(&mut web, &Image::default(), "");
        web
    };
    let plain = sealed(json!({}));
    let portable =
        sealed(json!({"failover": true, "shared": "/a", "disposable": "/b", "drain": "1s"}));
    assert_eq!((&plain.version, &plain.compose_hash), (&portable.version, &portable.compose_hash));
    assert_eq!((plain.kind, portable.kind), (Kind::MayExit, Kind::Server));
    let restarted = sealed(json!({"restart_unhealthy": true}));
    assert_eq!(restarted.body["labels"][RESTART_UNHEALTHY], "true");
    assert!(restarted.version != plain.version && restarted.compose_hash.is_none());
}
