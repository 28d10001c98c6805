//! A service as a plan has it: checked, with its networks found.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::compose;
use gossip::service::ServiceSpec;
use gossip::{NetworkId, NodeId, ServiceId};

/// A service to create or to update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The one to update.
    pub existing: Option<ServiceId>,
    /// What is asked for.
    pub spec: ServiceSpec,
    /// Its networks.
    pub networks: BTreeMap<NetworkRef, OnNetwork>,
    /// The nodes whose endpoints serve it; all if empty.
    pub nodes: BTreeSet<NodeId>,
    /// Which of its ports were chosen now, and out of what.
    pub chosen: BTreeMap<usize, String>,
}

/// A network that is there, or is about to be.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkRef {
    /// It is there.
    Known(NetworkId),
    /// It is created first, with this name.
    New(String),
}

/// A service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnNetwork {
    /// Further names.
    pub aliases: BTreeSet<String>,
    /// The virtual IPv4 address that it has and keeps.
    pub vip4: Option<Ipv4Addr>,
    /// The virtual IPv6 address that it has and keeps.
    pub vip6: Option<Ipv6Addr>,
    /// Virtual addresses to take.
    pub take: Vec<IpAddr>,
    /// Whether virtual addresses have to be taken, of a family not kept.
    pub lacks_vip: bool,
}

/// Whether a service selects as one does that says nothing.
pub(super) fn selects_by_default(spec: &ServiceSpec) -> bool {
    // Compose's key may have capitals, which the name has not
    let key = spec.select.iter().find_map(|selector| selector.labels.get(compose::SERVICE));
    let key = key.filter(|key| key.to_lowercase() == spec.name).unwrap_or(&spec.name);
    let project = spec.project.as_deref().unwrap_or_default();
    spec.select == compose::default_select(project, key, &spec.name)
}
