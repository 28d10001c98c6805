//! The keys by which endpoints are indexed.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::LazyLock;

use words::{MacAddr, NetworkId, NodeId};

use super::Endpoint;

/// An indexed attribute of an endpoint, as its record states it. Whether the endpoint is entitled to it is not checked.
#[derive(Clone, Copy, Debug, Hash)]
pub enum Tag<'a> {
    /// A name or an alias on a network, in whatever case.
    Name(NetworkId, &'a str),
    /// An address on a network.
    Address(NetworkId, IpAddr),
    /// A MAC on a network.
    Mac(NetworkId, MacAddr),
    /// The service that they say they are of, on a network.
    Service(NetworkId, &'a str),
    /// A label with its value, on a network.
    Label(NetworkId, &'a str, &'a str),
    /// Their node, on a network.
    Node(NetworkId, NodeId),
    /// Their node, if they publish ports there.
    Publishing(NodeId),
    /// Another holds their name, or a manager has said something of it.
    Disputed,
}

/// What stands for a tag in an index: 64 bits of a hash whose key is this process's own, so that nobody can make two alike.
pub(super) type Digest = u64;

impl<'a> Tag<'a> {
    /// All that an endpoint has.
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

    /// Those that an endpoint may lose to others, or has to share with them: its names, addresses and MAC.
    pub fn claimed(endpoint: &'a Endpoint) -> impl Iterator<Item = Self> {
        let body = &endpoint.body;
        let names = body.name.iter().chain(&body.aliases);
        names
            .map(|name| Self::Name(body.network, name))
            .chain(body.addresses().map(|address| Self::Address(body.network, address)))
            .chain([Self::Mac(body.network, body.mac)])
    }

    /// The same for tags that find the same, within this process.
    pub fn digest(self) -> Digest {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        match self {
            Self::Name(network, name) => KEY.hash_one(Tag::Name(network, &name.to_lowercase())),
            tag => KEY.hash_one(tag),
        }
    }
}
