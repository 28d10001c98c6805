//! The connections to a project's hosts, and the state that is observed through them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use api::text::some_of;
use api::types::{NodeState, ProjectState, ServiceDetail, WaitRequest};
use gossip::Level;

use super::cluster::{Cluster, is_backend_of};
use super::definitions::is_held;
use super::dockerless;
use super::logins::Logins;
use crate::concurrent::join_all;
use crate::host::lease::{Leases, leases};
use crate::host::link::Connector;
use crate::host::{Host, SshOptions};
use crate::model::{Absence, Container, Inventory, Node, ServiceName, State, World};
use crate::output::{Output, all, combine, wrap};
use crate::plan::disposable::Disposal;
use crate::plan::pending_move::follow_pending;
use crate::release::Manifest;

const MAX_CONCURRENT_REQUESTS: usize = 16;

/// The members of the cluster, with a connection to each usable one.
pub(super) struct Fleet {
    pub(super) nodes: Vec<api::types::Node>,
    /// The connected hosts, in the order of their node IDs.
    pub(super) hosts: Vec<Host>,
    /// The error of each host that is up but cannot be used.
    pub(super) unusable: BTreeMap<String, Failure>,
    /// The members without Docker. No login to them is tried.
    pub(super) dockerless: BTreeSet<String>,
    /// The nodes of `--skip-host` that are not down.
    skipped: Vec<String>,
    /// A notice for each host whose Docker daemon could not be confirmed.
    pub(super) unconfirmed: Vec<String>,
    pub(super) connector: Rc<Connector>,
    /// Whether the command runs on another machine than its agent, with `-H`.
    pub(super) is_remote: bool,
    /// Whether the command uses only this host, and so has no `--skip-host`.
    is_local_only: bool,
    /// Whether the agent had the records of all reachable hosts when the project was observed.
    pub(super) has_converged: Cell<bool>,
    /// The manifests that have been read, by digest.
    pub(super) manifests: RefCell<BTreeMap<String, Manifest>>,
    leases: Leases,
}

impl Fleet {
    /// Connects to all hosts that are up. Without `ssh`, it uses only this host.
    pub(super) async fn connect(
        cluster: &Cluster<'_>,
        ssh: Option<&SshOptions>,
    ) -> Result<Self, Failure> {
        let mut nodes = known_nodes(|| async move {
            let mut nodes = cluster.retry(|| cluster.agent.nodes()).await?;
            nodes.retain(|node| node.this || ssh.is_some());
            Ok(nodes)
        })
        .await?;
        nodes.sort_by(|a, b| a.id.cmp(&b.id));
        let is_local_only = ssh.is_none();
        let ssh = ssh.cloned().unwrap_or_default();
        check_names(&ssh, &nodes)?;
        let mut skipped = Vec::new();
        for node in
            nodes.iter_mut().filter(|node| ssh.skipped.contains(&node.name) && !is_down(node))
        {
            "down".clone_into(&mut node.state);
            skipped.push(node.name.clone());
        }
        let dockerless = if is_local_only {
            BTreeSet::new()
        } else {
            Box::pin(dockerless::find(cluster, &nodes, is_down)).await?
        };
        skipped.retain(|node| !dockerless.contains(node));
        // Some commands need this host's Docker, and then report why it fails.
        let is_host = |node: &&api::types::Node| node.this || !dockerless.contains(&node.name);
        let up = Vec::from_iter(nodes.iter().filter(is_host).filter(|node| !is_down(node)));
        let connector = Connector::new(cluster.dialer.clone());
        let Logins { hosts, unusable, unconfirmed } =
            Logins::open(cluster, &connector, &up, &ssh).await;
        Ok(Self {
            nodes,
            hosts,
            unusable,
            dockerless,
            skipped,
            unconfirmed,
            connector,
            is_remote: ssh.manager.is_some(),
            is_local_only,
            has_converged: Cell::default(),
            manifests: RefCell::default(),
            leases: leases(),
        })
    }

    /// As [`Self::connect`], without the workers.
    pub(super) async fn connect_managers(
        cluster: &Cluster<'_>,
        ssh: &SshOptions,
    ) -> Result<Self, Failure> {
        Self::connect_some(cluster, ssh, |node| node.is_manager()).await
    }

    /// Connects to this node and the needed ones.
    pub(super) async fn connect_some(
        cluster: &Cluster<'_>,
        ssh: &SshOptions,
        is_needed: impl Fn(&api::types::Node) -> bool,
    ) -> Result<Self, Failure> {
        let nodes = cluster.retry(|| cluster.agent.nodes()).await?.into_iter();
        let mut narrowed = ssh.clone();
        narrowed
            .skipped
            .extend(nodes.filter(|node| !node.this && !is_needed(node)).map(|node| node.name));
        Self::connect(cluster, Some(&narrowed)).await
    }

    /// The same connections for another project. Only one of the two may hold locks at a time.
    pub(super) fn for_project(&self, project: &str) -> Self {
        let hosts = self
            .nodes
            .iter()
            .filter_map(|node| Some(self.host(&node.name).ok()?.for_project(node, project)));
        Self {
            nodes: self.nodes.clone(),
            hosts: hosts.collect(),
            unusable: self.unusable.clone(),
            dockerless: self.dockerless.clone(),
            skipped: self.skipped.clone(),
            unconfirmed: self.unconfirmed.clone(),
            connector: self.connector.clone(),
            has_converged: Cell::default(),
            manifests: RefCell::default(),
            leases: leases(),
            ..*self
        }
    }

    /// Takes the project's lock on each host. All clients use one order, so one of them wins.
    pub(super) async fn lock(&self) -> Result<(), Failure> {
        let owner = self.login();
        // The first host decides between two commands, so a distant client locks the rest at once.
        let in_turn = if self.is_remote { 1 } else { self.hosts.len() };
        for host in self.hosts.iter().take(in_turn) {
            host.lock(&owner, self.is_remote).await?;
        }
        let rest = self.hosts.iter().skip(in_turn);
        all(rest.map(|host| host.lock(&owner, self.is_remote))).await.map(drop)
    }

    /// The user and the node that run the command, as `USER@NODE`.
    pub(super) fn login(&self) -> String {
        let local = self.nodes.iter().find(|node| node.this).map_or("", |node| &node.name);
        self.host(local).map_or_else(|_| format!("unknown@{local}"), Host::login)
    }

    /// Fails if this command has lost its locks. It must then stop, without a rollback.
    pub(super) fn check_locks(&self) -> Result<(), Failure> {
        self.leases.check()
    }

    /// Fails if a host that `is_needed` is unusable, and reports the other hosts that are left out.
    pub(super) fn require(
        &self,
        is_needed: impl Fn(&str) -> bool,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        self.unconfirmed.iter().for_each(|notice| output.notice(notice));
        let is_left_out = |node: &&String| !self.unusable.contains_key(*node) && self.is_up(node);
        let left_out = Vec::from_iter(self.dockerless.iter().filter(is_left_out));
        if !left_out.is_empty() {
            output.notice(&format!(
                "no Docker runs on {}, so no container is placed there",
                some_of(&left_out)
            ));
        }
        for node in self.skipped.iter().filter(|node| is_needed(node)) {
            output.notice(&format!(
                "{node} is skipped and counts as down, but its containers may still run: those \
                 that are replaced or removed get no traffic, and the others keep their version; \
                 its agent stops the replaced ones that have no data; \
                 run this command again without --skip-host when {node} works"
            ));
        }
        let mut failures = Vec::new();
        let mut flags = Vec::new();
        for (node, failure) in &self.unusable {
            if is_needed(node) {
                failures.push(failure.clone());
                flags.push(format!("--skip-host {node}"));
            } else {
                output.notice(&format!("{node} is not needed, and is skipped: {failure}"));
            }
        }
        combine(failures).map_err(|cause| {
            let message = "a host cannot be used, so nothing was changed".to_owned();
            let mut failure = wrap(message, cause, "repair the host");
            if self.is_local_only {
                return failure;
            }
            let is_local = |node: &&api::types::Node| node.this && is_needed(&node.name);
            let local = self.nodes.iter().find(is_local);
            let action = if local.is_some_and(|node| self.unusable.contains_key(&node.name)) {
                if self.is_remote {
                    "name another manager with -H, and add"
                } else {
                    "run this command on another manager with"
                }
            } else {
                "add"
            };
            let skip = format!("; to go on without the host, {action} {}", flags.join(" "));
            failure.hint = failure.hint.map(|hint| hint + &skip);
            failure
        })
    }

    pub(super) fn host(&self, node: &str) -> Result<&Host, Failure> {
        let found = self.hosts.iter().find(|host| host.name == node);
        found.ok_or_else(|| {
            if self.dockerless.contains(node) {
                Failure::new(format!("no Docker runs on {node}")).hint("start Docker there")
            } else {
                Failure::new(format!("{node} is {}", self.absence(node))).hint("overlayd node ls")
            }
        })
    }

    /// Why there is no connection to `node`.
    pub(super) fn absence(&self, node: &str) -> Absence {
        let state = self.nodes.iter().find(|known| known.name == node).map(|known| known.state());
        if self.skipped.iter().any(|name| name == node) {
            Absence::Skipped
        } else if self.unusable.contains_key(node) {
            Absence::Unusable
        } else if state == Some(NodeState::AgentLost) {
            Absence::AgentLost
        } else {
            Absence::Down
        }
    }

    fn is_up(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.name == name && !is_down(node))
    }

    /// The members other than those without Docker.
    pub(super) fn docker_nodes(&self) -> impl Iterator<Item = &api::types::Node> {
        self.nodes.iter().filter(|node| !self.dockerless.contains(&node.name))
    }

    /// Records which members have no Docker, for the time when they are down.
    pub(super) async fn record_dockerless(&self, cluster: &Cluster<'_>) {
        dockerless::update_labels(cluster, &self.nodes, &self.dockerless).await;
    }

    pub(super) fn local_first(&self) -> Vec<&Host> {
        let local = self.nodes.iter().find(|node| node.this).map(|node| &node.name);
        let mut hosts: Vec<_> = self.hosts.iter().collect();
        hosts.sort_by_key(|host| Some(&host.name) != local);
        hosts
    }

    /// Saves the log of a container that the run `run_id` is about to remove. A failed write, as on
    /// a full disk, is only a notice.
    pub(super) async fn save_log(
        &self,
        old: &Container,
        run_id: &str,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        // A new replica is known only as it was before its start.
        let has_log = old.state != State::Created || !old.is_standby();
        if has_log && let Err(failure) = self.host(&old.node)?.save_log(old, run_id).await {
            output.notice(&failure.to_string());
        }
        Ok(())
    }

    /// Stops and removes a container, with its disposable anonymous volumes.
    pub(super) async fn remove(
        &self,
        old: &Container,
        disposal: Disposal<'_>,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        self.host(&old.node)?.remove(old, &disposal.volumes(old)).await?;
        output.progress("removed", old);
        Ok(())
    }

    /// Deletes the copied files that no container uses.
    pub(super) async fn clean(&self) -> Result<(), Failure> {
        all(self.hosts.iter().map(Host::clean)).await.map(drop)
    }

    /// Reads the project's records.
    pub(super) async fn records(&self, cluster: &Cluster<'_>) -> Result<ProjectState, Failure> {
        self.await_records(cluster).await;
        cluster.retry(|| cluster.agent.project(cluster.project)).await
    }

    /// Waits for the records of a previous run on another manager.
    pub(super) async fn await_records(&self, cluster: &Cluster<'_>) {
        // A busy cluster may never converge.
        let timeout_seconds = Some(10);
        let wait =
            WaitRequest { converged: true, reachable: true, in_sync: false, timeout_seconds };
        let waited = tokio::time::timeout(Duration::from_secs(20), cluster.agent.wait(&wait)).await;
        self.has_converged.set(matches!(waited, Ok(Ok(_))));
    }

    /// Reads the project's containers and records. `directory` is the project directory.
    pub(super) async fn observe(
        &self,
        cluster: &Cluster<'_>,
        directory: &Path,
    ) -> Result<(World, ProjectState), Failure> {
        let inventories = all(self.hosts.iter().map(|host| host.observe(directory))).await?;
        let mut inventories: BTreeMap<_, _> =
            self.hosts.iter().map(|host| &host.name).zip(inventories).collect();
        let mut world = World::default();
        for node in &self.nodes {
            if node.this {
                world.local.clone_from(&node.name);
            }
            let observed = Node {
                id: node.id.clone(),
                name: node.name.clone(),
                manager: node.is_manager(),
                drained: node.drained,
                labels: node.labels.clone(),
                lacks_docker: self.dockerless.contains(&node.name),
                inventory: inventories.remove(&node.name),
                absence: self.absence(&node.name),
                ..Node::default()
            };
            world.nodes.insert(node.name.clone(), observed);
        }
        let state = self.records(cluster).await?;
        world.deployments = state
            .deployments
            .iter()
            .map(|deployment| (ServiceName::new(&deployment.service), deployment.clone()))
            .collect();
        world.is_outdated_list_missing = world.nodes.keys().any(|node| world.is_down(node))
            && cluster.retry(|| cluster.agent.level()).await? < Some(Level::PATHS.0);
        world.moves = state.moves.clone();
        follow_pending(&mut world);
        for definitions in state.services.chunks(MAX_CONCURRENT_REQUESTS) {
            let details = definitions.iter().map(|definition| cluster.service(&definition.name));
            for (definition, detail) in definitions.iter().zip(join_all(details).await) {
                if let Some(detail) = detail? {
                    add_service(&mut world, ServiceName::new(&definition.name), detail);
                }
            }
        }
        Ok((world, state))
    }
}

/// Checks the nodes that the options name.
pub(super) fn check_names(ssh: &SshOptions, nodes: &[api::types::Node]) -> Result<(), Failure> {
    let addressed = ssh.addresses.keys().map(|name| ("--ssh-host", name));
    for (flag, name) in addressed.chain(ssh.skipped.iter().map(|name| ("--skip-host", name))) {
        if nodes.iter().all(|node| node.name != *name) {
            let message = format!("{flag} names {name}, which is not a node");
            return Err(Failure::new(message).hint("use a name from `overlayd node ls`"));
        }
    }
    match nodes.iter().find(|node| node.this && ssh.skipped.contains(&node.name)) {
        None => Ok(()),
        Some(node) if ssh.manager.is_some() => {
            Err(Failure::new(format!("--skip-host names {}, which is the host of -H", node.name))
                .hint("name another manager with -H"))
        }
        Some(node) => {
            Err(Failure::new(format!("--skip-host names {}, which is this host", node.name))
                .hint("run the command on another manager"))
        }
    }
}

/// Lists the nodes once the agent has heard from each, or after about 10 s. A node is unknown just
/// after it joins or this agent starts, and would lose its replicas if it counted as down.
async fn known_nodes<F: Future<Output = Result<Vec<api::types::Node>, Failure>>>(
    mut list: impl FnMut() -> F,
) -> Result<Vec<api::types::Node>, Failure> {
    for _ in 0..100 {
        let nodes = list().await?;
        if nodes.iter().all(|node| node.state() != NodeState::Unknown && node.address.is_some()) {
            return Ok(nodes);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    list().await
}

/// Whether commands treat a node as down, and do not contact it.
pub fn is_down(node: &api::types::Node) -> bool {
    !node.this
        && matches!(node.state(), NodeState::Down | NodeState::Unknown | NodeState::AgentLost)
}

fn add_service(
    world: &mut World,
    name: ServiceName,
    ServiceDetail { service, serving, .. }: ServiceDetail,
) {
    let inventories = world.nodes.values_mut().filter_map(|node| node.inventory.as_mut());
    let listed = service.failover.unwrap_or_default().standbys;
    let mut standbys = BTreeSet::new();
    for Inventory { containers, standbys: existing, .. } in inventories {
        for container in containers.iter_mut().chain(existing.iter_mut()) {
            // The drain of a held container is a restart's, and the next run undoes it.
            container.draining |= !is_held(container, &service.weights)
                && serving
                    .iter()
                    .any(|backend| backend.draining && is_backend_of(backend, container));
        }
        for standby in
            existing.iter_mut().filter(|container| container.service.eq_ignore_ascii_case(&name))
        {
            let id = standby.short_id();
            let status =
                listed.iter().find(|status| status.node == standby.node && status.container == id);
            standby.standby_state = status.map(|status| status.state);
            standbys.insert((standby.node.clone(), id));
        }
    }
    standbys.extend(listed.into_iter().map(|status| (status.node, status.container)));
    let backends =
        serving.into_iter().filter_map(|backend| Some((backend.node, backend.container?)));
    let replicas = world.backends.entry(&name).or_default();
    for (node, id) in backends.filter(|backend| !standbys.contains(backend)) {
        replicas.entry(node).or_default().insert(id);
    }
    if !service.ports.is_empty() {
        world.publishing.insert(name.clone());
    }
    world.pins.extend(service.home.map(|node| (name, node)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_has_just_joined_is_awaited() {
        let address = Some("192.0.2.2:7946");
        let mut answers = [("unknown", address), ("alive", None), ("alive", address)].into_iter();
        let nodes = known_nodes(|| {
            let (state, address) = answers.next().expect("the wait has ended");
            let node = serde_json::json!({"id": "a", "name": "h2", "this": false, "role": "worker",
                "admitted": "", "state": state, "address": address});
            std::future::ready(Ok(vec![serde_json::from_value(node).expect("a node")]))
        });
        let nodes = nodes.await.expect("the nodes");
        assert!(!is_down(&nodes[0]) && nodes[0].address.is_some());
    }
}
