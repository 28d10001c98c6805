//! The records of endpoints, of a node's participation in a network, and of managers' rulings on
//! endpoint names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use types::spec::PublishedPort;
use types::{Hash, MacAddr, NetworkId};

use super::codec::body;
use super::{Body, ContainerDetails, Kind};
use crate::extension::extension;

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
    pub id: types::EndpointId,
    /// The network it is on.
    pub network: NetworkId,
    /// Its name, unique in the network. The endpoint that claims a name first holds it.
    pub name: Option<String>,
    /// Additional names, which need not be unique.
    pub aliases: Vec<String>,
    /// Its MAC address, which never changes.
    pub mac: MacAddr,
    /// Its IPv4 address, if the network has IPv4.
    pub ipv4: Option<Ipv4Addr>,
    /// Its IPv6 address, if the network has IPv6.
    pub ipv6: Option<Ipv6Addr>,
    /// Labels, for selection.
    pub labels: BTreeMap<String, String>,
    /// The service that it claims to belong to.
    pub service: Option<String>,
    /// Host ports of its node that forward to this endpoint only.
    pub ports: Vec<PublishedPort>,
    /// Its Docker container, if the network has discovery.
    #[serde(skip)]
    pub container: Option<Box<ContainerDetails>>,
}

impl EndpointBody {
    /// The addresses that it claims, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6))
    }

    /// Whether it has neither a name nor an alias, like a Docker container that has just started.
    pub fn is_unnamed(&self) -> bool {
        self.name.is_none() && self.aliases.is_empty()
    }

    /// The key by which name claims are compared: the network and the lower-case name.
    pub fn name_key(&self) -> Option<(NetworkId, String)> {
        Some((self.network, self.name.as_ref()?.to_lowercase()))
    }

    /// Identifies its name claim: a hash of the endpoint id, network and name. `None` without a
    /// name.
    pub fn name_claim(&self) -> Option<Hash> {
        let name = self.name.as_ref()?.to_lowercase();
        let id = self.id.as_bytes();
        let network = self.network.as_bytes();
        Some(Hash::of(&[NAME_DOMAIN, id, network, name.as_bytes()]))
    }
}

extension!(EndpointBody, tagged: [2 => container]);

impl Body for EndpointBody {
    const KIND: Kind = Kind::Endpoint;

    fn key(&self) -> Vec<u8> {
        self.id.as_bytes().to_vec()
    }

    fn parts(&self) -> usize {
        let container = self.container.as_ref().map_or(0, |container| container.parts());
        1 + self.aliases.len() + self.labels.len() + self.ports.len() + container
    }
}

/// A manager's rulings on claims to endpoint names. Each claim is identified by
/// [`EndpointBody::name_claim`]. Key: empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameHolders {
    /// Claims that the manager saw first, although competing claims have earlier timestamps.
    pub claims: BTreeSet<Hash>,
    /// Claims that lost their name to a later claim, because their host was unreachable.
    pub replaced: BTreeSet<Hash>,
}

impl NameHolders {
    /// The maximum number of claims in each set, so that the value fits into a record.
    pub const MAX: usize = 1_000;
}

body!(Participation, Participation, |this| this.network.as_bytes().to_vec());
body!(NameHolders, NameHolders, |_this| Vec::new());

const NAME_DOMAIN: &[u8] = b"ovl-name1";
