//! Builds the [`Project`] from the parsed stack and the output of `docker compose config`, and
//! computes the versions of its services. The module does no I/O.

mod availability;
mod network;
mod notices;
mod restart;
mod storage;
mod swarm;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unsupported;
pub(crate) mod values;
#[cfg(test)]
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::compose::{HOSTNAME, RESTART_UNHEALTHY};
use api::error::Failure;
use api::types::{HealthCheck, HealthGate, Probe, Protocol, ServiceRequest};
use compose::Stack;
use serde_json::{Value, json};

use crate::advice::Advice;
use crate::config::restore_zero_limits;
use crate::model::socket::STATED_LABEL;
use crate::model::{CONTRACT_LABEL, Image, Project, Service, digest};
use crate::view::{self, Config, Settings};
pub(crate) use availability::{apply_default_failover, check, needs_networks};
use storage::Storage;
pub(crate) use storage::{
    clean, may_hold_data, relative, relative_seccomp_profile, targets as mount_targets,
};
use values::{members, remove_members};

/// The keys of a service that Compose has already resolved, or that overlayd implements itself.
const DROPPED: [&str; 13] = [
    "build",
    "configs",
    "container_name",
    "depends_on",
    "deploy",
    "develop",
    "env_file",
    "label_file",
    "links",
    "profiles",
    "pull_policy",
    "scale",
    "secrets",
];

/// Builds the project. `config` is unescaped, and `hashes` has Compose's hash of each service.
/// `variables` supplies the secrets and configs that have `environment`.
pub(crate) fn build(
    stack: &Stack,
    config: &Value,
    hashes: &BTreeMap<String, String>,
    directory: &Path,
    variables: &BTreeMap<String, String>,
) -> Result<Project, Failure> {
    let resolved: Config<'_> = view::read(config);
    let storage = Storage::new(config, &resolved, &stack.startup.document, directory, variables);
    let mut services = BTreeMap::new();
    for key in stack.startup.deploy.keys() {
        let json = &config["services"][key];
        let Some(stated) = resolved.services.get(key.as_str()).filter(|_| json.is_object()) else {
            let check = Advice::for_dialect(stack.startup.dialect).check_files;
            return Err(Failure::new(format!("Docker Compose does not list service {key}"))
                .hint(format!("check the files with `{check}`")));
        };
        let mut service = outline(stack, key, stated, json);
        network::complete(&mut service, stack, stated, config);
        storage.complete(&mut service, stated)?;
        let policy = restart::policy(&service, stated);
        if service.deploy.restart_unhealthy {
            service.body["labels"][RESTART_UNHEALTHY] = json!("true");
        } else if service.files.is_empty() && policy == restart::of_compose(stated) {
            service.compose_hash = hashes.get(key).cloned();
        }
        if let Some(socket) = &service.deploy.docker_socket {
            service.body["labels"][STATED_LABEL] = json!(socket.as_str());
            service.compose_hash = None;
        }
        service.body["restart"] = json!(policy);
        let unset = stated.environment.iter().filter(|(_, value)| value.is_none());
        let unset = unset.map(|(name, _)| (*name).to_owned());
        service.unset_variables = unset.filter(|name| can_be_unset(name)).collect();
        remove_members(&mut service.body, &|_, value| value.is_null());
        if service.is_swarm() {
            let name = stack.startup.document.stack_name(key).unwrap_or(&stack.project);
            swarm::complete(&mut service, name, stated)?;
        }
        services.insert(key.clone(), service);
    }
    let mut project = Project {
        name: stack.project.clone(),
        dialect: stack.startup.dialect,
        notices: notices::list(&services, &resolved),
        services,
        discovered: BTreeMap::new(),
        defined: stack.startup.defined.clone(),
    };
    availability::apply_default_restarts(&mut project);
    Ok(project)
}

/// Whether Compose can run without a variable. It would otherwise give the container the value that
/// the variable has on each host.
fn can_be_unset(name: &str) -> bool {
    let is_needed = ["HOME", "PATH", "SSH_AUTH_SOCK", "XDG_RUNTIME_DIR"].contains(&name)
        || ["DOCKER_", "COMPOSE_"].iter().any(|prefix| name.starts_with(prefix));
    !is_needed && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Adds the volumes that the image declares, and sets the version.
pub(crate) fn seal(service: &mut Service, image: &Image, files_digest: &str) {
    storage::add_image_volumes(service, image);
    let mut body = service.body.clone();
    // These members differ between versions of Compose.
    remove_members(&mut body, &|key, value| {
        key == "create_host_path" || value.as_object().is_some_and(|map| map.is_empty())
    });
    let names = |section: &Value| -> Value {
        members(section).map(|(key, entry)| (key.clone(), entry["name"].clone())).collect()
    };
    let mut settings =
        json!([body, names(&service.networks), names(&service.volumes), service.container_name]);
    settings.sort_all_objects();
    let settings = settings.to_string();
    service.version =
        digest(&[settings.as_str(), image.identity.as_str(), files_digest].map(str::as_bytes));
    service.image_identity.clone_from(&image.identity);
    service.image_digest.clone_from(&image.digest);
}

/// A digest of what a definition expects of its containers: ports, probe and networks. Containers
/// with different contracts cannot serve under one definition.
pub(crate) fn contract(request: &ServiceRequest) -> String {
    // The agent drops SCTP ports from the definition.
    let ports = request.ports.iter().filter(|port| port.protocol != Protocol::Sctp);
    let targets: BTreeSet<_> =
        ports.flat_map(network::targets).chain(compose::closed_targets(request)).collect();
    let probe = match &request.health {
        HealthGate::Check(HealthCheck { probe: Probe::Tcp { port }, .. }) => json!([port]),
        HealthGate::Check(HealthCheck { probe: Probe::Http { port, path, .. }, .. }) => {
            json!([port, path])
        }
        _ => Value::Null,
    };
    let labels = request.labels.iter().filter(|(key, _)| *key != HOSTNAME);
    let upstreams = labels.filter(|(key, value)| {
        key.ends_with(".port") || key.ends_with(".scheme") || value.contains("upstreams")
    });
    let upstreams: BTreeSet<_> = upstreams.map(|(_, value)| value).collect();
    let networks = Vec::from_iter(request.networks.keys());
    let terms = json!([targets, probe, networks, upstreams]).to_string();
    digest(&[terms.as_bytes()])[..16].to_owned()
}

/// A service without its networks, storage and restart policy. `stated` is a view of `json`.
fn outline(stack: &Stack, key: &str, stated: &Settings<'_>, json: &Value) -> Service {
    let startup = &stack.startup;
    let request = stack.services.get(key);
    let text = |value: Option<&str>| value.filter(|text| !text.is_empty()).map(str::to_owned);
    let image = text(stated.image).unwrap_or_else(|| format!("{}-{key}", stack.project));
    let mut body: Value = members(json)
        .filter(|(key, _)| !DROPPED.contains(&key.as_str()) && !key.starts_with("x-"))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    body["image"] = json!(image);
    // The version ignores empty objects, and must cover a limit of 0.
    restore_zero_limits(&mut body);
    if members(&json["deploy"]["resources"]).next().is_some() {
        body["deploy"]["resources"] = json["deploy"]["resources"].clone();
    }
    if let Some(request) = request {
        body["labels"][CONTRACT_LABEL] = json!(contract(request));
    }
    let mut depends_on = startup.lifecycle.depends_on.get(key).cloned().unwrap_or_default();
    let mut shares = startup.same_host.get(key).cloned().unwrap_or_default();
    // Compose adds the dependencies that `links` implies.
    for other in stated.depends_on.keys().copied().chain(shares.iter().map(String::as_str)) {
        depends_on.entry(other.to_owned()).or_insert("service_started");
    }
    depends_on.retain(|other, _| startup.deploy.contains_key(other));
    shares.retain(|other| startup.deploy.contains_key(other));
    Service {
        project: stack.project.clone(),
        key: key.to_owned(),
        record: request.map(|request| format!("{}_{}", stack.project, request.name)),
        deploy: startup.deploy[key].clone(),
        kind: restart::kind(stack, key, stated),
        dialect: startup.dialect,
        depends_on,
        shares,
        body,
        container_name: text(stated.container_name),
        image,
        has_restart_window: restart::has_window(stated),
        has_build: stated.build.is_some(),
        pull_policy: text(stated.pull_policy),
        platform: text(stated.platform),
        ..Service::default()
    }
}
