//! Network policies: which endpoints may reach which others inside a network.
//!
//! An endpoint that no policy targets is reachable from its whole network. An endpoint is
//! *isolated* (default deny) if a policy targets it, if its service has `allow_from`, or if its
//! network is isolated. It then accepts only the traffic that policies allow.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use types::spec::{Exposed, Party};
use types::{Hash, NetworkId, PolicyId};

use super::{Body, Kind, OnUnsupported};
use crate::extension::Extension;
use crate::level::Level;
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
}

impl PolicyBody {
    /// The maximum number of ports in one policy. Each is stored for every source endpoint.
    pub const MAX_PORTS: usize = 256;

    /// The id, derived from the content, so that creating the same policy twice yields one policy.
    pub fn id(&self) -> PolicyId {
        let said = wire::encode(&(&self.network, &self.from, &self.to, &self.ports));
        PolicyId::from_bytes(Hash::of(&[POLICY_DOMAIN, &said]).truncated())
    }

    /// Whether its ports are within [`MAX_PORTS`](Self::MAX_PORTS).
    pub fn is_bounded(&self) -> bool {
        let count = |ports: &Exposed| usize::from(ports.last.saturating_sub(ports.first)) + 1;
        self.ports.iter().map(count).sum::<usize>() <= Self::MAX_PORTS
    }
}

impl Extension for PolicyBody {}

impl Body for PolicyBody {
    const KIND: Kind = Kind::Policy;

    fn key(&self) -> Vec<u8> {
        self.id().as_bytes().to_vec()
    }

    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }

    fn level(&self) -> Level {
        if self.holds { Level::ENCRYPTION } else { Level::FIRST }
    }

    fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
        OnUnsupported::Suspend(vec![self.network])
    }
}

/// Formats as `web to db:5432/tcp`.
impl fmt::Display for PolicyBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.from, self.to)?;
        for (n, ports) in self.ports.iter().enumerate() {
            write!(f, "{}{ports}", if n == 0 { ":" } else { "," })?;
        }
        Ok(())
    }
}

const POLICY_DOMAIN: &[u8] = b"ovl-policy1";

#[cfg(test)]
mod tests {
    use super::*;
    use types::spec::Protocol;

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
