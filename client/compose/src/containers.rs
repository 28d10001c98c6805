//! Works out which containers start together, and which keep data on their host. This needs the
//! whole file, including services that overlayd does not manage.

use std::collections::{BTreeMap, BTreeSet};

use api::types::Dialect;

use super::address_space::{self, section};
use super::deploy::{self, Deploy};
use super::diagnostic::{Diagnostic, Findings};
use super::document::Document;
use super::env_file::Environment;
use super::lifecycle::{self, Lifecycle};
use super::model::Stack;
use super::mounts::{self, Source, Storage, items, word};
use super::node::{Map, Node};
use super::profiles::is_active;
use super::proxies::{self, Proxies};
use super::replicas;

/// What `docker compose up` needs besides the services of a [`Stack`]. All names are Compose keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Startup {
    /// Active services that are left to the container engine, such as those with a `network_mode`.
    pub engine_only: BTreeSet<String>,
    /// For each service, the services whose namespaces or volumes it shares. They must run on its
    /// host.
    pub same_host: BTreeMap<String, BTreeSet<String>>,
    /// All services of the files, including those of inactive profiles.
    pub defined: BTreeSet<String>,
    /// When the containers run.
    pub lifecycle: Lifecycle,
    /// The services that read the labels of containers, and those that have such labels.
    pub proxies: Proxies,
    /// Networks that Compose would not create. They may be skipped if the cluster refuses them.
    pub unused_networks: BTreeSet<String>,
    /// The placement and update settings of the active services that have `image` or `build`.
    pub deploy: BTreeMap<String, Deploy>,
    /// The sources of variables, for the active services that have env files.
    pub environments: BTreeMap<String, Environment>,
    /// The errors that concern only `overlayd up` and `rollout`.
    pub deploy_errors: Vec<Diagnostic>,
    /// The external secrets and configs that the secrets directory lacks. Each has such an error.
    pub missing_externals: Vec<super::MissingExternal>,
    /// The restrictions that the files state on external networks. A saved release has none.
    pub requirements: Vec<super::Requirement>,
    /// For each service, the keys of the labels that its record omits because they hold credentials.
    pub credential_labels: BTreeMap<String, BTreeSet<String>>,
    /// For each service, the keys of the credentials that stay in its record, because a proxy may
    /// need them. Only a saved release has any.
    pub recorded_credentials: BTreeMap<String, BTreeSet<String>>,
    /// The services whose records leave the health check to Docker, because its command has a secret.
    pub withheld_checks: BTreeSet<String>,
    /// The keys of the labels that the networks' records omit. Only a saved release has any.
    pub network_credential_labels: BTreeSet<String>,
    /// For each service that has only internal networks, the ports that are not published.
    pub closed_ports: BTreeMap<String, Vec<api::types::PortRequest>>,
    /// The services on a network that is left to the container engine, and through which it
    /// publishes ports.
    pub engine_published: BTreeSet<String>,
    /// The rules by which the files were read.
    pub dialect: Dialect,
    /// The merged and interpolated files.
    pub document: Document,
}

/// Completes `stack`, which was read from `root` with these active profiles.
pub(super) fn complete(
    stack: &mut Stack,
    root: &Map,
    profiles: &[String],
    findings: &mut Findings,
) {
    let services = section(root, "services");
    let all = services.iter().filter_map(|(key, entry)| Some((*key, entry.node.map()?)));
    let active: BTreeMap<_, _> = all.filter(|(_, map)| is_active(map, profiles)).collect();
    stack.startup.defined = services.keys().map(|key| (*key).to_owned()).collect();
    stack.startup.lifecycle = lifecycle::read(&active);
    stack.startup.proxies = proxies::read(&active, stack);
    (stack.startup.deploy, stack.startup.deploy_errors) = deploy::read(
        &active,
        &section(root, "secrets"),
        &section(root, "configs"),
        stack.startup.dialect,
        findings,
    );
    for (key, service) in &active {
        if !stack.services.contains_key(*key) {
            stack.startup.engine_only.insert((*key).to_owned());
        }
        let shared = ["network_mode", "ipc", "pid"].into_iter().filter_map(|at| owner(service, at));
        let shared = shared.chain(volumes_from(service).map(|(other, _)| other));
        let shared = shared.filter(|other| other != key && active.contains_key(other));
        for other in shared {
            stack.startup.same_host.entry((*key).to_owned()).or_default().insert(other.to_owned());
        }
    }
    let volumes = section(root, "volumes");
    let storage = |name: &str| mounts::storage(volumes.get(name).map(|volume| &volume.node));
    let undeployed = Deploy::default();
    let deploy = |key: &str| stack.startup.deploy.get(key).unwrap_or(&undeployed);
    let with_host_data = with_host_data(&active, deploy, storage);
    for (key, service) in &mut stack.services {
        let Some(map) = services.get(key.as_str()).and_then(|entry| entry.node.map()) else {
            continue;
        };
        service.one_replica = replicas::is_one(map, deploy(key), storage);
        let is_settled =
            service.one_replica || replicas::stated(map).is_some() || service.nodes.len() == 1;
        service.host_data = !is_settled && with_host_data.contains(key.as_str());
    }
    address_space::plan(stack, &services, &section(root, "networks"), findings);
}

/// The service in a value such as `network_mode: service:vpn`.
fn owner<'a>(service: &'a Map, namespace: &str) -> Option<&'a str> {
    word(service, namespace)?.strip_prefix("service:")
}

/// The services under `volumes_from`, and whether their volumes are writable.
fn volumes_from(service: &Map) -> impl Iterator<Item = (&str, bool)> {
    let entries = items(service, "volumes_from").iter().filter_map(Node::scalar);
    entries.filter(|entry| !entry.starts_with("container:")).map(|entry| {
        let (other, mode) = entry.split_once(':').unwrap_or((entry, "rw"));
        (other, mode != "ro")
    })
}

/// The services that write to their host's disk: directly, through `volumes_from`, or in a sidecar
/// that serves on their address.
fn with_host_data<'a, 'd>(
    services: &BTreeMap<&'a str, &'a Map>,
    deploy: impl Fn(&str) -> &'d Deploy,
    storage: impl Fn(&str) -> Storage,
) -> BTreeSet<&'a str> {
    let is_on_host = |source| match source {
        Source::HostPath => true,
        Source::Volume(name) => storage(name) != Storage::Other,
    };
    let mut borrowers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut pending = Vec::new();
    for (&key, &service) in services {
        for (other, _) in volumes_from(service).filter(|(_, writes)| *writes) {
            borrowers.entry(other).or_default().push(key);
        }
        if mounts::written(service, |target| deploy(key).is_portable(target)).any(is_on_host) {
            pending.push(key);
        }
    }
    let mut found = BTreeSet::new();
    while let Some(key) = pending.pop() {
        found.insert(key);
        pending.extend(borrowers.remove(key).unwrap_or_default());
    }
    let owners: Vec<_> =
        found.iter().filter_map(|key| owner(services[key], "network_mode")).collect();
    found.extend(owners);
    found
}
