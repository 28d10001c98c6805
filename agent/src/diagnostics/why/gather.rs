//! Observes this host's part of a path. Every probe has a deadline, and nothing here decides what
//! an observation means.

mod resolver;
mod server;
mod sockets;
mod traces;

use std::io;
use std::time::Duration;

use api::error::{Chain, Failure};
use api::types::Protocol;
use codes::ErrorCode;
use desired::macs;
use futures_util::future::join_all;
use gossip::{EndpointId, Network, NodeId};
use overlay::kernel::netns::Netns;
use overlay::kernel::{Transport, current_conntrack_usage, current_netns};
use overlay::{NetnsKey, link_local};
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub(super) use resolver::is_dns_name;
pub(crate) use traces::{TRACE, trace};

use super::facts::{
    ConnectQuery, ConntrackUsage, ForwardDrop, HostFacts, HostQuery, InputDrop, MAX_SERVERS,
    Outcome, SourceFacts, SourceQuery, Table, TunnelFacts,
};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::cluster::tunnels;
use crate::host::netns;
use crate::state::Agent;

pub(crate) const SOURCE: Call<SourceQuery, SourceFacts> =
    Call::new("why_source").within(Duration::from_secs(15));
pub(crate) const CONNECT: Call<ConnectQuery, Vec<Outcome>> = Call::new("why_connect");
pub(crate) const HOST: Call<HostQuery, HostFacts> =
    Call::new("why_host").within(Duration::from_secs(7));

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
    let local = agent.local.state();
    let target = agent.dataplane.reconcile.targets().borrow().clone();
    let awaits_identity =
        target.as_ref().is_some_and(|target| target.desired.awaiting_identity.contains(&sandbox));
    let left_out = target.and_then(|target| target.desired.left_out.get(&query.endpoint).cloned());
    let status = agent.dataplane.reconcile.status();
    let failing = status.failing_sandboxes.get(&sandbox).and_then(|steps| steps.first().cloned());
    let endpoints = || local.endpoints.inside(&sandbox);
    let pid = endpoints().find_map(|(_, place)| place.process).map(|process| process.pid);
    let (dns, resolution) = match &query.name {
        Some(name) => Some(resolver::look_up(agent, &sandbox, &netns, pid, name).await),
        None => None,
    }
    .unzip();
    Ok(SourceFacts {
        endpoints: endpoints().map(|(id, _)| *id).collect(),
        default_route: endpoints().find(|(_, place)| place.default_route).map(|(id, _)| *id),
        programming_error: left_out.or(failing),
        dns,
        resolution,
        awaits_identity,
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
    let attempts = targets.zip(0..).map(|((ip, port), index)| {
        let source_port = query.first_port.map(|first| first.saturating_add(index));
        sockets::attempt(&netns, *ip, *port, query.protocol, source_port)
    });
    Ok(join_all(attempts).await)
}

/// Probes the tunnels and reads the state of this host.
pub(crate) async fn host_facts(agent: &Agent, joined: &Joined, query: &HostQuery) -> HostFacts {
    let state = joined.state();
    let network = query.network.and_then(|id| state.networks.get(&id));
    let peers = || query.peers.iter().copied().take(MAX_SERVERS);
    let tunnels = join_all(peers().map(|peer| async move {
        let Some(network) = network else { return Ok(None) };
        io::Result::Ok(tunnel(agent, network, peer, query.nonce).await?.map(|facts| (peer, facts)))
    }));
    let servers = join_all(query.servers.iter().take(MAX_SERVERS).map(|id| async move {
        Some((*id, server::inspect(agent, joined, *id, query.protocol, query.server_port?).await))
    }));
    let (tunnels, servers, conntrack, fast_flows) = tokio::join!(
        tunnels,
        servers,
        conntrack(joined, network, query),
        fast_flows(agent, network, query)
    );
    let probe_error =
        tunnels.iter().find_map(|result| Some(Chain(result.as_ref().err()?).to_string()));
    let tunnels: Vec<_> = tunnels.into_iter().flatten().flatten().collect();
    let lost = || tunnels.iter().filter(|(_, probe)| probe.micros.is_none());
    let plain = joined.plain_peers();
    let is_encrypted = |peer: NodeId| network.is_some_and(|network| plain.encrypts(network, peer));
    let wireguard_is_stopped = async {
        lost().any(|(peer, _)| is_encrypted(*peer))
            && !agent.dataplane.wireguard_in_kernel
            && !keeper_responds(agent).await
    };
    let unheard = lost().find(|(_, probe)| !probe.received_small);
    let port = unheard.map(|(peer, _)| tunnels::Transport::new(is_encrypted(*peer)).port(&state));
    let input_drop = async { input_drop(joined, port?).await };
    let (wireguard_is_stopped, input_drop) = tokio::join!(wireguard_is_stopped, input_drop);
    let unreachable = agent.backends.unreachable.borrow().clone();
    let relayed = joined.relayed_peers();
    let is_avoided =
        |peer: &NodeId| network.is_some_and(|network| unreachable.has_node(*peer, network.id));
    HostFacts {
        tunnels,
        probe_error,
        fast_flows,
        servers: servers
            .iter()
            .flatten()
            .filter_map(|(id, result)| Some((*id, result.as_ref().ok()?.1)))
            .collect(),
        wireguard_is_stopped,
        avoided: peers().filter(is_avoided).collect(),
        relayed: peers().filter(|peer| relayed.contains(peer)).collect(),
        down_hubs: unreachable.hubs.clone(),
        untrusted: peers().filter(|peer| !plain.contains(*peer)).collect(),
        forward_drops: forward_drops(agent),
        input_drop,
        conntrack,
        listeners: servers
            .into_iter()
            .flatten()
            .map(|(id, result)| (id, result.map(|found| found.0)))
            .collect(),
        port_error: query.published.and_then(|port| port_error(agent, query.protocol, port)),
        is_off_interface: query.interface.as_ref().is_some_and(|(name, address)| {
            let all = agent.dataplane.interfaces.interfaces(agent.dataplane.kernel.host_changes());
            all.get(name).is_none_or(|own| !own.contains(address))
        }),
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
) -> io::Result<Option<TunnelFacts>> {
    let target = agent.dataplane.reconcile.targets().borrow().clone();
    let target = target.ok_or_else(|| io::Error::other("the agent is starting"))?;
    let path = agent.dataplane.kernel.mounts().path(&NetnsKey::Network(network.body.vni));
    let path = path.map_err(io::Error::other)?;
    let (Some(intent), true) =
        (target.desired.intent.networks.get(&network.body.vni), path.try_exists()?)
    else {
        return Ok(None);
    };
    let mtu = intent.path_limit.map_or(intent.mtu, |limit| limit.ipv4);
    let router = link_local(macs::router(peer, network.id));
    sockets::probe_tunnel(&Netns::open(&path).map_err(io::Error::other)?, router, mtu, nonce).await
}

async fn fast_flows(agent: &Agent, network: Option<&Network>, query: &HostQuery) -> usize {
    let Some(vni) = network.map(|network| network.body.vni) else { return 0 };
    let flows = query.flows.iter().take(MAX_SERVERS);
    let flows = join_all(flows.map(|ends| agent.dataplane.fast_path.forwards(vni, *ends))).await;
    flows.into_iter().filter(|is_fast| *is_fast).count()
}

/// Runs `read` on a thread in a sandbox, which controls how long it takes.
async fn read_inside<T: Send + 'static>(
    netns: &Netns,
    threads: &'static Semaphore,
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let read = async {
        let permit = threads.acquire().await.map_err(io::Error::other)?;
        // The thread holds the permit, so reads that outlast their callers cannot pile up.
        let read = move || {
            let _permit = permit;
            read()
        };
        netns.spawn(read).await?
    };
    let result = timeout(READ_TIME, read).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.map_err(|error| Chain(&error).to_string())
}

fn transport(protocol: Protocol) -> Transport {
    if protocol == Protocol::Udp { Transport::Udp } else { Transport::Tcp }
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

const READ_TIME: Duration = Duration::from_secs(3);
const AUDIT_TIME: Duration = Duration::from_millis(1500);
const KEEPER_TIME: Duration = Duration::from_secs(1);
