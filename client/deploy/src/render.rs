//! Renders the Compose file from which one container is created.

pub(crate) mod mount_label;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use api::compose::{
    ADDRESS_HOLDER, ADDRESSES, DRAIN_MS, STANDBY, STARTED_BY_UP, STATELESS, TASK_NAME,
};
use inspection::mac_address_label;
use serde_json::{Value, json};

use crate::model::{
    MODE_LABEL, Node, REPLICA_LABEL, RUN_LABEL, SLOT_LABEL, Service, VERSION_LABEL,
};
use crate::templates::swarm::{Task, instance};
use crate::view::{self, MountKind, Volume};
use crate::{config, files, project, templates};
use mount_label::{MOUNTS_LABEL, MountLabel};

/// What differs between the containers of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Site<'a> {
    pub(crate) node: &'a Node,
    pub(crate) slot: Option<u32>,
    /// The host's base directory for relative mounts.
    pub(crate) base: &'a str,
    /// The host's directory with the copies of the service's files.
    pub(crate) files: &'a str,
    /// The replaced container's volumes, by target. [`Service::takes_over`] selects among them.
    pub(crate) inherit: &'a BTreeMap<String, String>,
    /// The IDs of the containers whose namespaces or volumes are shared, by service.
    pub(crate) owners: &'a BTreeMap<String, String>,
    /// The ID of the run of `up`; `None` in a rollout.
    pub(crate) run_id: Option<&'a str>,
    /// The value of [`REPLICA_LABEL`].
    pub(crate) tag: &'a str,
    /// Whether the container is a standby, which only its agent may start.
    pub(crate) is_standby: bool,
    pub(crate) reservation: Option<&'a Reservation>,
}

/// The addresses that a host has reserved for a replica.
#[derive(Debug)]
pub(crate) struct Reservation {
    /// The value of [`ADDRESS_HOLDER`].
    pub(crate) holder: String,
    /// The addresses by network name.
    pub(crate) networks: BTreeMap<String, Vec<IpAddr>>,
}

/// Returns a Compose file with only this service. It contains the service's environment, so it must
/// not be stored or printed.
pub(crate) fn compose_file(service: &Service, site: &Site<'_>) -> String {
    let task = Task { node: site.node, slot: site.slot, id: site.tag };
    let service = &*instance(service, task);
    let mut body = if service.is_swarm() {
        let mut body = service.body.clone();
        body["labels"][TASK_NAME] = json!(task.name(service));
        body
    } else {
        templates::expand(service, site.node)
    };
    body["pull_policy"] = json!("never");
    add_labels(&mut body["labels"], service, site);
    if site.is_standby {
        body["restart"] = json!("no");
    }
    if let Some(reservation) = site.reservation {
        add_addresses(&mut body, service, reservation);
    }
    name_owners(&mut body, site.owners);
    body["volumes"] = Value::Array(mounts(service, site));
    for name in &service.unset_variables {
        body["environment"][name] = Value::Null;
    }
    if service.seccomp_profile.is_some() {
        use_copied_profile(&mut body, site.files);
    }
    config::repair(&mut body);

    let mut volumes = service.volumes.as_object().cloned().unwrap_or_default();
    // Newer versions of Compose offer to delete a volume that differs from its definition.
    let existing = site.node.inventory.as_ref().map(|inventory| &inventory.volumes);
    for volume in volumes.values_mut() {
        let Volume { name, .. } = view::read(volume);
        if name.zip(existing).is_some_and(|(name, all)| all.contains(name)) {
            *volume = json!({"name": name, "external": true});
        }
    }
    for (_, name) in inherited(service, site) {
        volumes.insert(inherited_key(name), json!({"name": name, "external": true}));
    }
    let networks = service.networks.as_object().cloned().unwrap_or_default();
    let key = service.key.as_str();
    config::write(json!({"services": {key: body}, "networks": networks, "volumes": volumes}))
}

/// Adds the labels that the service's version does not cover.
fn add_labels(labels: &mut Value, service: &Service, site: &Site<'_>) {
    labels[VERSION_LABEL] = json!(service.version);
    labels[REPLICA_LABEL] = json!(site.tag);
    labels[MODE_LABEL] = json!(service.mode());
    if let Some(slot) = site.slot {
        labels[SLOT_LABEL] = json!(slot.to_string());
    }
    if let Some(run_id) = site.run_id {
        labels[RUN_LABEL] = json!(run_id);
        labels[STARTED_BY_UP] = json!("true");
    }
    if site.is_standby {
        labels[STANDBY] = json!("true");
    }
    if let Some(drain) = service.deploy.drain {
        labels[DRAIN_MS] = json!(drain.as_millis().to_string());
    }
    if !service.has_data() {
        labels[STATELESS] = json!("true");
    }
    for (key, attachment) in service.settings().networks {
        let view::Network { name, .. } = view::read(&service.networks[key]);
        let address = attachment.and_then(|attachment| attachment.mac_address);
        if let Some((network, address)) = name.zip(address) {
            labels[mac_address_label(network)] = json!(address);
        }
    }
    let mut mounts = MountLabel::for_service(service, site.files);
    mounts.superseded.clone_from(site.inherit);
    mounts.superseded.retain(|target, _| service.starts_fresh(target));
    mounts.renewed.clone_from(site.inherit);
    mounts.renewed.retain(|_, volume| service.renewed_volumes.contains(volume));
    if !mounts.digests.is_empty() {
        labels[MOUNTS_LABEL] = json!(json!(mounts).to_string());
    }
}

/// Makes the reserved addresses static. The labels tell them from those that the files state.
fn add_addresses(body: &mut Value, service: &Service, reservation: &Reservation) {
    let mut all = Vec::new();
    for key in service.settings().networks.into_keys() {
        let view::Network { name, .. } = view::read(&service.networks[key]);
        for address in name.and_then(|name| reservation.networks.get(name)).into_iter().flatten() {
            let family = if address.is_ipv4() { "ipv4_address" } else { "ipv6_address" };
            body["networks"][key][family] = json!(address);
            all.push(address.to_string());
        }
    }
    body["labels"][ADDRESS_HOLDER] = json!(reservation.holder);
    body["labels"][ADDRESSES] = json!(all.join(","));
}

fn mounts(service: &Service, site: &Site<'_>) -> Vec<Value> {
    let mut mounts = service.body["volumes"].as_array().cloned().unwrap_or_default();
    for mount in &mut mounts {
        let view::Mount { kind, source, .. } = view::read(mount);
        if kind == MountKind::Bind && !source.is_empty() && !source.starts_with('/') {
            mount["source"] = json!(files::join(site.base, source));
            mount["bind"]["create_host_path"] = json!(true);
        }
    }
    for (target, name) in inherited(service, site) {
        let source = inherited_key(name);
        let has_target = |mount: &Value| {
            Path::new(view::read::<view::Mount<'_>>(mount).target) == Path::new(target)
        };
        match mounts.iter_mut().find(|mount| has_target(mount)) {
            Some(mount) => mount["source"] = json!(source),
            None => mounts.push(json!({"type": "volume", "source": source, "target": target})),
        }
    }
    mounts.extend(service.files.iter().enumerate().map(|(index, file)| {
        let source = format!("{}/{index}", site.files);
        // Docker would otherwise start the container with a directory in place of a missing copy.
        let bind = json!({"create_host_path": false});
        let target = &file.target;
        json!({"type": "bind", "source": source, "target": target, "read_only": true, "bind": bind})
    }));
    if let Some(socket) = &service.socket {
        mounts.extend(socket.entries(&site.node.name, site.files));
    }
    mounts
}

/// Makes Compose read the seccomp profile from the host's copies of the service's files.
fn use_copied_profile(body: &mut Value, directory: &str) {
    for option in body["security_opt"].as_array_mut().into_iter().flatten() {
        if option.as_str().and_then(project::relative_seccomp_profile).is_some() {
            *option = json!(format!("seccomp={directory}/{}", files::SECCOMP_PROFILE));
        }
    }
}

/// The volumes that the container takes over, with their targets.
fn inherited<'a>(service: &Service, site: &Site<'a>) -> Vec<(&'a String, &'a String)> {
    site.inherit.iter().filter(|(target, volume)| service.takes_over(target, volume)).collect()
}

fn inherited_key(volume: &str) -> String {
    format!("inherited-{volume}")
}

/// Replaces references to services with container IDs, since Compose could choose a parked one.
fn name_owners(body: &mut Value, owners: &BTreeMap<String, String>) {
    for mode in ["network_mode", "ipc", "pid"] {
        let service = body[mode].as_str().and_then(|value| value.strip_prefix("service:"));
        if let Some(id) = service.and_then(|service| owners.get(service)) {
            body[mode] = json!(format!("container:{id}"));
        }
    }
    for entry in body.get_mut("volumes_from").and_then(Value::as_array_mut).into_iter().flatten() {
        let text = entry.as_str().unwrap_or_default();
        let (service, access) = text.split_at(text.find(':').unwrap_or(text.len()));
        if let Some(id) = owners.get(service) {
            *entry = json!(format!("container:{id}{access}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Inventory, Mount};

    fn site(node: &Node) -> Site<'_> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        let (inherit, owners, run_id) = (&NONE, &NONE, None);
        Site {
            node,
            slot: None,
            base: "",
            files: "",
            inherit,
            owners,
            run_id,
            tag: "",
            is_standby: false,
            reservation: None,
        }
    }

    fn rendered(service: &Service, site: &Site<'_>) -> Value {
        serde_json::from_str(&compose_file(service, site)).expect("the file is JSON")
    }

    fn render(body: Value, inherit: &[(&str, &str)]) -> Value {
        let service = Service {
            key: "web".into(),
            record: Some("shop_web".into()),
            body,
            ..Service::default()
        };
        let inherit = &inherit.iter().map(|&(target, name)| (target.into(), name.into())).collect();
        let owners = &BTreeMap::from([("vpn".into(), "abc".into())]);
        let node = &Node { id: "abc".into(), name: "h2".into(), ..Node::default() };
        rendered(&service, &Site { base: "/srv/$x/shop", inherit, owners, ..site(node) })
    }

    #[test]
    fn docker_never_starts_a_standby() {
        let (node, body) = (Node::default(), json!({"restart": "always"}));
        let service = Service { key: "web".into(), body, ..Service::default() };
        for (is_standby, policy, label) in [(true, "no", Some("true")), (false, "always", None)] {
            let web = &rendered(&service, &Site { is_standby, ..site(&node) })["services"]["web"];
            assert_eq!(web["restart"], policy);
            assert_eq!(web["labels"][STANDBY].as_str(), label);
        }
    }

    #[test]
    fn labels_tell_the_agent_how_it_may_stop_a_container() {
        let labels = |service: &Service| {
            let file = rendered(service, &site(&Node::default()));
            json!([STATELESS, DRAIN_MS].map(|name| &file["services"]["web"]["labels"][name]))
        };
        let mounts = vec![Mount { target: "/cache".into(), ..Mount::default() }];
        let mut web = Service { key: "web".into(), mounts, ..Service::default() };
        assert_eq!(labels(&web), json!([null, null]));
        web.deploy.disposable.insert("/cache".into());
        web.deploy.drain = Some(std::time::Duration::from_secs(2));
        assert_eq!(labels(&web), json!(["true", "2000"]));
        web.body["volumes_from"] = json!(["db"]);
        assert_eq!(labels(&web), json!([null, "2000"]));
    }

    #[test]
    fn fixed_mac_address_is_recorded_under_the_name_of_its_network() {
        let body = json!({"networks": {"lan": {"mac_address": "02:00:00:00:00:01"}, "back": null}});
        let networks = json!({"lan": {"name": "shop_lan"}, "back": {"name": "shop_back"}});
        let service = Service { key: "web".into(), body, networks, ..Service::default() };
        let file = rendered(&service, &site(&Node::default()));
        let labels = &file["services"]["web"]["labels"];
        assert_eq!(labels[mac_address_label("shop_lan")], "02:00:00:00:00:01");
        assert!(labels[mac_address_label("shop_back")].is_null());
    }

    #[test]
    fn data_stays_in_the_hosts_directory_and_the_old_volumes() {
        let body = json!({"volumes": [
            {"type": "bind", "source": "../data", "target": "/data"},
            {"type": "volume", "target": "/cache/"},
        ]});
        let file = render(body, &[("/cache", "v1"), ("/image", "v2")]);
        let mounts = file["services"]["web"]["volumes"].as_array().expect("there are mounts");
        let sources: Vec<_> = mounts.iter().filter_map(|mount| mount["source"].as_str()).collect();
        assert_eq!(sources, ["/srv/$$x/data", "inherited-v1", "inherited-v2"]);
        assert_eq!(file["volumes"]["inherited-v2"], json!({"name": "v2", "external": true}));
    }

    #[test]
    fn compose_cannot_recreate_an_existing_volume() {
        let volume = |name| json!({"name": name, "driver_opts": {"device": "/new"}});
        let volumes = json!({"old": volume("shop_old"), "new": volume("shop_new")});
        let service = Service { key: "web".into(), volumes, ..Service::default() };
        let inventory = Inventory { volumes: ["shop_old".into()].into(), ..Inventory::default() };
        let node = Node { inventory: Some(inventory), ..Node::default() };
        let file = rendered(&service, &site(&node));
        let external = json!({"name": "shop_old", "external": true});
        assert_eq!(file["volumes"], json!({"old": external, "new": volume("shop_new")}));
    }

    #[test]
    fn seccomp_profile_of_the_project_is_read_from_the_copies() {
        let options = ["seccomp:profile.json", "seccomp=unconfined", "seccomp=/etc/profile.json"];
        let mut body = json!({"security_opt": options});
        use_copied_profile(&mut body, "/copies");
        let expected = ["seccomp=/copies/seccomp.json", options[1], options[2]];
        assert_eq!(body["security_opt"], json!(expected));
    }

    #[test]
    fn templates_name_the_node_and_the_service() {
        let environment = json!({"A": "{{.Service.Name}} {{.Other}} {{.Node.ID}} {{"});
        let body = json!({"hostname": "on-{{ .Node.Hostname }}", "environment": environment});
        let web = &render(body, &[])["services"]["web"];
        assert_eq!(web["hostname"], "on-h2");
        assert_eq!(web["environment"]["A"], "shop_web {{.Other}} abc {{");
    }

    #[test]
    fn shared_services_become_containers() {
        let body = json!({"pid": "service:vpn", "volumes_from": ["vpn:ro", "container:other"]});
        let file = render(body, &[]);
        let web = &file["services"]["web"];
        assert_eq!(web["pid"], "container:abc");
        assert_eq!(web["volumes_from"], json!(["container:abc:ro", "container:other"]));
    }
}
