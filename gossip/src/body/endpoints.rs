//! The records of endpoints, of a node's participation in a network, and of managers' rulings on endpoint names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use words::spec::PublishedPort;
use words::{Hash, MacAddr, NetworkId};

use super::codec::body;
use super::{Body, Kind};
use crate::extension::Extension;

/// Declares that this node participates in a network. Key: the network's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Participation {
    /// The network.
    pub network: NetworkId,
}

/// An interface of a sandbox on this node. Key: the endpoint's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointBody {
    /// Its id.
    pub id: words::EndpointId,
    /// The network it is on.
    pub network: NetworkId,
    /// Its name, unique in the network; the first to claim it holds it.
    pub name: Option<String>,
    /// Further names, shared freely.
    pub aliases: Vec<String>,
    /// Fixed for its life.
    pub mac: MacAddr,
    /// Its IPv4 address, if the network has IPv4.
    pub ipv4: Option<Ipv4Addr>,
    /// Its IPv6 address, if the network has IPv6.
    pub ipv6: Option<Ipv6Addr>,
    /// Labels, for selection.
    pub labels: BTreeMap<String, String>,
    /// The service it says it belongs to.
    pub service: Option<String>,
    /// Host ports of its node that forward to this endpoint only.
    pub ports: Vec<PublishedPort>,
}

impl EndpointBody {
    /// The addresses that it claims, that of IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6))
    }

    /// Its name as claims to it are compared: where, and in lower case.
    pub fn name_key(&self) -> Option<(NetworkId, String)> {
        Some((self.network, self.name.as_ref()?.to_lowercase()))
    }

    /// What tells its claim to its name from all others: who claims which name where. `None` without a name.
    pub fn name_claim(&self) -> Option<Hash> {
        let name = self.name.as_ref()?.to_lowercase();
        let (id, network) = (self.id.as_bytes(), self.network.as_bytes());
        Some(Hash::of(&[NAME_DOMAIN, id, network, name.as_bytes()]))
    }
}

impl Extension for EndpointBody {}

impl Body for EndpointBody {
    const KIND: Kind = Kind::Endpoint;

    fn key(&self) -> Vec<u8> {
        self.id.as_bytes().to_vec()
    }

    fn parts(&self) -> usize {
        1 + self.aliases.len() + self.labels.len() + self.ports.len()
    }
}

/// A manager's rulings on claims to endpoint names. Each claim is identified by [`EndpointBody::name_claim`]. Key: empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameHolders {
    /// Claims that came first, although others are dated before them.
    pub claims: BTreeSet<Hash>,
    /// Claims that gave way to later ones, since nothing of their hosts answered any more.
    pub replaced: BTreeSet<Hash>,
}

impl NameHolders {
    /// Claims of each kind that fit into a record.
    pub const MAX: usize = 1_000;
}

body!(Participation, Participation, |this| this.network.as_bytes().to_vec());
body!(NameHolders, NameHolders, |_this| Vec::new());

const NAME_DOMAIN: &[u8] = b"ovl-name1";
