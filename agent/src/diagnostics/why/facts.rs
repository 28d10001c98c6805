//! What hosts are asked, and what they observe. These types cross the wire, and a remote host's
//! answers are untrusted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use api::types::{LinkQuality, Protocol};
use gossip::{EndpointId, NetworkId, NodeId};
use serde::{Deserialize, Serialize};
use types::MacAddr;

/// An observation, or why there is none.
pub(super) type Fact<T> = Result<T, Missing>;

/// Why a host gave no answer.
#[derive(Clone, Debug)]
pub(super) struct Missing {
    pub(super) reason: String,
    pub(super) agent_is_down: bool,
}

/// Everything that was observed along a path.
pub(super) struct Facts {
    pub(super) hosts: BTreeMap<NodeId, Fact<HostFacts>>,
    /// The outcome of each connection, in the order of `Path::targets`.
    pub(super) connections: Fact<Vec<Outcome>>,
    /// What each namespace saw of a second attempt. Empty unless a failure needed an explanation.
    pub(super) traces: Vec<(NodeId, Table, Result<TraceFacts, String>)>,
    /// Whether that attempt succeeded where the first one failed.
    pub(super) has_recovered: bool,
}

impl Facts {
    pub(super) fn host(&self, node: NodeId) -> Result<&HostFacts, &Missing> {
        self.hosts.get(&node).expect("every host of the path is asked").as_ref()
    }

    /// The outcome for one of `Path::targets`. The first is the destination as the client names it.
    pub(super) fn connection(&self, index: usize) -> Option<&Outcome> {
        self.connections.as_ref().ok()?.get(index)
    }
}

/// Asks the client's host about its sandbox, and to resolve a name there.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SourceQuery {
    pub(super) endpoint: EndpointId,
    pub(super) name: Option<String>,
}

/// The client's sandbox.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SourceFacts {
    /// All endpoints of the sandbox.
    pub(super) endpoints: Vec<EndpointId>,
    /// The endpoint that has the default route.
    pub(super) default_route: Option<EndpointId>,
    /// Why the endpoint is not programmed as it should be.
    #[serde(rename = "trouble")]
    pub(super) programming_error: Option<String>,
    pub(super) dns: Option<DnsFacts>,
    /// How the sandbox's resolver files affect the look-up, if there was one.
    pub(super) resolution: Option<Resolution>,
    /// Whether its outbound traffic is blocked until Docker identifies its container.
    #[serde(default)]
    pub(super) awaits_identity: bool,
}

/// How the sandbox's own `resolv.conf` and `hosts` shaped a look-up.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Resolution {
    /// overlayd's resolver was asked for the name as it is.
    Direct,
    Hosts,
    /// The answer is for this name, which ends in a search domain.
    Searched(String),
    /// The result is from a server other than overlayd's resolver.
    Foreign(IpAddr),
    /// This server did not respond, and a later one did.
    Skipped(IpAddr),
    /// The files cannot be read, so overlayd's resolver was asked.
    Unreadable(String),
}

/// A look-up from inside a sandbox.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DnsFacts {
    /// The resolver does not even answer for a built-in name.
    NoResolver { keeper_responds: bool },
    /// The resolver works. The upstream servers are queried directly if the look-up failed or was
    /// slow.
    Lookup { reply: DnsReply, upstreams: Vec<(SocketAddr, DnsReply)> },
}

/// The result of a query for A and AAAA records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DnsReply {
    /// NOERROR, possibly without records.
    Addresses(Vec<IpAddr>),
    NxDomain,
    /// Any other response code.
    Error(u16),
    NoResponse,
}

impl DnsReply {
    pub(super) fn has_failed(&self) -> bool {
        matches!(self, Self::Error(_) | Self::NoResponse)
    }
}

/// Asks a host to open connections.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ConnectQuery {
    /// The endpoint to connect from. `None` means the host's own namespace.
    pub(super) client: Option<EndpointId>,
    pub(super) protocol: Protocol,
    /// A target without a port gets an ICMP echo request.
    pub(super) targets: Vec<(IpAddr, Option<u16>)>,
    /// For a traced attempt, the source port of the first target. The other targets count up.
    pub(super) first_port: Option<u16>,
}

/// Starts or finishes the nftables traces of one attempt on a host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TraceQuery {
    pub(super) nonce: [u8; 16],
    /// The namespaces to start tracing in. Empty to finish, which returns a result for each.
    pub(super) start: Vec<Table>,
    pub(super) network: Option<NetworkId>,
    pub(super) protocol: Protocol,
    pub(super) first_port: u16,
    /// The destination port before and after NAT. `None` means ICMP echo.
    pub(super) ports: Option<(u16, u16)>,
}

/// What the firewall of one namespace did with the probes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TraceFacts {
    pub(super) saw_request: bool,
    pub(super) saw_reply: bool,
    /// Whether the trace covers every rule of the namespace.
    pub(super) is_complete: bool,
    pub(super) drops: Vec<RuleDrop>,
}

/// A rule that dropped or rejected a probe.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RuleDrop {
    pub(super) chain: String,
    /// `None` for the chain's policy.
    pub(super) rule: Option<String>,
    pub(super) is_reply: bool,
    /// Whether the table is overlayd's own.
    pub(super) is_ours: bool,
}

/// The result of a connection attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The TCP handshake completed, or a UDP or ICMP reply arrived.
    Connected {
        micros: u32,
    },
    Refused,
    TimedOut,
    Error(String),
}

impl Outcome {
    pub(super) fn is_connected(&self) -> bool {
        matches!(self, Self::Connected { .. })
    }

    /// Whether a client would be left waiting.
    pub(super) fn hangs(&self) -> bool {
        *self == Self::TimedOut || matches!(self, Self::Error(error) if error == STALLED)
    }
}

/// Asks a host about its part of the path.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostQuery {
    pub(super) network: Option<NetworkId>,
    /// The hosts to probe through the network's tunnel.
    pub(super) peers: BTreeSet<NodeId>,
    /// Marks the tunnel probes of this diagnosis, on all hosts.
    pub(super) nonce: [u8; 16],
    pub(super) client: Option<EndpointId>,
    pub(super) servers: Vec<EndpointId>,
    pub(super) protocol: Protocol,
    pub(super) server_port: Option<u16>,
    /// The host port that should be bound.
    pub(super) published: Option<u16>,
    /// The interface that the port is confined to, and the address that the client connects to.
    #[serde(default)]
    pub(super) interface: Option<(String, IpAddr)>,
    /// The two ends of each flow that could take this host's fast path.
    #[serde(default)]
    pub(super) flows: Vec<[MacAddr; 2]>,
}

/// One host's part of the path.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HostFacts {
    /// The tunnel probe results, by peer. A peer is absent if the network is not programmed on this
    /// host, or if there is a `probe_error`.
    pub(super) tunnels: Vec<(NodeId, TunnelFacts)>,
    /// Why this host could not send a tunnel probe.
    pub(super) probe_error: Option<String>,
    /// How many of the query's flows take the fast path.
    pub(super) fast_flows: usize,
    #[serde(default)]
    pub(super) servers: Vec<(EndpointId, ServerState)>,
    /// Whether a tunnel failed while the keeper, which runs userspace WireGuard, does not respond.
    pub(super) wireguard_is_stopped: bool,
    /// The peers that get no new connections from this host, because its own probes fail.
    pub(super) avoided: BTreeSet<NodeId>,
    /// The peers whose tunnels pass through the hub.
    #[serde(default)]
    pub(super) relayed: BTreeSet<NodeId>,
    /// The hubs that this host does not use, because their link is down.
    #[serde(default)]
    pub(super) down_hubs: BTreeSet<NodeId>,
    /// The peers that get WireGuard even on a network that is not encrypted.
    #[serde(default)]
    pub(super) untrusted: BTreeSet<NodeId>,
    pub(super) forward_drops: Vec<ForwardDrop>,
    /// The chain that drops the tunnel's UDP port. It is looked for only if a peer's probes do not
    /// arrive.
    pub(super) input_drop: Option<InputDrop>,
    pub(super) conntrack: Vec<(Table, Result<ConntrackUsage, String>)>,
    pub(super) listeners: Vec<(EndpointId, Result<Vec<Listener>, String>)>,
    /// Why the published port is not bound.
    pub(super) port_error: Option<String>,
    /// Whether the query's interface lacks the query's address.
    #[serde(default)]
    pub(super) is_off_interface: bool,
}

/// Small and full-size echo requests through a tunnel, as one end saw them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct TunnelFacts {
    /// The round-trip time, if a small request was answered.
    pub(super) micros: Option<u32>,
    /// The working MTU, which is the size of the large requests.
    pub(super) mtu: u32,
    pub(super) large_answered: bool,
    /// Whether the peer's own small requests arrived.
    pub(super) received_small: bool,
    /// Whether the peer's own large requests arrived.
    pub(super) received_large: bool,
    /// Loss and latency. `None` without any reply.
    pub(super) quality: Option<LinkQuality>,
    /// Whether random loss could explain that no large request was answered.
    #[serde(default)]
    pub(super) large_is_unclear: bool,
}

/// Whether a server can serve. The kernel completes handshakes for one that cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ServerState {
    Running,
    /// Its cgroup is frozen.
    Paused,
    /// A signal or a debugger has stopped the listening process.
    Stopped,
    /// This many connections stay in the accept queue.
    NotAccepting(u32),
}

/// Another firewall's chain that drops forwarded traffic.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwardDrop {
    pub(super) chain: String,
    pub(super) outbound: bool,
    pub(super) inbound: bool,
    pub(super) ipv4: bool,
    pub(super) ipv6: bool,
    pub(super) command: String,
}

/// Another firewall's chain that drops everything sent to a UDP port.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InputDrop {
    pub(super) chain: String,
    pub(super) command: String,
}

/// The direction in which a host forwards between a network and the outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Inbound,
    Outbound,
}

/// The fill level of one namespace's conntrack table.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConntrackUsage {
    pub(super) count: u64,
    pub(super) max: u64,
}

/// A namespace on the path, with its own conntrack table and firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Table {
    Host,
    Network,
    Sandbox(EndpointId),
}

/// A listening socket in a sandbox.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    pub(super) process: Option<String>,
}

/// The most backends that one diagnosis probes.
pub(super) const MAX_SERVERS: usize = 16;
/// The most addresses that are taken from one look-up.
pub(super) const MAX_ADDRESSES: usize = 256;
/// The [`Outcome::Error`] of a half-open connection. A host with 0.5.0 could not decode a new
/// variant.
pub(super) const STALLED: &str = "nothing is acknowledged after the handshake";
