//! Network policies: which endpoints may reach which others inside a network.
//!
//! An endpoint that no policy targets is reachable from its whole network. An endpoint is
//! *isolated* (default deny) if a policy targets it, if its service has `allow_from`, or if its
//! network is isolated. It then accepts only the traffic that policies allow.
//!
//! A policy with `allow_to` or `sources` restricts traffic across the network's border instead. It
//! isolates no endpoint, and allows nothing inside the network.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use types::spec::{AllowList, Exposed, Party, SourceList};
use types::{Hash, NetworkId, PolicyId};

use super::{Body, Kind, OnUnsupported};
use crate::extension::extension;
use crate::record::Record;
use crate::wire;

/// Allows one party of a network to reach another. Key: its id. Among the records for one id, the
/// highest (revision, HLC, NodeId) wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyBody {
    /// The network.
    pub network: NetworkId,
    /// The source.
    pub from: Party,
    /// The destination.
    pub to: Party,
    /// The allowed destination ports. If empty, all ports and protocols are allowed.
    pub ports: BTreeSet<Exposed>,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// Whether the policy is active; `false` once it is deleted.
    pub holds: bool,
    /// What `from` may connect to outside its networks. `to` is then [`Party::Everyone`].
    #[serde(skip)]
    pub allow_to: Option<AllowList>,
    /// The clients that may connect to the ports that `to` publishes. `ports` are then published
    /// ports, and `from` is [`Party::Everyone`].
    #[serde(skip)]
    pub sources: Option<SourceList>,
}

impl PolicyBody {
    /// The maximum number of ports in one policy. Each is stored for every source endpoint.
    pub const MAX_PORTS: usize = 256;

    /// The first revision of a policy without a list.
    pub fn new(network: NetworkId, from: Party, to: Party, ports: BTreeSet<Exposed>) -> Self {
        Self { network, from, to, ports, revision: 1, holds: true, allow_to: None, sources: None }
    }

    /// Whether it has `allow_to` or `sources`.
    pub fn is_list(&self) -> bool {
        self.allow_to.is_some() || self.sources.is_some()
    }

    /// The party that it restricts.
    pub fn target(&self) -> &Party {
        if self.allow_to.is_some() { &self.from } else { &self.to }
    }

    /// The id, derived from the content, so that creating the same policy twice yields one policy.
    pub fn id(&self) -> PolicyId {
        let mut content = wire::encode(&(&self.network, &self.from, &self.to, &self.ports));
        if self.is_list() {
            content.extend(wire::encode(&(&self.allow_to, &self.sources)));
        }
        PolicyId::from_bytes(Hash::of(&[POLICY_DOMAIN, &content]).truncated())
    }

    /// Whether its ports are within [`MAX_PORTS`](Self::MAX_PORTS).
    pub fn is_bounded(&self) -> bool {
        let count = |ports: &Exposed| usize::from(ports.last.saturating_sub(ports.first)) + 1;
        self.ports.iter().map(count).sum::<usize>() <= Self::MAX_PORTS
    }
}

extension!(
    PolicyBody,
    tagged: [1 => allow_to, 3 => sources]
);

impl Body for PolicyBody {
    const KIND: Kind = Kind::Policy;

    fn key(&self) -> Vec<u8> {
        self.id().as_bytes().to_vec()
    }

    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }

    fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
        OnUnsupported::Suspend(vec![self.network])
    }
}

/// Formats as `web to db:5432/tcp`, `web outbound to example.com:443` or
/// `web:8080/tcp from sources 192.0.2.0/24`.
impl fmt::Display for PolicyBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(list) = &self.allow_to {
            return write!(f, "{} outbound to {}", self.from, abridged(list.entries()));
        }
        if self.sources.is_none() {
            write!(f, "{} to ", self.from)?;
        }
        write!(f, "{}", self.to)?;
        for (n, ports) in self.ports.iter().enumerate() {
            write!(f, "{}{ports}", if n == 0 { ":" } else { "," })?;
        }
        let Some(list) = &self.sources else { return Ok(()) };
        write!(f, " from sources {}", abridged(list.ranges()))
    }
}

fn abridged(entries: &BTreeSet<impl ToString>) -> String {
    let shown: Vec<_> = entries.iter().take(3).map(ToString::to_string).collect();
    match entries.len() - shown.len() {
        0 if shown.is_empty() => "none".into(),
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

const POLICY_DOMAIN: &[u8] = b"ovl-policy1";

#[cfg(test)]
mod tests {
    use super::*;
    use types::spec::Protocol;

    #[test]
    fn a_list_is_part_of_the_id_and_the_text() {
        let web = || Party::Named("web".into());
        let plain = PolicyBody::new(NetworkId::from_bytes([1; 16]), web(), web(), [].into());
        let to =
            |texts: &[&str]| PolicyBody { allow_to: AllowList::parse(texts).ok(), ..plain.clone() };
        let from =
            |texts: &[&str]| PolicyBody { sources: SourceList::parse(texts).ok(), ..plain.clone() };
        let all = [
            (plain.clone(), "web to web"),
            (to(&[]), "web outbound to none"),
            (to(&["a:1", "b", "c", "d"]), "web outbound to a:1, b, c and 1 more"),
            (from(&[]), "web from sources none"),
            (from(&["10.0.0.0/8"]), "web from sources 10.0.0.0/8"),
        ];
        let mut ids = BTreeSet::new();
        for (policy, text) in all {
            assert_eq!(policy.to_string(), text);
            assert!(ids.insert(policy.id()), "{text}");
        }
    }

    #[test]
    fn equal_rules_have_the_same_policy_id() {
        let port = |first, last| Exposed { first, last, protocol: Protocol::Tcp };
        let policy = PolicyBody {
            network: NetworkId::from_bytes([1; 16]),
            from: Party::Everyone,
            to: Party::Named("db".into()),
            ports: [port(5432, 5432)].into(),
            revision: 1,
            holds: true,
            allow_to: None,
            sources: None,
        };
        let again = PolicyBody { revision: 7, holds: false, ..policy.clone() };
        assert_eq!(policy.id(), again.id());
        assert_eq!(policy.to_string(), "* to db:5432/tcp");
        let other = PolicyBody { ports: [port(1, 256)].into(), ..policy.clone() };
        assert_ne!(policy.id(), other.id());
        assert!(other.is_bounded());
        assert!(!PolicyBody { ports: [port(1, 257)].into(), ..policy }.is_bounded());
    }
}
