//! The keys by which endpoints are indexed.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::LazyLock;

use types::{MacAddr, NetworkId, NodeId};

use super::Endpoint;

/// An indexed attribute of an endpoint, as its record states it. Whether the endpoint is entitled
/// to it is not checked.
#[derive(Clone, Copy, Debug, Hash)]
pub enum Tag<'a> {
    /// A name or an alias on a network, ignoring case.
    Name(NetworkId, &'a str),
    /// An address on a network.
    Address(NetworkId, IpAddr),
    /// A MAC on a network.
    Mac(NetworkId, MacAddr),
    /// The service that the endpoint claims to belong to, on a network.
    Service(NetworkId, &'a str),
    /// A label with its value, on a network.
    Label(NetworkId, &'a str, &'a str),
    /// The endpoint's node, on a network.
    Node(NetworkId, NodeId),
    /// The endpoint's node, if the endpoint publishes ports.
    Publishing(NodeId),
    /// The endpoint's name is conflicted, or a manager has ruled on it.
    Disputed,
}

/// A tag's 64-bit hash in the index. The hash key is random per process, so an attacker cannot
/// construct collisions.
pub(super) type Digest = u64;

impl<'a> Tag<'a> {
    /// All tags of an endpoint.
    pub(super) fn all(endpoint: &'a Endpoint) -> impl Iterator<Item = Self> {
        let Endpoint { node, body, first_for, replaced_for, conflict, .. } = endpoint;
        let is_disputed = conflict.is_some() || !first_for.is_empty() || !replaced_for.is_empty();
        let single = [
            Some(Self::Node(body.network, *node)),
            body.service.as_deref().map(|service| Self::Service(body.network, service)),
            (!body.ports.is_empty()).then_some(Self::Publishing(*node)),
            is_disputed.then_some(Self::Disputed),
        ];
        let labels = body.labels.iter().map(|(key, value)| Self::Label(body.network, key, value));
        Self::claimed(endpoint).chain(single.into_iter().flatten()).chain(labels)
    }

    /// The tags that other endpoints may also claim: names, addresses and the MAC.
    pub fn claimed(endpoint: &'a Endpoint) -> impl Iterator<Item = Self> {
        let body = &endpoint.body;
        let names = body.name.iter().chain(&body.aliases);
        names
            .map(|name| Self::Name(body.network, name))
            .chain(body.addresses().map(|address| Self::Address(body.network, address)))
            .chain([Self::Mac(body.network, body.mac)])
    }

    /// The tag's hash, which is stable only within this process. Names are hashed in lower case.
    pub fn digest(self) -> Digest {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        match self {
            Self::Name(network, name) => KEY.hash_one(Tag::Name(network, &name.to_lowercase())),
            tag => KEY.hash_one(tag),
        }
    }
}
