//! The messages of the protocol between the agent and the keeper. The README shows a typical
//! exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use dns::ZonesChange;
use dns::server::{DomainSettings, UpstreamFailure};
use imbl::OrdMap;
use keeper_types::discovery::{Container, Network};
use serde::{Deserialize, Serialize};
use types::{Diff, EndpointId};

use super::ended::Lifetime;
use crate::file_id::FileId;
use crate::ports::HostPort;
use crate::tunnels::{Tunnels, TunnelsStatus};

/// The protocol version. It is incremented for every incompatible change.
pub(crate) const PROTOCOL: u32 = 6;
/// This build's overlayd version.
pub(crate) const BUILD: &str = env!("CARGO_PKG_VERSION");

/// A request from a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// The first request on a connection. Its format is the same in every version.
    Hello(ClientHello),
    /// Changes the zones.
    Zones(ZonesChange),
    /// Updates the records of the host's DNS server.
    Domain {
        /// The changes to the networks' zones.
        zones: ZonesChange,
        /// The other settings, if any has changed.
        settings: Option<DomainSettings>,
    },
    /// Starts a server on the attached sockets: a UDP socket and a TCP listener for DNS, or a
    /// single UDP socket for a network's liveness queries.
    Serve {
        /// The server's name: a sandbox name, or the result of [`network`] or [`host`].
        sandbox: String,
        /// Where its namespace is mounted.
        netns: PathBuf,
        /// Which namespace the sockets live in.
        id: FileId,
    },
    /// Closes a sandbox's sockets.
    Drop {
        /// The sandbox.
        sandbox: String,
    },
    /// Updates the endpoints' lifetimes.
    #[serde(rename = "lives")]
    Lifetimes(LifetimesChange),
    /// Replaces the configuration of the encrypted networks.
    Tunnels(Option<Tunnels>),
    /// Replaces the configuration of the link to the hub.
    Hub(Option<Tunnels>),
    /// Reserves host ports with the attached sockets, which are bound but not listening. The
    /// sockets are in the order of `ports`.
    Hold {
        /// The ports.
        ports: Vec<PortSockets>,
    },
    /// Closes the sockets of ports.
    Release {
        /// The ports.
        ports: BTreeSet<HostPort>,
    },
    /// Changes a discovery socket.
    Discovery {
        /// The network's name.
        network: String,
        /// The change.
        change: DiscoveryChange,
    },
    /// Stops the keeper. Its format is the same in every version.
    Stop,
}

/// A change to one network's discovery socket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DiscoveryChange {
    /// Replaces the state, and opens the socket if necessary.
    Whole(Network),
    /// Adds, replaces or removes containers, by ID.
    Containers(BTreeMap<String, Option<Arc<Container>>>),
    /// Closes the socket.
    Close,
}

impl DiscoveryChange {
    /// The change from the `old` state, which may be unknown, to the `new` one, if they differ.
    pub(crate) fn between(old: Option<&Network>, new: Option<&Network>) -> Option<Self> {
        let Some(new) = new else { return Some(Self::Close) };
        let Network { id, subnets, internal, containers, swarm } = new;
        let same = old.filter(|old| {
            (&old.id, &old.subnets, &old.internal, &old.swarm) == (id, subnets, internal, swarm)
        });
        let Some(old) = same else { return Some(Self::Whole(new.clone())) };
        let changed = old.containers.changed(containers);
        let changed: BTreeMap<_, _> =
            changed.map(|(id, [_, new])| (id.clone(), new.cloned())).collect();
        (!changed.is_empty()).then_some(Self::Containers(changed))
    }
}

/// A change to the lifetimes of this host's endpoints.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LifetimesChange {
    /// Whether this replaces the previous state completely.
    #[serde(default)]
    pub(crate) whole: bool,
    /// The removed endpoints.
    #[serde(default)]
    pub(crate) gone: Vec<EndpointId>,
    /// The added or changed endpoints.
    #[serde(default)]
    pub(crate) new: Vec<(EndpointId, Lifetime)>,
}

impl LifetimesChange {
    /// The change between two states. Without an old state, it is a full replacement.
    pub(crate) fn between(
        old: Option<&OrdMap<EndpointId, Lifetime>>,
        new: &OrdMap<EndpointId, Lifetime>,
    ) -> Self {
        let mut change = Self { whole: old.is_none(), ..Self::default() };
        for (id, [_, life]) in old.unwrap_or(&OrdMap::new()).changed(new) {
            match life {
                Some(life) => change.new.extend([(*id, life.clone())]),
                None => change.gone.extend([*id]),
            }
        }
        change
    }

    /// Whether it changes nothing.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The server name for a network. It cannot collide with a sandbox name, which has no slash.
pub(crate) fn network(vni: u32) -> String {
    format!("{NETWORK}{vni}")
}

/// The server name for the host's DNS server at an address.
pub(crate) fn host(listen: SocketAddr) -> String {
    format!("{HOST}{listen}")
}

/// The prefix of the host's server names.
pub(crate) const HOST: &str = "host/";
/// The prefix of a network's server name.
pub(crate) const NETWORK: &str = "net/";
/// The namespace of the host's DNS server.
pub(crate) const HOST_NETNS: &str = "/proc/self/ns/net";

/// A reply from the keeper.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    /// The reply to a hello. Its format is the same in every version.
    Hello(Box<KeeperHello>),
    /// The reply to a hello with a [`NamesQuery`]. The keeper then closes the connection.
    ResolvedNames(BTreeMap<IpAddr, String>),
    /// The reply to a [`NamesQuery`] for the denied names.
    DeniedNames(Vec<dns::server::DeniedName>),
    /// The reply to a [`NamesQuery`] for the names of lookups.
    Lookups(Vec<String>),
    /// The request succeeded.
    Done,
    /// The request failed.
    Refused {
        /// A human-readable reason.
        reason: String,
    },
}

/// The client's first message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClientHello {
    /// Its [`PROTOCOL`].
    pub(crate) protocol: u32,
    /// Its version of overlayd.
    pub(crate) build: String,
    /// Its role.
    pub(crate) role: Role,
    /// A query that is answered in place of the keeper's hello.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resolved_names: Option<NamesQuery>,
    /// Whether the client ignores [`KeeperHello::has_stale_proxy`], which costs a scan of `/proc`.
    /// An agent of 0.5.0 reads that field without asking for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) ignores_proxies: bool,
}

impl ClientHello {
    /// The hello of this build.
    pub(crate) fn new(role: Role) -> Self {
        Self {
            protocol: PROTOCOL,
            build: BUILD.to_owned(),
            role,
            resolved_names: None,
            ignores_proxies: true,
        }
    }
}

/// Asks which names a sandbox resolved to some addresses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct NamesQuery {
    /// The sandbox.
    pub(crate) sandbox: String,
    /// The addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// Asks for the names that `allow_to` denied instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) denied: bool,
    /// Asks for the names of SRV and similar lookups instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lookups: bool,
}

/// The role of a client.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Role {
    /// Configures the keeper. Only the most recently connected agent may do so.
    Agent,
    /// Reads the keeper's status, or stops it.
    Visitor,
}

/// The keeper's first message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeeperHello {
    /// Its [`PROTOCOL`].
    pub(crate) protocol: u32,
    /// Its version of overlayd.
    pub(crate) build: String,
    /// The keeper's pid.
    pub(crate) pid: u32,
    /// The sandboxes it serves, and which namespace each one's sockets live in.
    #[serde(default)]
    pub(crate) serving: BTreeMap<String, FileId>,
    /// The address at which this build listens in sandboxes. Without it, an agent of 0.5.0 reopens
    /// their sockets.
    #[serde(default)]
    pub(crate) socket: Option<SocketAddr>,
    /// The ports of the host that it holds.
    #[serde(default)]
    pub(crate) holding: BTreeSet<HostPort>,
    /// The state of the tunnels, if there are encrypted networks.
    #[serde(default)]
    pub(crate) tunnels: Option<TunnelsStatus>,
    /// The state of the link to the hub.
    #[serde(default)]
    pub(crate) hub: TunnelsStatus,
    /// The failing upstream DNS servers. Only visitors get them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) upstream_failures: Vec<UpstreamFailure>,
    /// The networks that have a discovery socket. Visitors get an empty set.
    #[serde(default)]
    pub(crate) discovery: BTreeSet<String>,
    /// Why the addresses of `allow_to` names cannot be admitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) admission_failure: Option<String>,
    /// The sandboxes that have no room for more addresses of `allow_to` names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) full_sandboxes: Vec<String>,
    /// Whether a proxy has yet to read a change from a discovery socket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_stale_proxy: bool,
}

impl KeeperHello {
    /// Whether the keeper has no sockets from an agent.
    pub(crate) fn is_idle(&self) -> bool {
        let has_hub = !self.hub.peers.is_empty();
        self.serving.is_empty() && self.holding.is_empty() && self.tunnels.is_none() && !has_hub
    }
}

/// How many sockets a port has: one for its address, or one per family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PortSockets {
    /// The port.
    pub(crate) port: HostPort,
    /// How many of the attached descriptors belong to this port.
    pub(crate) count: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every version must be able to read and write these messages.
    #[test]
    fn hello_and_stop_keep_their_shape() {
        let hello = Request::Hello(ClientHello {
            protocol: 1,
            build: "0.1.0".into(),
            ignores_proxies: false,
            ..ClientHello::new(Role::Visitor)
        });
        let text = r#"{"hello":{"protocol":1,"build":"0.1.0","role":"visitor"}}"#;
        assert_eq!(serde_json::to_string(&hello).expect("plain data"), text);
        assert_eq!(serde_json::to_string(&Request::Stop).expect("plain data"), r#""stop""#);
        assert_eq!(serde_json::to_string(&Reply::Done).expect("plain data"), r#""done""#);

        let later = r#"{"hello":{"protocol":9,"build":"2.0","pid":7,"more":[1]}}"#;
        let Reply::Hello(hello) = serde_json::from_str(later).expect("a later hello") else {
            panic!("a hello")
        };
        assert_eq!(
            (hello.protocol, hello.pid, hello.serving.len() + hello.holding.len()),
            (9, 7, 0)
        );
    }
}
