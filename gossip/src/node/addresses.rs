//! Chooses the address to use for each member. A member may advertise several addresses, not all of
//! which are reachable from here. A member behind NAT is reachable at none of them, only through
//! the NAT mapping that it keeps alive.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use types::NodeId;

use super::interface::Environment;
use crate::body::NodeFacts;

/// The address at which each member was last heard.
#[derive(Debug, Default)]
pub(super) struct PeerAddresses {
    heard: HashMap<NodeId, (SocketAddr, Instant)>,
    /// The members behind NAT, and when each needs its next keepalive.
    keepalives: BTreeMap<NodeId, Instant>,
}

/// Caches, per destination, whether this host's route to it has an advertised source address.
#[derive(Debug, Default)]
pub(super) struct Routes(BTreeMap<SocketAddr, bool>);

/// How a member's address was learned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ContactKind {
    /// This node dialled the member, and this is the best address that responded.
    Dialled,
    /// This node dialled the member, which sees it at an address that it does not advertise.
    Unrecognised,
    /// The member sent from this address, on its own or as a reply. This is only a hint: two nodes
    /// that rank their links differently would switch forever if each followed the other's choice.
    InPassing,
}

impl Routes {
    /// The addresses of a member for which this host's route has an advertised source address. The
    /// member would not recognise any other source. Returns all addresses if none qualifies, as on
    /// a host that advertises the address of its NAT gateway.
    pub(super) fn usable(
        &mut self,
        env: &dyn Environment,
        own: &NodeFacts,
        facts: &NodeFacts,
    ) -> Vec<SocketAddr> {
        let all: Vec<_> = facts.addresses().collect();
        if all.len() == 1 {
            return all;
        }
        let is_own = |from| own.addresses().any(|own| own.ip() == from);
        let is_known = |to: &SocketAddr| {
            *self.0.entry(*to).or_insert_with(|| env.source_toward(*to).is_some_and(is_own))
        };
        let usable: Vec<_> = all.iter().copied().filter(is_known).collect();
        if usable.is_empty() { all } else { usable }
    }

    /// Forgets all look-ups, because routes change.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl PeerAddresses {
    /// Records that `node`, which advertises `advertised`, has proved the source address `from`.
    /// Returns the address to use. Among advertised addresses, a less preferred one replaces the
    /// current one only if this node dialled it, or if the current one has been idle for [`STAYS`].
    pub(super) fn heard(
        &mut self,
        now: Instant,
        node: NodeId,
        advertised: &[SocketAddr],
        from: SocketAddr,
        how: ContactKind,
    ) -> SocketAddr {
        let rank = |at: &SocketAddr| advertised.iter().position(|address| address.ip() == at.ip());
        // Prefer the advertised port: NAT may rewrite the source port, while inbound traffic is
        // still forwarded on the advertised one.
        let from = rank(&from).map_or(from, |at| advertised[at]);
        if let Some((before, heard)) = self.heard.get(&node)
            && how == ContactKind::InPassing
            && *before != from
            && now.saturating_duration_since(*heard) < STAYS
            && rank(before).zip(rank(&from)).is_some_and(|(before, current)| before < current)
        {
            return *before;
        }
        self.heard.insert(node, (from, now));
        if advertised.is_empty() || advertised.contains(&from) {
            self.keepalives.remove(&node);
        } else {
            self.keepalives.insert(node, now + KEEPALIVE_AFTER);
        }
        from
    }

    /// The destination address for `node`, which advertises `advertised`.
    pub(super) fn destination(
        &self,
        now: Instant,
        node: NodeId,
        advertised: &[SocketAddr],
    ) -> Option<SocketAddr> {
        let is_recent = |(at, heard): &&(SocketAddr, Instant)| {
            advertised.contains(at) || now.saturating_duration_since(*heard) < NAT_MAPPING_LIFETIME
        };
        self.heard
            .get(&node)
            .filter(is_recent)
            .map(|(at, _)| *at)
            .or_else(|| advertised.first().copied())
    }

    /// The address that was chosen when `node` was last heard.
    pub(super) fn last(&self, node: NodeId) -> Option<SocketAddr> {
        self.heard.get(&node).map(|(at, _)| *at)
    }

    /// The members behind NAT that need a keepalive now. Their replies refresh their NAT mappings
    /// for this host; in a large cluster their own probes are too rare for that. This node
    /// initiates the exchange, because a member cannot tell that it is behind NAT.
    pub(super) fn keepalives_due(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due = Vec::new();
        self.keepalives.retain(|node, at| {
            if now < *at {
                return true;
            }
            *at = now + KEEPALIVE_RETRY;
            let is_mapped =
                self.heard.get(node).is_some_and(|(_, heard)| now < *heard + NAT_MAPPING_LIFETIME);
            if is_mapped {
                due.push(*node);
            }
            is_mapped
        });
        due
    }

    /// Forgets a node.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.heard.remove(&node);
        self.keepalives.remove(&node);
    }
}

/// How long the current address must be idle before a less preferred one replaces it.
const STAYS: Duration = Duration::from_secs(20);
/// How long an unadvertised source address stays in use after its last packet. Idle NAT mappings
/// last at least 30 s, and usually minutes.
const NAT_MAPPING_LIFETIME: Duration = Duration::from_secs(120);
/// The silence after which a member behind NAT is sent a keepalive. Two retries fit before a
/// mapping of 30 s expires.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(18);
const KEEPALIVE_RETRY: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn the_best_responding_address_stays_selected() {
        let (node, begun) = (NodeId::from_bytes([1; 16]), Instant::now());
        let advertised = [at("10.0.0.5:7947"), at("203.0.113.5:7947")];
        let mut places = PeerAddresses::default();
        assert_eq!(
            places.destination(begun, node, &advertised),
            Some(advertised[0]),
            "it is tried first"
        );
        let mut heard = |seconds, from: &str, how| {
            places.heard(begun + Duration::from_secs(seconds), node, &advertised, at(from), how)
        };
        assert_eq!(
            heard(0, "203.0.113.5:40000", ContactKind::InPassing),
            advertised[1],
            "at its port"
        );
        assert_eq!(heard(1, "10.0.0.5:7947", ContactKind::InPassing), advertised[0]);
        assert_eq!(
            heard(2, "203.0.113.5:7947", ContactKind::InPassing),
            advertised[0],
            "the way back"
        );
        assert_eq!(heard(30, "203.0.113.5:7947", ContactKind::InPassing), advertised[1]);
        assert_eq!(heard(31, "10.0.0.5:7947", ContactKind::InPassing), advertised[0]);
        assert_eq!(heard(32, "203.0.113.5:7947", ContactKind::Dialled), advertised[1]);
        let later = begun + Duration::from_secs(10_000);
        assert_eq!(places.destination(later, node, &advertised), Some(advertised[1]), "it says so");
    }

    #[test]
    fn a_nat_mapping_expires() {
        let (node, begun) = (NodeId::from_bytes([1; 16]), Instant::now());
        let advertised = [at("192.168.0.5:7947")];
        let mut places = PeerAddresses::default();
        for from in ["203.0.113.9:40000", "203.0.113.9:40001"] {
            assert_eq!(
                places.heard(begun, node, &advertised, at(from), ContactKind::InPassing),
                at(from)
            );
            assert_eq!(places.destination(begun, node, &advertised), Some(at(from)));
        }
        assert_eq!(
            places.destination(begun + NAT_MAPPING_LIFETIME, node, &advertised),
            Some(advertised[0])
        );
    }
}
