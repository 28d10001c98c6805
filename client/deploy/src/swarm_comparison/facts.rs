//! Flattens a resolved stack into facts that do not depend on how a tool prints it.
//!
//! `docker stack config` stops before Docker's conversion to services. That step is modelled here:
//! names, defaults, and the keys that it never reads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use compose::clean_path;
use serde_json::{Value, json};

use crate::project::values::{items, members, scalar};

/// Values by path, such as `.web.environment.MODE`.
pub(super) type Facts = BTreeMap<String, String>;

pub(super) const SECRETS_DIR: &str = "/secrets";

/// The keys of a service that Docker's conversion reads.
const APPLIED: &str = "cap_add cap_drop command configs deploy dns dns_search entrypoint environment \
    extra_hosts healthcheck hostname image init isolation labels logging networks ports read_only \
    secrets stdin_open stop_grace_period stop_signal sysctls tty ulimits user volumes working_dir";

/// Returns the facts of the output of `docker stack config`, and the keys that Swarm ignores.
pub(super) fn from_swarm(mut config: Value, stack: &str) -> (Facts, BTreeSet<String>) {
    default(&mut config["networks"]["default"], json!({}));
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (key, definition) in members_mut(&mut config[section]) {
            default(&mut definition["name"], json!(format!("{stack}_{key}")));
            let name = scalar(&definition["name"]);
            match (section, definition["external"] == true) {
                ("networks", true) => *definition = json!({"name": name, "external": true}),
                ("networks", false) => default(&mut definition["driver"], json!("overlay")),
                ("volumes", false) => {
                    definition["labels"]["com.docker.stack.namespace"] = json!(stack)
                }
                ("secrets" | "configs", true) => {
                    definition["file"] = json!(format!("{SECRETS_DIR}/{name}"))
                }
                _ => {}
            }
            if section == "networks" && definition["driver_opts"]["encrypted"].is_string() {
                definition["driver_opts"]["encrypted"] = json!("true");
            }
        }
    }
    let networks = config["networks"].clone();
    let mut ignored = BTreeSet::new();
    for (_, service) in members_mut(&mut config["services"]) {
        convert(service, &networks, &mut ignored);
    }
    (from_compose(config), ignored)
}

fn convert(service: &mut Value, networks: &Value, ignored: &mut BTreeSet<String>) {
    service["env_file"].take();
    let restart = scalar(&service["restart"]);
    if !matches!(&*restart, "" | "no") && service["deploy"]["restart_policy"].is_null() {
        let condition = if restart.starts_with("on-failure") { "on-failure" } else { "any" };
        service["deploy"]["restart_policy"] =
            json!({"condition": condition, "max_attempts": restart.split(':').nth(1)});
        service["restart"].take();
    }
    for (key, value) in members_mut(service).filter(|(key, _)| !key.starts_with("x-")) {
        if !APPLIED.split(' ').any(|applied| applied == key) && !value.take().is_null() {
            ignored.insert(key.clone());
        }
    }
    default(&mut service["networks"], json!({"default": null}));
    for (key, value) in
        members_mut(&mut service["networks"]).flat_map(|(_, attachment)| members_mut(attachment))
    {
        if key.ends_with("_address") && !value.take().is_null() {
            ignored.insert(key.clone());
        }
    }
    let names = Vec::from_iter(
        members(&service["networks"]).map(|(key, _)| scalar(&networks[key]["name"])),
    );
    if names == ["host"] || names == ["bridge"] {
        service["network_mode"] = json!(names[0]);
        service["networks"].take();
    }
    for (section, parent) in [("secrets", "/run/secrets"), ("configs", "/")] {
        for grant in items_mut(&mut service[section]) {
            let target = scalar(grant.get("target").unwrap_or(&grant["source"]));
            grant["target"] = json!(Path::new(parent).join(target));
            default(&mut grant["uid"], json!(0));
            default(&mut grant["gid"], json!(0));
        }
    }
}

/// Returns the facts of each service, with the definitions that it refers to.
pub(super) fn from_compose(mut config: Value) -> Facts {
    let mut facts = Facts::new();
    for (key, service) in members_mut(&mut config["services"].take()) {
        for (key, attachment) in members_mut(&mut service["networks"]) {
            attachment["definition"] = config["networks"][key].clone();
        }
        for section in ["volumes", "secrets", "configs"] {
            for mount in items_mut(&mut service[section]) {
                let definition = &config[section][scalar(&mount["source"])];
                mount["definition"] = definition.get("file").unwrap_or(definition).clone();
                for key in ["source", "target"] {
                    mount[key] = json!(clean_path(Path::new(&scalar(&mount[key]))));
                }
                // Newer versions of Compose print a mode as an octal string.
                if let Some(mode) = mount["mode"].as_u64() {
                    mount["mode"] = json!(format!("0{mode:o}"));
                }
            }
            index(&mut service[section], |mount| scalar(&mount["target"]));
        }
        for port in items_mut(&mut service["ports"]) {
            default(&mut port["mode"], json!("ingress"));
            default(&mut port["protocol"], json!("tcp"));
        }
        index(&mut service["ports"], |port| {
            ["published", "target", "protocol"].map(|key| scalar(&port[key])).join(":")
        });
        for key in ["cap_add", "cap_drop", "extra_hosts"] {
            let spelling = |item| scalar(item).to_uppercase().replace("CAP_", "").replace('=', ":");
            service[key] = json!(BTreeSet::from_iter(items(&service[key]).map(spelling)));
        }
        for (_, limit) in members_mut(&mut service["ulimits"]) {
            let bound = |key| limit.as_i64().or(limit[key].as_i64()).unwrap_or(0);
            *limit = json!([bound("soft"), bound("hard")]);
        }
        flatten(service, &format!(".{key}"), &mut facts);
    }
    facts
}

fn flatten(value: &Value, path: &str, facts: &mut Facts) {
    match value {
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                flatten(item, &format!("{path}.{index}"), facts);
            }
        }
        Value::Object(members) => {
            let is_free_form = path.ends_with(".environment") || path.ends_with(".labels");
            for (key, member) in members {
                let path = format!("{path}.{key}");
                if is_free_form {
                    facts.insert(path, member.to_string());
                } else if !key.starts_with("x-") {
                    flatten(member, &path, facts);
                }
            }
        }
        Value::Null | Value::Bool(false) => {}
        Value::Bool(true) => _ = facts.insert(path.to_owned(), value.to_string()),
        _ => {
            let text = scalar(value);
            let cpus = text.parse::<f64>().ok().filter(|_| path.ends_with(".cpus"));
            facts.insert(path.to_owned(), cpus.map_or(text, |cpus| cpus.to_string()));
        }
    }
}

/// Turns a list whose order means nothing into a mapping.
fn index(list: &mut Value, key: fn(&Value) -> String) {
    *list = items(list).map(|item| (key(item), item.clone())).collect();
}

fn default(value: &mut Value, default: Value) {
    if value.is_null() {
        *value = default;
    }
}

fn members_mut(value: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    value.as_object_mut().into_iter().flatten()
}

fn items_mut(value: &mut Value) -> impl Iterator<Item = &mut Value> {
    value.as_array_mut().into_iter().flatten()
}
