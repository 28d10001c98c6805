//! Gathers what [`crate::sockets`] needs from the hosts, and carries its choices out.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::types::{Network, NetworkUpdate};
use compose::Stack;
use gossip::{Level, proxy_labels};

use super::cluster::Cluster;
use super::fleet::Fleet;
use crate::concurrent::join_all;
use crate::files::Bundle;
use crate::host::operation::HostOperation;
use crate::model::{Project, Service, World};
use crate::output::all;
use crate::plan::eligibility;
use crate::sockets::caddy::{self, KnownNetwork};
use crate::sockets::programs::{self, config_paths, host_path};
use crate::sockets::usage::Usage;
use crate::sockets::{Choice, SocketContext, mount};

/// Replaces Docker's socket in the services of one stack.
pub(super) struct Sockets<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) fleet: &'a Fleet,
    pub(super) world: &'a World,
    pub(super) stack: &'a Stack,
    pub(super) is_replay: bool,
}

impl Sockets<'_> {
    /// Decides for the sealed services in `bundles`.
    pub(super) async fn decide_all(
        &self,
        project: &mut Project,
        bundles: &mut BTreeMap<String, Bundle>,
    ) -> Result<(), Failure> {
        for (key, service) in &mut project.services {
            let Some(bundle) = bundles.get_mut(key) else { continue };
            if let Some(notice) = self.decide(service, bundle).await? {
                project.notices.push(format!("{key}: {notice}"));
            }
            if let Some(mount) = service.socket.as_ref().filter(|mount| !mount.is_swarm()) {
                // The service may be a socket proxy for the stack's other readers.
                let readers = self.stack.startup.proxies.readers.values();
                let mut labels: BTreeSet<_> = readers.flat_map(|own| own.labels.clone()).collect();
                if let Some(config) = self.read_config(service, bundle).await? {
                    labels.extend(compose::constraint_labels(&config));
                }
                self.check_network(key, &mount.socket, &labels)?;
                project.discovered.entry(mount.socket.clone()).or_default().extend(labels);
            }
        }
        Ok(())
    }

    /// Decides for one sealed service, and returns its notice.
    pub(super) async fn decide(
        &self,
        service: &mut Service,
        bundle: &mut Bundle,
    ) -> Result<Option<String>, Failure> {
        let Self { stack, world, .. } = self;
        if !service.is_swarm() && service.deploy.docker_socket.is_none() {
            return Ok(None);
        }
        let config = self.read_config(service, bundle).await?;
        let usage = programs::usage(service, config.as_deref(), stack);
        let networks =
            if usage == Usage::Caddy { self.known_networks().await? } else { BTreeMap::new() };
        let has_old_hosts = usage == Usage::Caddy
            && self.cluster.retry(|| self.cluster.agent.level()).await? < Some(Level::PATHS.0);
        let situation = SocketContext {
            service,
            usage,
            networks,
            has_old_hosts,
            unserved_label: caddy::unserved_label(stack, service),
            containers: world.all_containers().filter(|old| old.service == service.key).collect(),
            proxy: programs::socket_proxy(service, config.as_deref(), stack),
            is_replay: self.is_replay,
            project_states_key: stack
                .startup
                .deploy
                .values()
                .any(|own| own.docker_socket.is_some()),
        };
        let Choice { socket, notice } = situation
            .choose()
            .map_err(|failure| failure.within(format!("service {}", service.key)))?;
        if let Some(socket) = socket {
            mount::replace(service, socket, self.discovery_directories().await)?;
        }
        if let Some(mount) = &service.socket {
            bundle.add_socket_link(&mount.link.name);
        }
        Ok(notice)
    }

    /// The cluster's networks, with what the stack adds to them.
    async fn known_networks(&self) -> Result<BTreeMap<String, KnownNetwork>, Failure> {
        let mut known = BTreeMap::new();
        for live in self.cluster.retry(|| self.cluster.agent.networks()).await? {
            let Network { name, subnets, discovery_labels, .. } = live;
            known.insert(name, KnownNetwork { subnets, discovery_labels });
        }
        for request in self.stack.networks.values().map(|network| &network.request) {
            let network = known.entry(request.name.clone()).or_default();
            network.subnets.extend(&request.subnets);
            network.discovery_labels.extend(request.discovery_labels.iter().flatten().cloned());
        }
        Ok(known)
    }

    /// Reads the program's configuration from the copied files, or from one of the service's hosts.
    async fn read_config(
        &self,
        service: &Service,
        bundle: &Bundle,
    ) -> Result<Option<String>, Failure> {
        let paths = config_paths(service);
        if let Some(content) = paths.iter().find_map(|path| bundle.content_at(path)) {
            return Ok(Some(String::from_utf8_lossy(content).into_owned()));
        }
        let paths: Vec<_> = paths.iter().filter_map(|path| host_path(service, path)).collect();
        if paths.is_empty() {
            return Ok(None);
        }
        let read = &HostOperation::ReadFirstFile { paths };
        let eligible = eligibility::nodes(&service.deploy, self.world);
        for of_managers in [true, false] {
            let hosts = self.fleet.hosts.iter().filter(|host| host.is_manager == of_managers);
            let hosts = hosts.filter(|host| eligible.contains(host.name.as_str()));
            let texts = all(hosts.map(async |host| {
                let what = format!("read the configuration of {}", service.key);
                host.shell.query(read).await.map_err(host.cannot(&what))
            }));
            if let Some(text) = texts.await?.into_iter().find(|text| !text.is_empty()) {
                return Ok(Some(text));
            }
        }
        Ok(None)
    }

    /// An agent that does not respond matters only if its host gets a container.
    async fn discovery_directories(&self) -> BTreeMap<String, String> {
        let directories = self.fleet.hosts.iter().map(async |host| {
            let daemon = self.cluster.agent.docker_daemon(&host.name).await.ok()?;
            Some((host.name.clone(), daemon.discovery_directory?))
        });
        join_all(directories).await.into_iter().flatten().collect()
    }

    /// Refuses a network whose own settings would undo [`enable_discovery`] in each run.
    fn check_network(&self, key: &str, name: &str, read: &BTreeSet<String>) -> Result<(), Failure> {
        let mut networks = self.stack.networks.values().map(|network| &network.request);
        let Some(network) = networks.find(|network| network.name == name) else { return Ok(()) };
        let prefixes = network.discovery_labels.as_ref();
        let remedy = match prefixes.and_then(|prefixes| hidden(read, prefixes).pop()) {
            _ if network.discovery == Some(false) => "remove its `discovery: false`".to_owned(),
            Some(label) => format!("add {label} to its `discovery_labels`"),
            None => return Ok(()),
        };
        Err(Failure::new(format!("network {name} hides what {key} reads from its socket"))
            .hint(remedy))
    }
}

/// Makes networks show the labels that the project reads. A hidden one would pass a negative constraint.
pub(super) async fn enable_discovery(
    cluster: &Cluster<'_>,
    project: &Project,
) -> Result<(), Failure> {
    if project.discovered.is_empty() {
        return Ok(());
    }
    for network in cluster.retry(|| cluster.agent.networks()).await? {
        let Some(labels) = project.discovered.get(&network.name) else { continue };
        let added = hidden(labels, &network.discovery_labels);
        if network.discovery && added.is_empty() {
            continue;
        }
        let update = NetworkUpdate {
            discovery: Some(true),
            discovery_labels: Some(network.discovery_labels.into_iter().chain(added).collect()),
            ..NetworkUpdate::default()
        };
        cluster.retry(|| cluster.agent.update_network(&network.id, &update)).await?;
        cluster.output.explain(&format!("network {}: updated its discovery", network.name));
        cluster.settle().await?;
    }
    Ok(())
}

fn hidden(labels: &BTreeSet<String>, prefixes: &BTreeSet<String>) -> Vec<String> {
    labels.iter().filter(|label| !proxy_labels::matches(label, prefixes)).cloned().collect()
}
