//! Observes this host's part of a path. Every probe has a deadline, and nothing here decides what
//! an observation means.

mod resolver;
mod sockets;

use std::io;
use std::time::{Duration, Instant};

use api::error::{Chain, Failure};
use api::types::Protocol;
use codes::ErrorCode;
use desired::macs;
use futures_util::future::join_all;
use gossip::{EndpointId, Network, NodeId};
use overlay::kernel::netns::Netns;
use overlay::kernel::{self, PortOwner, Transport, current_conntrack_usage, current_netns};
use overlay::{NetnsKey, link_local};
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub(super) use resolver::is_dns_name;

use super::facts::{
    ConnectQuery, ConntrackUsage, ForwardDrop, HostFacts, HostQuery, InputDrop, Listener,
    MAX_SERVERS, Outcome, SourceFacts, SourceQuery, Table, TunnelFacts,
};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::cluster::tunnels;
use crate::host::netns;
use crate::state::Agent;

pub(crate) const SOURCE: Call<SourceQuery, SourceFacts> =
    Call::new("why_source").within(Duration::from_secs(10));
pub(crate) const CONNECT: Call<ConnectQuery, Vec<Outcome>> = Call::new("why_connect");
pub(crate) const HOST: Call<HostQuery, HostFacts> = Call::new("why_host");

/// Describes a local endpoint's sandbox, and resolves a name in it.
///
/// # Errors
/// The endpoint has no sandbox on this host.
pub(crate) async fn source_facts(
    agent: &Agent,
    joined: &Joined,
    query: &SourceQuery,
) -> Result<SourceFacts, Failure> {
    let (sandbox, netns) = open_sandbox(joined, query.endpoint)?;
    let local = agent.local.kept();
    let target = agent.dataplane.reconcile.targets().borrow().clone();
    let left_out = target.and_then(|target| target.desired.left_out.get(&query.endpoint).cloned());
    let status = agent.dataplane.reconcile.status();
    let failing = status.troubled.get(&sandbox).and_then(|steps| steps.first().cloned());
    let dns = match &query.name {
        Some(name) => Some(resolver::look_up(agent, &sandbox, &netns, name).await),
        None => None,
    };
    let endpoints = || local.endpoints.inside(&sandbox);
    Ok(SourceFacts {
        endpoints: endpoints().map(|(id, _)| *id).collect(),
        default_route: endpoints().find(|(_, place)| place.default_route).map(|(id, _)| *id),
        trouble: left_out.or(failing),
        dns,
    })
}

/// Connects to all targets at once.
///
/// # Errors
/// The client has no sandbox on this host.
pub(crate) async fn connect(
    joined: &Joined,
    query: &ConnectQuery,
) -> Result<Vec<Outcome>, Failure> {
    let netns = match query.client {
        Some(endpoint) => open_sandbox(joined, endpoint)?.1,
        None => Netns::current().map_err(|error| Failure::internal(ErrorCode::Internal, &error))?,
    };
    let targets = query.targets.iter().take(1 + MAX_SERVERS);
    let attempts = targets.map(|(ip, port)| sockets::attempt(&netns, *ip, *port, query.protocol));
    Ok(join_all(attempts).await)
}

/// Probes the tunnels and reads the state of this host.
pub(crate) async fn host_facts(agent: &Agent, joined: &Joined, query: &HostQuery) -> HostFacts {
    let state = joined.state();
    let network = query.network.and_then(|id| state.networks.get(&id));
    let peers = || query.peers.iter().copied().take(MAX_SERVERS);
    let tunnels = join_all(peers().map(|peer| async move {
        Some((peer, tunnel(agent, network?, peer, query.nonce).await?))
    }));
    let listeners = join_all(query.servers.iter().take(MAX_SERVERS).map(|id| async move {
        Some((*id, listeners(joined, *id, query.protocol, query.server_port?).await))
    }));
    let (tunnels, listeners, conntrack) =
        tokio::join!(tunnels, listeners, conntrack(joined, network, query));
    let lost = || tunnels.iter().flatten().map(|(_, it)| it).filter(|it| it.micros.is_none());
    let (has_lost, misses_probes) = (lost().next().is_some(), lost().any(|it| !it.received_small));
    let wireguard_is_stopped = async {
        network.is_some_and(|network| network.body.encrypted)
            && !agent.dataplane.wireguard_in_kernel
            && has_lost
            && !keeper_responds(agent).await
    };
    let port = network.filter(|_| misses_probes).map(|it| tunnels::Transport::of(it).port(&state));
    let input_drop = async { input_drop(joined, port?).await };
    let (wireguard_is_stopped, input_drop) = tokio::join!(wireguard_is_stopped, input_drop);
    let unreachable = agent.backends.unreachable.borrow().clone();
    let is_avoided = |peer: &NodeId| network.is_some_and(|it| unreachable.has_node(*peer, it.id));
    HostFacts {
        tunnels: tunnels.into_iter().flatten().collect(),
        wireguard_is_stopped,
        avoided: peers().filter(is_avoided).collect(),
        forward_drops: forward_drops(agent),
        input_drop,
        conntrack,
        listeners: listeners.into_iter().flatten().collect(),
        port_error: query.published.and_then(|port| port_error(agent, query.protocol, port)),
    }
}

async fn keeper_responds(agent: &Agent) -> bool {
    matches!(timeout(KEEPER_TIME, keeper::client::ask(agent.run_dir())).await, Ok(Ok(Some(_))))
}

/// The name and the namespace of a local endpoint's sandbox.
fn open_sandbox(joined: &Joined, endpoint: EndpointId) -> Result<(String, Netns), Failure> {
    let local = joined.host.local.borrow().clone();
    let gone = || {
        let message = format!("endpoint {} has no network namespace", endpoint.short());
        Failure::not_found(ErrorCode::UnknownEndpoint, message)
    };
    let sandbox = &local.endpoints.get(&endpoint).ok_or_else(gone)?.sandbox;
    let netns =
        netns::open(&joined.host.kernel, sandbox).map_err(|error| gone().because(&error))?;
    Ok((sandbox.clone(), netns))
}

/// Probes the tunnel to one peer. Returns `None` if the network is not programmed on this host.
async fn tunnel(
    agent: &Agent,
    network: &Network,
    peer: NodeId,
    nonce: [u8; 16],
) -> Option<TunnelFacts> {
    let target = agent.dataplane.reconcile.targets().borrow().clone()?;
    let intent = target.desired.intent.networks.get(&network.body.vni)?;
    let mtu = intent.path_limit.map_or(intent.mtu, |limit| limit.ipv4);
    let path = agent.dataplane.kernel.mounts().path(&NetnsKey::Network(network.body.vni)).ok()?;
    let router = link_local(macs::router(peer, network.id));
    sockets::probe_tunnel(&Netns::open(&path).ok()?, router, mtu, nonce).await.ok()
}

async fn listeners(
    joined: &Joined,
    endpoint: EndpointId,
    protocol: Protocol,
    port: u16,
) -> Result<Vec<Listener>, String> {
    let (_, netns) = open_sandbox(joined, endpoint).map_err(|failure| failure.message)?;
    let transport = if protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp };
    let scan = async {
        let permit = SCANS.acquire().await.map_err(io::Error::other)?;
        let deadline = Instant::now() + SCAN_TIME;
        // The thread holds the permit, so scans that outlast their callers cannot pile up.
        let scan = move || {
            let _permit = permit;
            kernel::listeners(transport, port, MAX_LISTENERS, deadline)
        };
        netns.spawn(scan).await?
    };
    let found = timeout(2 * SCAN_TIME, scan).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let found = found.map_err(|error| Chain(&error).to_string())?.into_iter();
    let found = found.filter(|(address, _)| address.ip() != keeper::DNS_ADDRESS.ip());
    let listener = |(address, owner)| match owner {
        PortOwner::Process { name, .. } => Listener { address, process: Some(name) },
        PortOwner::Kernel | PortOwner::Invisible => Listener { address, process: None },
    };
    Ok(found.map(listener).collect())
}

async fn conntrack(
    joined: &Joined,
    network: Option<&Network>,
    query: &HostQuery,
) -> Vec<(Table, Result<ConntrackUsage, String>)> {
    let describe = |usage: io::Result<(u64, u64)>| {
        usage
            .map(|(count, max)| ConntrackUsage { count, max })
            .map_err(|error| Chain(&error).to_string())
    };
    let mut tables = vec![(Table::Host, describe(current_conntrack_usage()))];
    // A physical network has no namespace of its own.
    if let Some(network) = network.filter(|network| !network.body.is_physical()) {
        let usage = joined.host.kernel.conntrack_usage(network.body.vni).await;
        tables.push((Table::Network, describe(usage)));
    }
    for id in query.client.iter().chain(query.servers.iter().take(MAX_SERVERS)) {
        let usage = match open_sandbox(joined, *id) {
            Ok((_, netns)) => {
                describe(netns.spawn(current_conntrack_usage).await.and_then(|usage| usage))
            }
            Err(failure) => Err(failure.message),
        };
        tables.push((Table::Sandbox(*id), usage));
    }
    tables
}

/// The chain that drops a UDP port on the underlay interface. `None` also if the rules cannot be
/// read in time.
async fn input_drop(joined: &Joined, port: u16) -> Option<InputDrop> {
    let underlay = joined.underlay.address;
    let addresses = current_netns::addresses().ok()?;
    let (link, _) = addresses.into_iter().find(|(_, address)| address.addr() == underlay)?;
    let audit = timeout(AUDIT_TIME, firewall::Audit::read()).await.ok()?.ok()?;
    let firewall::InputDrop { table, chain, command } =
        audit.input(port, &[link], underlay.is_ipv6())?;
    Some(InputDrop { chain: format!("chain {chain} of table {table}"), command })
}

fn forward_drops(agent: &Agent) -> Vec<ForwardDrop> {
    let status = agent.dataplane.firewall.borrow().clone();
    let describe = |blocked: &firewall::BlockingChain| ForwardDrop {
        chain: format!("chain {} of table {}", blocked.chain, blocked.table),
        outbound: blocked.outbound,
        inbound: blocked.inbound,
        ipv4: blocked.ipv4,
        ipv6: blocked.ipv6,
        command: blocked.command.clone(),
    };
    status.blocked.iter().map(describe).collect()
}

fn port_error(agent: &Agent, protocol: Protocol, port: u16) -> Option<String> {
    let keeper = agent.keeper.status.borrow().clone();
    let mut refused = keeper.refused.iter();
    let (_, error) = refused.find(|(bound, _)| (bound.protocol, bound.port) == (protocol, port))?;
    Some(error.to_string())
}

/// Limits the threads that read socket tables, whose size a sandbox controls.
static SCANS: Semaphore = Semaphore::const_new(4);
const SCAN_TIME: Duration = Duration::from_millis(1500);
const AUDIT_TIME: Duration = Duration::from_millis(1500);
const KEEPER_TIME: Duration = Duration::from_secs(1);
const MAX_LISTENERS: usize = 32;
