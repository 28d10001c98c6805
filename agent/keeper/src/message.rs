//! The messages of the protocol between the agent and the keeper. The README shows a typical exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use dns::ZonesChange;
use dns::server::{DomainSettings, UpstreamFailure};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use words::{Diff, EndpointId};

use super::ended::Lifetime;
use crate::file_id::FileId;
use crate::ports::HostPort;
use crate::tunnels::{Tunnels, TunnelsStatus};

/// Version of the protocol; one more for every change that the other side would not understand.
pub(crate) const PROTOCOL: u32 = 6;
/// Version of overlayd that this is.
pub(crate) const BUILD: &str = env!("CARGO_PKG_VERSION");

/// What a client asks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// The first of a connection. The same in every version.
    Hello(ClientHello),
    /// Changes the zones.
    Zones(ZonesChange),
    /// Changes the names that this host is answered.
    Domain {
        /// What of the networks' zones.
        zones: ZonesChange,
        /// All else, if any of it changes.
        settings: Option<DomainSettings>,
    },
    /// Answers on sockets that come with it: names in a sandbox or on this host on two, UDP, and TCP that listens; in a network what has ended
    /// here, on one of UDP.
    Serve {
        /// The sandbox, the network as [`network`] has it, or this host as [`host`] has it.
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
    /// Changes what endpoints live as long as.
    Lives(LivesChange),
    /// Carries encrypted networks, and no others.
    Tunnels(Option<Tunnels>),
    /// Holds ports of the host by sockets that come with it, in the order of the ports: bound, and that is all.
    Hold {
        /// The ports.
        ports: Vec<PortSockets>,
    },
    /// Closes the sockets of ports.
    Release {
        /// The ports.
        ports: BTreeSet<HostPort>,
    },
    /// Ends the keeper. The same in every version.
    Stop,
}

/// What endpoints of this host live as long as, where that changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LivesChange {
    /// All that were known before are gone.
    #[serde(default)]
    pub(crate) whole: bool,
    /// Those that are gone.
    #[serde(default)]
    pub(crate) gone: Vec<EndpointId>,
    /// Those that are new or live otherwise.
    #[serde(default)]
    pub(crate) new: Vec<(EndpointId, Lifetime)>,
}

impl LivesChange {
    /// What leads from one state to the next; from none if nothing is known of it.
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

/// The name by which a network is served: no sandbox has a slash in its own.
pub(crate) fn network(vni: u32) -> String {
    format!("{NETWORK}{vni}")
}

/// The name by which this host is served at an address.
pub(crate) fn host(listen: SocketAddr) -> String {
    format!("{HOST}{listen}")
}

/// With this begins the name by which this host is served.
pub(crate) const HOST: &str = "host/";
/// The prefix of the name that a network is served under.
pub(crate) const NETWORK: &str = "net/";
/// The namespace that this host is served in.
pub(crate) const HOST_NETNS: &str = "/proc/self/ns/net";

/// What the keeper replies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    /// To a hello. The same in every version.
    Hello(KeeperHello),
    /// To a hello that has a [`NamesQuery`]. The keeper then closes the connection.
    ResolvedNames(BTreeMap<IpAddr, String>),
    /// It is done.
    Done,
    /// It is not done, and why.
    Refused {
        /// A human-readable reason.
        reason: String,
    },
}

/// How a client introduces itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClientHello {
    /// Its [`PROTOCOL`].
    pub(crate) protocol: u32,
    /// Its version of overlayd.
    pub(crate) build: String,
    /// What it wants.
    pub(crate) role: Role,
    /// A query that is answered in place of the keeper's hello. It is a field and not a request, because older keepers ignore
    /// unknown fields, but close the connection on an unknown request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resolved_names: Option<NamesQuery>,
}

impl ClientHello {
    /// The hello of this build.
    pub(crate) fn new(role: Role) -> Self {
        Self { protocol: PROTOCOL, build: BUILD.to_owned(), role, resolved_names: None }
    }
}

/// Asks which names a sandbox resolved to some addresses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct NamesQuery {
    /// The sandbox.
    pub(crate) sandbox: String,
    /// The addresses.
    pub(crate) addresses: Vec<IpAddr>,
}

/// What a client wants.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Role {
    /// To say what is served. The latest one to connect does.
    Agent,
    /// To look, or to end the keeper.
    Visitor,
}

/// How the keeper introduces itself.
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
    /// Where the sockets in sandboxes are that it was made for; earlier ones do not say.
    #[serde(default)]
    pub(crate) socket: Option<SocketAddr>,
    /// The ports of the host that it holds.
    #[serde(default)]
    pub(crate) holding: BTreeSet<HostPort>,
    /// How it goes with encrypted networks, if there are any.
    #[serde(default)]
    pub(crate) tunnels: Option<TunnelsStatus>,
    /// The failing upstream DNS servers. Only visitors get them, and older keepers send none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) upstream_failures: Vec<UpstreamFailure>,
}

impl KeeperHello {
    /// Whether the keeper has no sockets of the agent's.
    pub(crate) fn is_idle(&self) -> bool {
        self.serving.is_empty() && self.holding.is_empty() && self.tunnels.is_none()
    }
}

/// How many sockets a port has: one for its address, or one per family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PortSockets {
    /// The port.
    pub(crate) port: HostPort,
    /// How many of the descriptors are its own.
    pub(crate) count: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What every version must go on to read and write.
    #[test]
    fn hello_and_stop_keep_their_shape() {
        let hello = Request::Hello(ClientHello {
            protocol: 1,
            build: "0.1.0".into(),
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
