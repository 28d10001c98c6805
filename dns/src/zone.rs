//! The crate's input: the names of each network, and which networks each sandbox sees.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// Everything that this host's resolvers answer from. It travels as [`ZonesChange`](crate::ZonesChange)s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zones {
    /// The zone of each network with a local endpoint, by a key that [`SandboxView::networks`] uses.
    pub networks: BTreeMap<String, Zone>,
    /// What each sandbox sees, by the sandbox's id. Most see the same.
    pub sandboxes: OrdMap<String, Arc<SandboxView>>,
    /// Lifetime of an answer, in seconds.
    pub ttl: u32,
    /// Where everything else is asked.
    pub upstreams: Upstreams,
}

/// The names of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    /// The network's name: `web.app` is `web` on network `app`.
    pub name: String,
    /// Addresses of both families by name, lower case, one label or more. Endpoint names and aliases.
    pub names: OrdMap<String, Vec<IpAddr>>,
    /// What an address is called in PTR answers; names an endpoint, not an alias.
    pub pointers: OrdMap<IpAddr, String>,
    /// What SRV answers below those of [`names`](Self::names) that are a service's.
    pub services: OrdMap<String, Served>,
}

/// The ports of a service, and where they are reached: each port at each target (RFC 2782).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// Its ports.
    pub ports: Vec<ServedPorts>,
    /// Where it is reached.
    pub targets: Vec<Target>,
}

/// A run of consecutive ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServedPorts {
    /// Their protocol, lower case, without its underscore.
    pub protocol: String,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
    /// What the first port is called, lower case.
    pub name: Option<String>,
}

/// Where a service is reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// One of the zone's names.
    pub name: String,
    /// Its share, relative to the others'.
    pub weight: u16,
}

/// What one sandbox sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxView {
    /// Keys of the zones of the networks it is attached to, in order of preference.
    pub networks: Vec<String>,
    /// Addresses of `host.overlayd.internal`.
    pub host: Vec<IpAddr>,
    /// Whether what is not ours is forwarded; not on a sandbox that has internal networks only.
    pub forward: bool,
    /// Whether a container engine has a name server there too: what is not ours is its to answer or to forward.
    #[serde(default)]
    pub engine: bool,
    /// Where this sandbox's questions about anything else go, if there are any.
    #[serde(default)]
    pub upstreams: Upstreams,
}

/// Where what is not ours is asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstreams {
    /// Name servers; empty means the host's `/etc/resolv.conf`, re-read when it changes.
    pub servers: Vec<SocketAddr>,
}
