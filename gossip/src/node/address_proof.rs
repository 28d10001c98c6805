//! Verifies the addresses of members. An address is used only if the member both advertises it and
//! has proved that it receives traffic there.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::time::Instant;

use tracing::debug;
use types::NodeId;

use super::addresses::ContactKind;
use super::contacts::DialTarget;
use super::dialler::Purpose;
use super::interface::{DiskChange, Environment, Output};
use super::{Node, facts_of};
use crate::body::NodeFacts;

/// Selects the members whose addresses are evaluated again.
#[derive(Default)]
pub(super) struct Reviews {
    pending: BTreeSet<NodeId>,
    /// Members with several addresses. The choice among those depends on this host's routes, which
    /// change without notice.
    multihomed: BTreeSet<NodeId>,
    /// The multihomed member that was selected last.
    cursor: Option<NodeId>,
}

impl Reviews {
    pub(super) fn request(&mut self, node: NodeId) {
        self.pending.insert(node);
    }

    /// Selects the next few multihomed members, round robin.
    pub(super) fn request_next_multihomed(&mut self) {
        let after = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let ring = self.multihomed.range((after, Bound::Unbounded)).chain(&self.multihomed);
        for node in ring.take(REVIEWS_PER_TICK.min(self.multihomed.len())) {
            self.pending.insert(*node);
            self.cursor = Some(*node);
        }
    }
}

impl Node {
    /// Dials or greets each member whose current address is not its preferred one. Also dials the
    /// configured contacts if no connection is open.
    pub(super) fn contact_members(&mut self, env: &dyn Environment) {
        if self.removed.is_some() {
            return;
        }
        let now = env.now();
        for node in self.contacts.greetings_due(now) {
            self.replica.greet(node);
        }
        for (node, addresses) in self.contacts.dials_due(now, self.dialler.spare_slots()) {
            self.dialler.begin(now, &addresses, Some(node), Purpose::Background);
        }
        for address in self.contacts.given_due(now, self.pool.any_open(env)) {
            self.dialler.begin(now, &[address], None, Purpose::Background);
        }
    }

    /// Records that `node` proved to be at `address`.
    pub(super) fn prove(
        &mut self,
        env: &dyn Environment,
        node: NodeId,
        address: SocketAddr,
        how: ContactKind,
    ) {
        let usable = self.usable(env, node);
        let used = self.heard_at(env.now(), node, &usable, address, how).ip();
        let address = address.ip();
        if how != ContactKind::InPassing {
            self.finish_check(node, &usable, address);
        }
        let is_confirmed = |at: &IpAddr| {
            self.proved_by(node).contains(at) || self.state.is_relay_address(node, *at)
        };
        match how {
            ContactKind::Unrecognised => {
                self.revoke(node, address);
                self.source_checks.add_unconfirmed(node, address);
                self.trust_addresses(node, &usable);
                return self.reviews.request(node);
            }
            ContactKind::InPassing if self.checks_source(node) && !is_confirmed(&address) => {
                if !self.source_checks.unconfirmed(node).contains(&address) {
                    self.source_checks.add_unconfirmed(node, address);
                    self.trust_addresses(node, &usable);
                }
                return;
            }
            ContactKind::InPassing if self.checks_source(node) && !is_confirmed(&used) => return,
            ContactKind::InPassing | ContactKind::Dialled => {}
        }
        self.store_proof(env, node, &usable, address, used);
    }

    /// Stores a confirmed `address` of `node`, and puts the one that is `used` first.
    fn store_proof(
        &mut self,
        env: &dyn Environment,
        node: NodeId,
        usable: &[SocketAddr],
        address: IpAddr,
        used: IpAddr,
    ) {
        let known = self.proved_by(node);
        if known.contains(&address) {
            // A member that alternates between unadvertised addresses must not cause a disk write
            // each time. If its facts are only stale, the next proof updates the order.
            let is_advertised = |facts: &NodeFacts| facts.addresses().any(|at| at.ip() == used);
            let is_current = facts_of(&self.state, node).is_some_and(is_advertised)
                || self.state.is_relay_address(node, used);
            if known[0] == used || !is_current {
                return;
            }
        }
        debug!(node = %node.short(), %address, %used, "address verified");
        let mut proved = known.to_vec();
        // Give the address in use the latest timestamp, so that it also comes first after a
        // restart.
        for (address, unix_ms) in [address, used].into_iter().zip(env.unix_ms()..) {
            proved.retain(|known| *known != address);
            proved.insert(0, address);
            self.store(DiskChange::Address { node, address, unix_ms });
        }
        for address in proved.drain(MAX_PROVED.min(proved.len())..) {
            self.store(DiskChange::ForgetAddress { node, address });
        }
        self.proved.insert(node, proved);
        self.trust_addresses(node, usable);
        // Defer the review, because a proof of the preferred address may follow at once. Reviewing
        // in between would lengthen the member's backoff.
        self.reviews.request(node);
    }

    /// Resumes contacting a member at the address that was in use before a restart.
    pub(super) fn recall(&mut self, env: &dyn Environment, node: NodeId, facts: &NodeFacts) {
        if facts.others.is_empty() && facts.hub_link.is_none() {
            return;
        }
        let usable = self.usable(env, node);
        let advertised = |proved: &IpAddr| usable.iter().find(|at| at.ip() == *proved);
        if let Some(address) = self.proved_by(node).iter().find_map(advertised) {
            self.heard_at(env.now(), node, &usable, *address, ContactKind::Dialled);
        }
    }

    /// Reviews the members whose facts or proofs have changed.
    pub(super) fn review_pending(&mut self, env: &dyn Environment) {
        let state = self.state.clone();
        for node in std::mem::take(&mut self.reviews.pending) {
            if let Some(facts) = facts_of(&state, node) {
                self.review(env, node, facts);
            } else {
                self.reviews.multihomed.remove(&node);
                self.contacts.forget(env.now(), node);
            }
        }
    }

    /// Updates a member's verified addresses, and the preferred addresses that remain to be
    /// dialled.
    pub(super) fn review(&mut self, env: &dyn Environment, node: NodeId, facts: &NodeFacts) {
        if facts.others.is_empty() {
            self.reviews.multihomed.remove(&node);
        } else {
            self.reviews.multihomed.insert(node);
        }
        let usable = self.usable(env, node);
        self.trust_addresses(node, &usable);
        let target = if self.awaits_check(node) {
            Some(DialTarget { addresses: usable, is_known: false, is_new: false })
        } else {
            let relay = self.state.relay_address(node).map(|relay| relay.ip());
            dial_target(facts, usable, self.proved_by(node), relay)
        };
        self.contacts.set(env.now(), node, target);
    }

    /// Forgets the addresses of a node that is no longer a member.
    pub(super) fn forget_addresses(&mut self, node: NodeId) {
        if self.proved.remove(&node).is_some() {
            self.store(DiskChange::ForgetAddresses(node));
        }
        self.addresses.forget(node);
        self.source_checks.forget(node);
        self.outputs.push_back(Output::Path { node, address: None });
        self.reviews.request(node);
    }

    /// The address at which a member is contacted.
    pub(super) fn address_of(&mut self, env: &dyn Environment, node: NodeId) -> Option<SocketAddr> {
        let usable = self.usable(env, node);
        self.addresses.destination(env.now(), node, &usable)
    }

    /// The advertised addresses of a member that this host can use, the best first, and then its
    /// relay address. Gossip with a hub never uses the link to it, which it has to set up and remove.
    pub(super) fn usable(&mut self, env: &dyn Environment, node: NodeId) -> Vec<SocketAddr> {
        let Some(facts) = facts_of(&self.state, node) else { return Vec::new() };
        let mut usable = self.routes.usable(env, &self.facts, facts);
        if self
            .state
            .hub
            .as_ref()
            .is_some_and(|hub| !hub.includes(node) && !hub.includes(self.id()))
        {
            usable.extend(self.state.relay_address(node));
        }
        usable
    }

    fn heard_at(
        &mut self,
        now: Instant,
        node: NodeId,
        usable: &[SocketAddr],
        from: SocketAddr,
        how: ContactKind,
    ) -> SocketAddr {
        let before = self.addresses.last(node);
        let used = self.addresses.heard(now, node, usable, from, how);
        if before != Some(used) {
            self.outputs.push_back(Output::Path { node, address: Some(used) });
        }
        used
    }

    /// Gives the replica the addresses of `node` that are both proved and `usable`. Its relay address
    /// needs no proof, because the hub's link ties that address to its key.
    fn trust_addresses(&mut self, node: NodeId, usable: &[SocketAddr]) {
        let relay = self.state.relay_address(node).map(|relay| relay.ip());
        let is_usable = |proved: &IpAddr| usable.iter().any(|at| at.ip() == *proved);
        let mut verified: Vec<_> = self.proved_by(node).iter().copied().filter(is_usable).collect();
        if let Some(relay) = relay.filter(|relay| !verified.contains(relay)) {
            verified.push(relay);
        }
        let mut unconfirmed = self.source_checks.unconfirmed(node).to_vec();
        unconfirmed.retain(|address| is_usable(address) && !verified.contains(address));
        let direct = verified.iter().chain(&unconfirmed).find(|address| Some(**address) != relay);
        let seen_as = direct.and_then(|direct| self.source_checks.seen_as(node, *direct));
        self.replica.set_direct_address(node, direct.copied(), seen_as);
        match verified.split_first() {
            Some((address, others)) => {
                self.replica.verified_address(node, *address, [others, &unconfirmed].concat());
            }
            // Any other address stays in use until the member has proved a new one.
            None => self.replica.withdraw_address(node, |address| {
                unconfirmed.contains(&address) || self.state.is_former_relay_address(node, address)
            }),
        }
    }

    pub(super) fn proved_by(&self, node: NodeId) -> &[IpAddr] {
        self.proved.get(&node).map(Vec::as_slice).unwrap_or_default()
    }
}

/// The `usable` addresses of a member that are better than the one in use, if there are any.
fn dial_target(
    facts: &NodeFacts,
    mut usable: Vec<SocketAddr>,
    proved: &[IpAddr],
    relay: Option<IpAddr>,
) -> Option<DialTarget> {
    if proved.first() == Some(&facts.advertise.ip()) {
        return None;
    }
    let mut in_use = proved.iter().chain(&relay);
    let rank = in_use.find_map(|address| usable.iter().position(|at| at.ip() == *address));
    usable.truncate(rank.unwrap_or(usable.len()));
    let is_known = rank.is_some() || relay.is_some();
    let is_new = proved.is_empty();
    (!usable.is_empty()).then_some(DialTarget { addresses: usable, is_known, is_new })
}

/// The number of multihomed members whose routes are looked up each second.
const REVIEWS_PER_TICK: usize = 32;
/// Most proved addresses stored per node.
const MAX_PROVED: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_many_multihomed_members_are_reviewed_in_turn() {
        let mut reviews = Reviews::default();
        reviews.multihomed.extend((0..80).map(|n| NodeId::from_bytes([n; 16])));
        let mut reviewed = BTreeSet::new();
        for _ in 0..3 {
            reviews.request_next_multihomed();
            assert_eq!(reviews.pending.len(), 32);
            reviewed.append(&mut reviews.pending);
        }
        assert_eq!(reviewed, reviews.multihomed);
    }
}
