//! The crate's input: the records of each network, and the networks that each sandbox can resolve.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::filter::NameFilter;

/// All data that this host's DNS servers answer from. It is transmitted as
/// [`ZonesChange`](crate::ZonesChange)s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zones {
    /// The zone of each network with a local endpoint, by a key that [`SandboxView::networks`]
    /// uses.
    pub networks: BTreeMap<String, Zone>,
    /// The view of each sandbox, by sandbox ID. Most views are equal, so sandboxes can share one.
    pub sandboxes: OrdMap<String, Arc<SandboxView>>,
    /// The TTL of records, in seconds.
    pub ttl: u32,
    /// The DNS servers for external names.
    pub upstreams: Upstreams,
}

/// The DNS records of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    /// The network's name: `web.app` is `web` on network `app`.
    pub name: String,
    /// The IPv4 and IPv6 addresses of each endpoint name and alias. Names are in lower case and may
    /// have several labels.
    pub names: OrdMap<String, Vec<IpAddr>>,
    /// PTR records. Each has a name of one endpoint or service.
    pub pointers: OrdMap<IpAddr, Arc<str>>,
    /// SRV data for the entries of [`names`](Self::names) that are services.
    pub services: OrdMap<String, ServiceRecords>,
    /// The names that resolve differently in a local sandbox, by sandbox ID. They are not part of
    /// the views, so that views stay shared.
    pub scopes: OrdMap<String, Scope>,
    /// The names that may appear in a scope, even if no scope contains them now. See
    /// [`SandboxView::unidentified`].
    pub scoped_names: OrdSet<String>,
}

/// The names of one network that have a different answer in one sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The sandbox's own addresses on the network.
    pub addresses: Vec<IpAddr>,
    /// The names, in lower case.
    pub names: BTreeMap<String, ScopedName>,
}

/// What a name resolves to in a [`Scope`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScopedName {
    /// The sandbox's own addresses, and no others.
    Own,
    /// The sandbox's own addresses, then the name's other addresses in the zone.
    OwnFirst,
    /// The records of another name in the zone. The link has no effect while the zone lacks that
    /// name.
    Link(String),
}

/// The SRV data of a service. There is one record for each port and target (RFC 2782).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecords {
    /// The service's ports.
    pub ports: Vec<SrvPortRange>,
    /// The SRV targets.
    pub targets: Vec<Target>,
}

/// A range of consecutive ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SrvPortRange {
    /// Their protocol, lower case, without its underscore.
    pub protocol: String,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
    /// The name of the first port, in lower case.
    pub name: Option<String>,
}

/// An SRV target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// One of the zone's names.
    pub name: String,
    /// The SRV weight.
    pub weight: u16,
}

/// The DNS settings of one sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxView {
    /// Keys of the zones of the networks it is attached to, in order of preference.
    pub networks: Vec<String>,
    /// Addresses of `host.overlayd.internal`.
    pub host: Vec<IpAddr>,
    /// Whether external names are forwarded. False if the sandbox is only on internal networks.
    pub forward: bool,
    /// Whether the sandbox also has a container engine's DNS server, which then gets the queries
    /// for external names.
    #[serde(default)]
    pub engine: bool,
    /// The sandbox's own upstream servers. If not empty, they replace [`Zones::upstreams`].
    #[serde(default)]
    pub upstreams: Upstreams,
    /// Whether the sandbox's services, and so its scopes, are not known yet. Queries for
    /// [`Zone::scoped_names`] then wait, and so do those for unknown task names and PTR records.
    #[serde(default)]
    pub unidentified: bool,
    /// Set if the sandbox may resolve only some external names. Those are forwarded upstream although
    /// `forward` and `engine` are false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<Arc<NameFilter>>,
}

/// The DNS servers for external names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstreams {
    /// The servers, in order. If empty, the host's `/etc/resolv.conf` is used, and reloaded when it
    /// changes.
    pub servers: Vec<SocketAddr>,
}
