//! Keeps the data plane from sending to a member that sees this node at an unadvertised address.
//!
//! Such a member drops this node's VXLAN, after the frames have crossed the internet in cleartext.
//! So where a pair has a choice of paths, an address is *confirmed* only by a handshake that this
//! node dialled, whose reply names the source address that the member saw. Only confirmed addresses
//! are stored and sent to. Frames are also accepted from unconfirmed ones.
//!
//! A pair without a choice needs no handshake, which large clusters rely on. The exception is a
//! private address that sends to a public one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use types::{NodeId, is_private};

use super::interface::{DiskChange, Environment};
use super::{Node, facts_of};
use crate::body::NodeFacts;
use crate::state::ClusterState;

/// What this process has learned about the source addresses that members see.
#[derive(Default)]
pub(super) struct SourceChecks {
    /// The members that have answered a dial since their facts or their relay address changed.
    checked: BTreeSet<NodeId>,
    /// The addresses that members have proved, but that are not confirmed. The latest comes first.
    unconfirmed: BTreeMap<NodeId, Vec<IpAddr>>,
    /// When each member's choice of a path last caused a check.
    followed: BTreeMap<NodeId, Instant>,
    /// The source address that each member last saw, by the advertised address that was dialled.
    observed: BTreeMap<NodeId, BTreeMap<IpAddr, IpAddr>>,
}

impl SourceChecks {
    /// Requests a new check of `node`.
    pub(super) fn expire(&mut self, node: NodeId) {
        self.checked.remove(&node);
    }

    pub(super) fn unconfirmed(&self, node: NodeId) -> &[IpAddr] {
        self.unconfirmed.get(&node).map(Vec::as_slice).unwrap_or_default()
    }

    /// The source address that `node` saw when it was last dialled at `address`.
    pub(super) fn seen_as(&self, node: NodeId, address: IpAddr) -> Option<IpAddr> {
        self.observed.get(&node)?.get(&address).copied()
    }

    pub(super) fn add_unconfirmed(&mut self, node: NodeId, address: IpAddr) {
        let addresses = self.unconfirmed.entry(node).or_default();
        addresses.retain(|known| *known != address);
        addresses.insert(0, address);
        addresses.truncate(MAX_UNCONFIRMED);
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.checked.remove(&node);
        self.unconfirmed.remove(&node);
        self.followed.remove(&node);
        self.observed.remove(&node);
    }
}

impl Node {
    /// Whether the addresses of `node` need a confirmation. They still do if the hub is demoted or
    /// removed, because its hosts would otherwise start to send cleartext.
    pub(super) fn checks_source(&self, node: NodeId) -> bool {
        // NAT usually lies between a private address and a public one, even if both are trusted.
        let may_cross_nat = |facts: &NodeFacts| {
            is_private(self.facts.advertise.ip()) && !is_private(facts.advertise.ip())
        };
        self.state.settings.hub.is_some()
            || !self.facts.others.is_empty()
            || facts_of(&self.state, node)
                .is_some_and(|facts| !facts.others.is_empty() || may_cross_nat(facts))
    }

    /// Records the source address that `node` saw when this node dialled it at `address`.
    pub(super) fn note_source(&mut self, node: NodeId, address: IpAddr, observed: Option<IpAddr>) {
        let facts = facts_of(&self.state, node).filter(|_| self.checks_source(node));
        let (Some(facts), Some(observed)) = (facts, observed) else { return };
        let sources = self.source_checks.observed.entry(node).or_default();
        if sources.insert(address, observed) != Some(observed) {
            self.reviews.request(node);
        }
        sources.retain(|dialled, _| facts.addresses().any(|at| at.ip() == *dialled));
    }

    /// Whether `node` must be dialled, even if one of its addresses is in use.
    pub(super) fn awaits_check(&self, node: NodeId) -> bool {
        self.checks_source(node) && !self.source_checks.checked.contains(&node)
    }

    /// Whether the member at `address`, which saw the source `observed`, recognises this node. A
    /// member that names no source is assumed to.
    pub(super) fn is_recognised(
        &self,
        env: &dyn Environment,
        node: NodeId,
        address: SocketAddr,
        observed: Option<IpAddr>,
    ) -> bool {
        let Some(observed) = observed.filter(|_| self.checks_source(node)) else { return true };
        // A host with one address sends VXLAN from it, whichever source its route has.
        let has_fixed_source = self.facts.others.is_empty() && self.state.settings.hub.is_none();
        self.facts.addresses().any(|own| own.ip() == observed)
            || self.state.is_relay_address(self.id(), observed)
            || has_fixed_source && env.source_toward(address) == Some(observed)
    }

    /// Records that `node` has answered a dial at `address`. If that completes a check, the
    /// addresses that `node` prefers have not answered, and lose their confirmation.
    pub(super) fn finish_check(&mut self, node: NodeId, usable: &[SocketAddr], address: IpAddr) {
        if !self.checks_source(node) || !self.source_checks.checked.insert(node) {
            return;
        }
        self.reviews.request(node);
        let rank = usable.iter().position(|at| at.ip() == address).unwrap_or(0);
        for preferred in &usable[..rank] {
            if self.revoke(node, preferred.ip()) {
                self.source_checks.add_unconfirmed(node, preferred.ip());
            }
        }
    }

    /// Moves the tunnels between a hub and a member to their link, after `node` has failed to
    /// answer at any advertised address. Such a pair has no relay address to dial.
    pub(super) fn fall_back_to_link(&mut self, env: &dyn Environment, node: NodeId) {
        let includes_hub =
            self.state.hub.iter().any(|hub| hub.includes(node) || hub.includes(self.id()));
        if !includes_hub || self.state.relay_address(node).is_none() {
            return;
        }
        for address in self.usable(env, node) {
            if self.revoke(node, address.ip()) {
                self.source_checks.add_unconfirmed(node, address.ip());
            }
        }
        self.source_checks.checked.insert(node);
        self.reviews.request(node);
        self.review_pending(env);
    }

    /// Deletes a stored address, and returns whether there was one.
    pub(super) fn revoke(&mut self, node: NodeId, address: IpAddr) -> bool {
        if !self.proved_by(node).contains(&address) {
            return false;
        }
        self.proved.entry(node).or_default().retain(|known| *known != address);
        self.store(DiskChange::ForgetAddress { node, address });
        true
    }

    /// Checks the paths to a member that has connected through the hub while this node sends to it
    /// directly, or the reverse. Both sides then change their path together.
    pub(super) fn follow_path(&mut self, env: &dyn Environment, node: NodeId, from: IpAddr) {
        let is_relayed = |address: IpAddr| self.state.is_relay_address(node, address);
        let in_use = self.replica.members().0.get(&node).and_then(|member| member.address);
        let differs = in_use.is_some_and(|in_use| is_relayed(in_use) != is_relayed(from));
        let followed = self.source_checks.followed.get(&node);
        // Without this limit, two members that disagree would dial each other forever.
        let is_due = followed.is_none_or(|at| env.now() >= *at + FOLLOW_INTERVAL);
        if differs && is_due && self.usable(env, node).iter().any(|at| at.ip() == from) {
            self.source_checks.followed.insert(node, env.now());
            self.source_checks.expire(node);
            self.reviews.request(node);
            self.review_pending(env);
            self.contact_members(env);
        }
    }

    /// Announces or withdraws this node's link to the hub, and drops what uses a former relay address.
    pub(super) fn follow_hub(&mut self, before: &ClusterState) {
        let state = self.state.clone();
        let own = self.id();
        if before.hub == state.hub {
            return;
        }
        self.facts.hub_link = self.hub_link.filter(|_| state.hub.is_some());
        let relayed_path = |state: &ClusterState, node: NodeId| {
            let hub = state.hub.as_ref()?;
            // A second hub changes only its own paths.
            let hubs = (hub.nodes[0], hub.includes(own), hub.includes(node));
            Some((hubs, hub.port, *hub.addresses.get(&own)?, *hub.addresses.get(&node)?))
        };
        for node in state.nodes.keys().copied().filter(|node| *node != own) {
            let former = relayed_path(before, node);
            if former == relayed_path(&state, node) {
                continue;
            }
            self.source_checks.expire(node);
            self.reviews.request(node);
            let Some((.., address)) = former else { continue };
            self.revoke(node, address);
            self.close_at(address);
            if self.addresses.last(node).is_some_and(|last| last.ip() == address) {
                self.addresses.forget(node);
            }
        }
    }
}

const MAX_UNCONFIRMED: usize = 6;
const FOLLOW_INTERVAL: Duration = Duration::from_secs(5);
