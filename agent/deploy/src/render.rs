//! Renders the Compose file from which one container is created.

pub(crate) mod mount_label;

use std::collections::BTreeMap;
use std::path::Path;

use api::compose::STARTED_BY_UP;
use serde_json::{Value, json};

use crate::model::{Node, RUN_LABEL, Service, VERSION_LABEL};
use crate::{config, files, project, templates};
use mount_label::{MOUNTS_LABEL, MountLabel};

/// What differs between the containers of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Site<'a> {
    pub(crate) node: &'a Node,
    /// The host's base directory for relative mounts.
    pub(crate) base: &'a str,
    /// The host's directory with the copies of the service's files.
    pub(crate) files: &'a str,
    /// The volumes to take over from the replaced container, by target.
    pub(crate) inherit: &'a BTreeMap<String, String>,
    /// The IDs of the containers whose namespaces or volumes are shared, by service.
    pub(crate) owners: &'a BTreeMap<String, String>,
    /// The ID of the run of `up`; `None` in a rollout.
    pub(crate) run_id: Option<&'a str>,
}

/// Returns a Compose file with only this service. It contains the service's environment, so it must
/// not be stored or printed.
pub(crate) fn compose_file(service: &Service, site: &Site<'_>) -> String {
    let mut body = templates::expand(service, site.node);
    body["pull_policy"] = json!("never");
    body["labels"][VERSION_LABEL] = json!(service.version);
    if let Some(run_id) = site.run_id {
        body["labels"][RUN_LABEL] = json!(run_id);
        body["labels"][STARTED_BY_UP] = json!("true");
    }
    name_owners(&mut body, site.owners);
    body["volumes"] = Value::Array(mounts(service, site));
    let label = MountLabel::for_service(service, site.files);
    if !label.digests.is_empty() {
        body["labels"][MOUNTS_LABEL] = json!(json!(label).to_string());
    }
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
        if volume["name"].as_str().zip(existing).is_some_and(|(name, all)| all.contains(name)) {
            *volume = json!({"name": volume["name"], "external": true});
        }
    }
    for name in site.inherit.values() {
        volumes.insert(inherited_key(name), json!({"name": name, "external": true}));
    }
    let networks = service.networks.as_object().cloned().unwrap_or_default();
    let key = service.key.as_str();
    config::write(json!({"services": {key: body}, "networks": networks, "volumes": volumes}))
}

fn mounts(service: &Service, site: &Site<'_>) -> Vec<Value> {
    let mut mounts = service.body["volumes"].as_array().cloned().unwrap_or_default();
    for mount in mounts.iter_mut().filter(|mount| mount["type"] == "bind") {
        if let Some(path) = mount["source"].as_str().filter(|path| !path.starts_with('/')) {
            mount["source"] = json!(files::join(site.base, path));
            mount["bind"]["create_host_path"] = json!(true);
        }
    }
    for (target, name) in site.inherit {
        let source = inherited_key(name);
        let path = Some(Path::new(target));
        match mounts.iter_mut().find(|mount| mount["target"].as_str().map(Path::new) == path) {
            Some(mount) => mount["source"] = json!(source),
            None => mounts.push(json!({"type": "volume", "source": source, "target": target})),
        }
    }
    mounts.extend(service.files.iter().enumerate().map(|(index, file)| {
        let source = format!("{}/{index}", site.files);
        let mut mount =
            json!({"type": "bind", "source": source, "target": file.target, "read_only": true});
        // Replicas share the copy, hence `z`. Docker takes a label only in the syntax with colons,
        // which Compose uses only with `create_host_path`.
        if !source.contains(':') && !file.target.contains(':') {
            mount["bind"] = json!({"selinux": "z", "create_host_path": true});
        }
        mount
    }));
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
    use crate::model::Inventory;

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
        let site = Site { node, base: "/srv/$x/shop", files: "", inherit, owners, run_id: None };
        serde_json::from_str(&compose_file(&service, &site)).expect("the file is JSON")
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
        let (node, none) = (&Node { inventory: Some(inventory), ..Node::default() }, &[].into());
        let site = Site { node, base: "", files: "", inherit: none, owners: none, run_id: None };
        let file: Value = serde_json::from_str(&compose_file(&service, &site)).expect("JSON");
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
