//! The records in which a node describes itself: addresses, keys, lease and host networks.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::codec::body;
use super::{Body, Kind};
use crate::extension::extension;
use crate::keys::SealPublicKey;
use crate::level::Level;

/// A node's description of itself: name, addresses, datagram key and version. Key: empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Its name, a label.
    pub name: String,
    /// Underlay address, and the port of gossip.
    pub advertise: SocketAddr,
    /// Fallback addresses, in order of preference.
    #[serde(skip)]
    pub others: Vec<SocketAddr>,
    /// Its public key for encrypting SWIM datagrams.
    pub seal: SealPublicKey,
    /// Its overlayd version.
    pub version: String,
    /// The highest protocol level that it supports; `None` in a record without this field.
    #[serde(skip)]
    pub level: Option<Level>,
    /// Its end of the link to the hub, while the cluster has one.
    #[serde(skip)]
    pub hub_link: Option<HubLink>,
}

/// A node's end of the WireGuard link to the [`Hub`](crate::Hub).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubLink {
    /// The public half of its [`hub_key`](crate::SealKey::hub_key).
    pub key: SealPublicKey,
    /// The port that its agent listens on. NAT may forward another advertised port to it.
    pub gossip_port: u16,
}

impl NodeFacts {
    /// The maximum number of fallback addresses. Any more are ignored.
    pub const MAX_OTHERS: usize = 3;

    /// Its advertised addresses, in order of preference.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        [self.advertise].into_iter().chain(self.others.iter().copied())
    }
}

/// This node's WireGuard public key, for encrypted networks. Key: empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelKey {
    /// Its static WireGuard public key.
    pub key: SealPublicKey,
}

/// Declares that a worker leaves the cluster by itself when no manager has responded for the lease
/// duration. Key: empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease duration, in seconds.
    pub seconds: u32,
}

impl Lease {
    /// The allowed durations, in seconds.
    pub const SECONDS: std::ops::RangeInclusive<u32> = 10..=30 * 86_400;
}

/// The routes and DNS resolvers of a node's host, which overlay subnets must not overlap. Key:
/// empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostNetworks {
    /// Destinations of its routes, without default routes.
    pub routes: Vec<IpNet>,
    /// Its DNS resolvers.
    pub resolvers: Vec<IpAddr>,
}

impl HostNetworks {
    /// The maximum number of routes.
    pub const MAX_ROUTES: usize = 64;
    /// The maximum number of resolvers.
    pub const MAX_RESOLVERS: usize = 8;

    /// Truncates both lists to their limits.
    #[must_use]
    pub fn cut(mut self) -> Self {
        self.routes.truncate(Self::MAX_ROUTES);
        self.resolvers.truncate(Self::MAX_RESOLVERS);
        self
    }
}

extension!(
    NodeFacts,
    positional: [others as plain],
    tagged: [2 => level, 4 => hub_link]
);

impl Body for NodeFacts {
    const KIND: Kind = Kind::NodeFacts;

    fn key(&self) -> Vec<u8> {
        Vec::new()
    }
}

body!(HostNetworks, HostNetworks, |_this| Vec::new());
body!(Lease, Lease, |_this| Vec::new());
body!(TunnelKey, TunnelKey, |_this| Vec::new());
