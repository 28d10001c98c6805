//! Everything that a member runs, from its first record to its last.

pub(crate) mod address_change;
pub(crate) mod lease;
pub(crate) mod lifecycle;
pub(crate) mod shutdown;
pub(crate) mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use allocator::Allocator;
use api::error::Failure;
use desired::local::LocalNode;
use futures_util::FutureExt as _;
use gossip::net::{self, DiskError, RpcCall, StartError};
use gossip::{ClusterState, NodeId, OwnLog};
use overlay::kernel::{HostLink, host_links};
use overlay::{Secret, Tagged};
use tokio::sync::{Mutex, mpsc, watch};
use tokio_util::task::TaskTracker;
use tracing::info;

use crate::cluster::joined::{Joined, Underlay};
use crate::cluster::reachability::Reach;
use crate::cluster::reconnect;
use crate::dataplane::conntrack::Flows;
use crate::dataplane::host_dns::Names;
use crate::dataplane::reconcile::{Causes, Reconciler};
use crate::dataplane::{participation, tunnel_key};
use crate::endpoints::{cleanup, name_conflicts};
use crate::host::advertise;
use crate::networks::overlap;
use crate::services::external::Outside;
use crate::services::health;
use crate::state::{Agent, Phase};
use crate::storage::data_dir::DISK_HINT;
use crate::{docker_plugin, ports, rpc_server, services};

/// Starts gossip and all that follows it; the phase is `joined` when this returns.
///
/// # Errors
/// Gossip does not start. Nothing runs then.
pub(crate) async fn start(
    agent: &Arc<Agent>,
    underlay: Underlay,
    is_restored: bool,
    config: impl FnOnce(mpsc::Sender<RpcCall>) -> net::Config,
) -> Result<Arc<Joined>, Failure> {
    let cancel = agent.supervisor.cancel().child_token();
    let gossip_cancel = cancel.child_token();
    let (calls, incoming) = mpsc::channel(RPC_QUEUE);
    let config = config(calls);
    let (advertise, others) = (config.advertise, config.others.clone());
    let key = config.identity.key.clone();
    let is_resumed = config.records.is_empty();
    let tunnel = agent.data_dir.tunnel_key();
    let tunnel = tunnel.map_err(|error| Failure::internal("disk", &error))?;
    let started = net::start(config, gossip_cancel.clone()).await;
    let (gossip, task) = started.map_err(|error| not_started(&error))?;
    let state = gossip.state().borrow().clone();
    let joined = Arc::new(Joined {
        id: gossip.id(),
        cluster: state.id,
        advertise,
        others,
        underlay,
        tunnel: watch::Sender::new(tunnel),
        docker: agent.config.docker.socket.clone(),
        api: agent.config.api_socket(),
        upstreams: agent.config.dns.upstreams.clone(),
        kept: agent.local.watch(),
        kernel: agent.kernel.clone(),
        allocator: Arc::new(Allocator::new(gossip.clone(), key)),
        creating: Mutex::new(()),
        participating: Mutex::new(()),
        health: Mutex::new(()),
        tunnels: watch::Sender::default(),
        cancel,
        gossip_cancel: gossip_cancel.clone(),
        tasks: TaskTracker::new(),
        gossip,
    });
    agent.supervisor.spawn("gossip", gossip_cancel, async move { Ok(task.await??) });
    // Running endpoints may be newer than the database, or subject to newer policies. They stay as they are until a peer has answered.
    let may_be_newer = |id| is_restored || !state.endpoints.contains_key(id);
    let kept = agent.local.kept();
    let is_behind =
        is_resumed && (joined.has_empty_log() || kept.endpoints.keys().any(may_be_newer));
    Tasks { agent, joined: &joined, is_behind }.start(incoming).await;
    info!(node = %joined.id.short(), cluster = %state.genesis.name, "member of the cluster");
    agent.phase.send_replace(Phase::Joined(joined.clone()));
    Ok(joined)
}

fn not_started(error: &StartError) -> Failure {
    Failure::internal("gossip", error).hint(match error {
        StartError::Disk(DiskError::Newer { .. }) => "install the release that wrote it",
        StartError::Disk(DiskError::OtherCluster { .. }) => {
            "move that file away; the agent then fetches this cluster's records from other members"
        }
        StartError::Disk(_) => DISK_HINT,
        _ => "overlayd restore FILE; without a backup, overlayd teardown --purge makes this host a new node",
    })
}

/// By which of its links this host reaches others, if they reach it at these. That may be the address of a translator in front of it, as
/// machines of public clouds have one: then it is the link of the default route.
///
/// # Errors
/// There is none.
pub(crate) async fn underlay(agent: &Agent, advertised: &[IpAddr]) -> Result<Underlay, Failure> {
    let mut own = Vec::new();
    for address in advertised {
        own.extend(link(agent, *address).await?);
    }
    if let Some(first) = own.first() {
        let mtu = own.iter().map(|link| link.mtu).min().unwrap_or(first.mtu);
        return Ok(Underlay { mtu, by_route: own.len() > 1, ..*first });
    }
    let here = advertise::alone(0).map(|found| found.ip()).ok();
    let is_alike = |here: &IpAddr| advertised.iter().any(|at| at.is_ipv4() == here.is_ipv4());
    if let Some(here) = here.filter(is_alike)
        && let Some(link) = link(agent, here).await?
    {
        return Ok(link);
    }
    let addresses: Vec<_> = advertised.iter().map(ToString::to_string).collect();
    let message = format!(
        "no link of this host has the address {}, and no default route leads to where it may be",
        addresses.join(" or ")
    );
    Err(Failure::bad_request("no_address", message)
        .hint("--advertise names an address that it has, or an interface"))
}

async fn link(agent: &Agent, address: IpAddr) -> Result<Option<Underlay>, Failure> {
    let mtu = agent.kernel.underlay_mtu(address).await;
    let mtu = mtu.map_err(|error| Failure::internal("observe", &error))?;
    Ok(mtu.map(|mtu| Underlay { address, mtu, by_route: false }))
}

impl Agent {
    /// This host's own part of the desired state, for threads in the host's own namespace: others do not see its interfaces.
    pub(crate) fn local_node(&self, joined: &Joined, state: &ClusterState) -> LocalNode {
        LocalNode {
            id: joined.id,
            underlay: joined.underlay.address,
            by_route: joined.underlay.by_route,
            gossip: self.config.listen_address(joined.advertise.ip()).port(),
            tunnel: Secret(*joined.tunnel.borrow().as_bytes()),
            wireguard_in_kernel: self.wireguard_in_kernel,
            underlay_mtu: joined.underlay.mtu,
            kept: self.local.kept(),
            parents: parents(state, joined.id),
            interfaces: self.surroundings.interfaces(self.kernel.host_changes()),
            ipv6: self.surroundings.has_ipv6(),
            dns_ttl: self.config.dns.ttl,
            dns_upstreams: self.config.dns.upstreams.clone(),
        }
    }
}

/// This host's interfaces that physical networks are on here.
fn parents(state: &ClusterState, own: NodeId) -> BTreeMap<String, HostLink> {
    let physical = state.networks.values().filter(|network| network.body.is_physical());
    let name = state.node_name(own);
    let parents: Vec<_> = physical.filter_map(|n| n.settings.parents.of(&name)).collect();
    if parents.is_empty() {
        return BTreeMap::new();
    }
    let carrying = parents.iter().filter_map(|parent| Some(Tagged::named(parent)?.0));
    host_links(parents.iter().copied().chain(carrying).collect::<BTreeSet<_>>())
}

fn reconciler(agent: &Arc<Agent>, joined: &Arc<Joined>) -> Reconciler {
    let local = {
        let (agent, joined) = (agent.clone(), joined.clone());
        move |state: &ClusterState| agent.local_node(&joined, state)
    };
    Reconciler {
        kernel: agent.kernel.clone(),
        causes: Causes {
            states: joined.gossip.state(),
            members: joined.gossip.members(),
            unreachable: agent.unreachable.subscribe(),
            local: Box::new(local),
        },
        handle: agent.reconcile.clone(),
        keeper: agent.keeper_intent.clone(),
    }
}

/// Starts the tasks of a membership, each with what it uses.
struct Tasks<'a> {
    agent: &'a Arc<Agent>,
    joined: &'a Arc<Joined>,
    /// The database is older than what runs on this host, or lost. Tasks wait for the records from peers then: applying the old
    /// state would disconnect running endpoints.
    is_behind: bool,
}

impl Tasks<'_> {
    async fn start(&self, incoming: mpsc::Receiver<RpcCall>) {
        let (agent, config, cancel) = (self.agent, &self.agent.config, &self.joined.cancel);
        let (joined, reconcile) = (|| self.joined.clone(), || agent.reconcile.clone());
        let at_once = Tasks { is_behind: false, ..*self };
        at_once.follow("rpc", rpc_server::run(joined(), incoming));
        at_once.follow("reconnect", reconnect::run(joined(), config.join.clone()));
        at_once.follow("removal", shutdown::watch_removal(agent.clone(), joined()));
        self.follow("addresses", self.joined.allocator.clone().run().map(Ok));
        ports::held::forget_what_fell(agent);
        let outside = Outside::recall(&config.run_dir, agent.unreachable.clone());
        self.spawn("reconcile", reconciler(agent, self.joined).run(cancel.clone()).map(Ok));
        let (intents, statuses) = (agent.keeper_intent.subscribe(), agent.keeper.subscribe());
        let (local, events) = (agent.local.clone(), agent.events.clone());
        self.follow("ports", ports::held::run(intents, statuses, local, reconcile(), events));
        self.follow("events", agent.events.clone().follow(joined()));
        self.follow("reach", Reach::new(&config.run_dir, agent.unreachable.clone()).run(joined()));
        let (kernel, draining) = (agent.kernel.clone(), agent.draining.clone());
        self.follow("flows", Flows { kernel, reconcile: reconcile(), draining }.run());
        self.follow("outside", outside.run(joined()));
        if *self.joined.gossip.own_log().borrow() == OwnLog::Asking {
            self.follow("own-log", cleanup::withdraw_once_written(agent.clone(), joined()));
        } else {
            cleanup::withdraw_what_is_over(agent, self.joined).await;
        }
        self.follow("sandboxes", cleanup::run(agent.clone(), joined()));
        self.follow(
            "participation",
            participation::run(joined(), agent.local.clone(), reconcile()),
        );
        let has_docker = config.docker_plugin().is_some();
        if has_docker {
            self.spawn("docker", docker_plugin::run(agent.clone(), joined(), cancel.clone()));
        }
        let ways = health::Ways {
            run_dir: config.run_dir.clone(),
            docker: config.docker.socket.clone(),
            containers: agent.docker_containers.subscribe(),
        };
        self.follow("health", health::run(joined(), ways, has_docker));
        self.follow("site", overlap::run(joined()));
        if let Some(listen) = config.dns.listen {
            let (keeper, transfer_keys) =
                (agent.keeper_intent.clone(), config.dns.transfer_keys.clone());
            let names = Names { reconcile: reconcile(), keeper, listen, transfer_keys };
            self.follow("host-names", names.run());
        }
        self.follow("tunnel-key", tunnel_key::run(agent.data_dir.clone(), reconcile(), joined()));
        self.follow("disputes", name_conflicts::run(joined()));
        self.follow("homes", services::keep_homes(joined(), agent.unreachable.subscribe()));
        self.follow("lease", lease::run(agent.clone(), joined()));
    }

    /// Runs a task, and drops it when the membership ends.
    fn follow(
        &self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let task = self.joined.cancel.clone().run_until_cancelled_owned(task.boxed());
        self.spawn(name, task.map(|ended| ended.unwrap_or(Ok(()))));
    }

    /// Runs a task that has something to finish when the membership ends. One that ends because gossip did has nothing to report: gossip itself
    /// says why.
    fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let (states, scope) = (self.joined.gossip.state(), self.joined.gossip_cancel.clone());
        let (is_behind, mut own_log) = (self.is_behind, self.joined.gossip.own_log());
        let task = self.joined.tasks.track_future(async move {
            let may_run = !is_behind || own_log.wait_for(|it| *it != OwnLog::Asking).await.is_ok();
            let ended = if may_run { task.await } else { Ok(()) };
            if states.has_changed().is_ok() && !scope.is_cancelled() {
                return ended;
            }
            scope.cancelled().await;
            Ok(())
        });
        self.agent.supervisor.spawn(name, self.joined.gossip_cancel.clone(), task.boxed());
    }
}

const RPC_QUEUE: usize = 256;
