//! The records of networks: the immutable definition, the settings, the encryption and the removal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use types::spec::AllowList;
use types::{Hash, NetworkId, NodeId};

use super::codec::{body, on_unsupported};
use super::{Body, Claim, Kind, OnUnsupported};
use crate::extension::{self, Fields, extension};
use crate::level::Level;
use crate::record::{Draft, Record};

/// A network's immutable part. Its id is the truncated SHA-256 of the encoded value. Key: the id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkBody {
    /// The node that created it, which initially owns all its addresses.
    pub creator: NodeId,
    /// The CNM driver: [`OVERLAY`](Self::OVERLAY), or that of a physical network.
    pub driver: String,
    /// Its IPv4 subnet.
    pub subnet4: Option<Ipv4Net>,
    /// Its IPv6 subnet.
    pub subnet6: Option<Ipv6Net>,
    /// Its VXLAN network identifier.
    pub vni: u32,
    /// Whether its frames travel inside WireGuard only.
    pub encrypted: bool,
    /// Whether it has no external connectivity.
    pub internal: bool,
    /// Random bytes that make the id unique.
    pub nonce: [u8; 16],
    /// Its gateways, allocation ranges and reserved addresses.
    #[serde(skip)]
    pub plan: AddressPlan,
    /// The driver-specific mode in which a physical network's interfaces share their parent.
    #[serde(skip)]
    pub mode: String,
}

/// How a network's addresses are used. By default the first address of a subnet is the gateway, and
/// endpoints get the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPlan {
    /// Gateways, one of each family at most.
    pub gateways: BTreeSet<IpAddr>,
    /// The ranges from which endpoint addresses are allocated, at most one per family.
    pub ranges: BTreeSet<IpNet>,
    /// Reserved addresses, by name. They are not allocated to endpoints.
    pub aux: BTreeMap<String, IpAddr>,
}

impl NetworkBody {
    /// The driver name of overlay networks.
    pub const OVERLAY: &str = "overlay";

    /// The network's id, computed from this build's encoding of the value.
    pub fn id(&self) -> NetworkId {
        Self::id_of(&extension::encode(self, Fields::default()))
    }

    /// The network id of an encoded value. It covers fields that this build does not know.
    pub(crate) fn id_of(value: &[u8]) -> NetworkId {
        NetworkId::from_bytes(Hash::of(&[value]).truncated())
    }

    /// Whether its endpoints attach directly to a network of the hosts, without tunnels.
    pub fn is_physical(&self) -> bool {
        self.driver != Self::OVERLAY
    }
}

extension!(NetworkBody, positional: [plan as plain, mode as plain]);

impl Body for NetworkBody {
    const KIND: Kind = Kind::Network;

    fn key(&self) -> Vec<u8> {
        self.id().as_bytes().to_vec()
    }

    fn matches_key(&self, record: &Record) -> bool {
        Self::id_of(record.value()).as_bytes() == record.key()
    }

    fn on_unsupported(&self, record: &Record) -> OnUnsupported {
        OnUnsupported::Suspend(vec![Self::id_of(record.value())])
    }

    fn draft_with(&self, unknown: Fields) -> Draft {
        let value = extension::encode(self, unknown);
        let key = Self::id_of(&value).as_bytes().to_vec();
        Draft { kind: Self::KIND as u16, key, value: Some(value) }
    }
}

/// A network's name and its mutable settings. Key: the network's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// The network.
    pub network: NetworkId,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// Its name. The network that claims a name first holds it.
    pub name: String,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// MTU of its endpoints in bytes, if not computed.
    pub mtu: Option<u16>,
    /// The node that requested the network.
    pub requested_by: NodeId,
    /// Whether its endpoints reach each other only as policies allow.
    #[serde(skip)]
    pub isolated: bool,
    /// Whether hosts record the connections between endpoints, for `overlayd policy learn`.
    #[serde(skip)]
    pub watched: bool,
    /// Whether multicast and broadcast go to all hosts.
    #[serde(skip)]
    pub multicast: bool,
    /// Whether every host can reach its endpoints, including hosts that have no endpoint on it.
    #[serde(skip)]
    pub hosts: bool,
    /// The parent interface of a physical network on each host.
    #[serde(skip)]
    pub parents: Parents,
    /// Routes for its endpoints: each destination prefix, with the name of the endpoint that is the
    /// next hop.
    #[serde(skip)]
    pub routes: BTreeMap<IpNet, String>,
    /// The egress nodes for outbound traffic, in order of preference. If empty, traffic leaves
    /// through each endpoint's own host.
    #[serde(skip)]
    pub egress: Vec<NodeId>,
    /// Whether DNS omits the IPv6 addresses of names that have an IPv4 address.
    #[serde(skip)]
    pub ipv4_only_dns: bool,
    /// Whether hosts serve its containers on a read-only Docker API socket.
    #[serde(skip)]
    pub discovery: bool,
    /// The label prefixes that discovery shows in addition to those of [`types::proxy_labels`].
    #[serde(skip)]
    pub discovery_labels: BTreeSet<String>,
    /// The claim to its name that an earlier revision made.
    #[serde(skip)]
    pub prior_claim: Option<Claim>,
    /// What its containers may connect to outside their networks; anything if `None`.
    #[serde(skip)]
    pub allow_to: Option<AllowList>,
}

impl NetworkSettings {
    /// The first revision of a network's settings, with defaults for everything but the name.
    pub fn new(network: NetworkId, name: impl Into<String>, requested_by: NodeId) -> Self {
        Self {
            network,
            revision: 1,
            name: name.into(),
            labels: BTreeMap::new(),
            mtu: None,
            requested_by,
            isolated: false,
            watched: false,
            multicast: false,
            hosts: false,
            parents: Parents::default(),
            routes: BTreeMap::new(),
            egress: Vec::new(),
            ipv4_only_dns: false,
            discovery: false,
            discovery_labels: BTreeSet::new(),
            prior_claim: None,
            allow_to: None,
        }
    }

    /// Whether discovery on this network shows the label `key`.
    pub fn is_discovery_label(&self, key: &str) -> bool {
        // These hashes cover a container's secrets, so they would let a reader test guesses.
        const HASHES: [&str; 2] = ["io.overlayd.version", "com.docker.compose.config-hash"];
        types::proxy_labels::matches(key, &self.discovery_labels) && !HASHES.contains(&key)
    }
}

/// The parent interfaces that attach hosts to a physical network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parents {
    /// The default, for hosts without an entry in `by_node`.
    pub everywhere: String,
    /// Overrides, by node name.
    pub by_node: BTreeMap<String, String>,
    /// The node id that each name in `by_node` is bound to. An unbound name applies to whichever
    /// node currently has that name.
    #[serde(skip)]
    pub ids: BTreeMap<String, NodeId>,
}

impl Parents {
    /// The parent interface of the node with this id and current name; `None` if it has none.
    ///
    /// A name is released when its node is no longer a member, so that a reinstalled host gets its
    /// interface again.
    pub fn interface_for(
        &self,
        id: NodeId,
        name: &str,
        is_member: impl Fn(&NodeId) -> bool,
    ) -> Option<&str> {
        let bound = self.ids.iter().find(|(_, node)| **node == id).map(|(key, _)| key.as_str());
        let key = bound.or(Some(name).filter(|name| !self.ids.get(*name).is_some_and(&is_member)));
        let own = key.and_then(|key| self.by_node.get(key)).unwrap_or(&self.everywhere);
        Some(own.as_str()).filter(|own| !own.is_empty())
    }
}

extension!(
    NetworkSettings,
    positional: [
        isolated as plain, watched as plain, multicast as plain, hosts as plain,
        parents as plain, routes as plain, egress as plain
    ],
    tagged: [
        2 => parents.ids,
        4 => ipv4_only_dns,
        6 => discovery,
        8 => discovery_labels,
        10 => prior_claim,
        11 => allow_to
    ]
);

impl Body for NetworkSettings {
    const KIND: Kind = Kind::NetworkSettings;

    fn key(&self) -> Vec<u8> {
        self.network.as_bytes().to_vec()
    }

    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }

    fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
        OnUnsupported::Suspend(vec![self.network])
    }
}

/// Encrypts a network that was created without encryption. Key: the network's id.
///
/// It is not a field of the settings, because a concurrent edit could then undo it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkEncryption {
    /// The network.
    pub network: NetworkId,
}

body!(
    NetworkEncryption,
    NetworkEncryption,
    |encryption| encryption.network.as_bytes().to_vec(),
    fn level(&self) -> Level {
        Level::PATHS
    }
);

/// Removes a network permanently. Key: the network's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRemoval {
    /// The network.
    pub network: NetworkId,
}

body!(
    NetworkRemoval, NetworkRemoval, |removal| removal.network.as_bytes().to_vec(),
    on_unsupported!(Apply);
);
