//! Taking back what removed nodes held, so that no address gets two holders.
//!
//! A member may use addresses by a deed of a removed node of which nobody else has heard yet. So nobody takes anything until every
//! member has said that it uses no more than what its log shows:
//!
//! ```text
//!   each member sees a removal --> promises what is left to one manager, the heir: who is removed, and who it is, in one record,
//!                                  behind the copies of all deeds by which this member has what it uses
//!   the heir                   --> once all have promised the same, and it holds their logs up to there, it takes the rest
//! ```
//! - Every member promises, managers and the heir itself too. One that is down is waited for: what it knows, nobody else may.
//! - A node uses a deed only once a copy stands in its own log, and copies none whose donor it knows to be removed.
//! - The heir is the manager with the lowest id. Two may take themselves for it, while one has not heard of the other; each lacks the
//!   promise of the other then. Whoever promises to another takes nothing for itself afterwards, and what it took before stands in its
//!   log, which the other holds.
//! - What is reclaimed prevails over whatever else the removed key has signed, or signs yet; and the deeds by which that key had it count for good
//!   ([`ReliedOn`](desired::addresses::ReliedOn)).
//!
//! All this takes for granted what `node rm` asserts: the machine is off or wiped, and so is each that only removed nodes had heard
//! of. Virtual addresses stay with the removed node that gave them while their services state them.

#[cfg(test)]
mod model;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use desired::addresses::{
    RECLAIMED, Rings, Space, VipsOfRemoved, stated_vips, to_node, vips_of_removed,
};
use gossip::{
    Body as _, ClusterState, DeedBody, Draft, Hash, MemberState, Members, NodeId, ReclaimPromise,
    Reclaimed, RingId,
};
use ipam::Span;
use tracing::info;

use super::transfer::without;
use super::{AddressError, Allocator};

/// What this process has done about it.
#[derive(Debug, Default)]
pub(super) struct ReclaimProgress {
    promised: Option<ReclaimPromise>,
    /// For which removals and which services' addresses it has looked at what is left, and when.
    looked: Option<(Hash, VipsOfRemoved, Instant)>,
}

impl Allocator {
    /// Promises what removed nodes held to the heir, or takes it if that is this node.
    ///
    /// # Errors
    /// The disk refuses.
    pub(super) async fn reclaim(&self, done: &mut ReclaimProgress) -> Result<(), AddressError> {
        // nobody copies a deed meanwhile
        let _reservations = self.reservations.lock().await;
        let state = self.state();
        let Some(promise) = promise(&state) else { return Ok(()) };
        let Some(node) = state.nodes.get(&self.id()) else { return Ok(()) };
        if node.promise.as_ref() != Some(&promise) {
            if done.promised.as_ref() != Some(&promise) {
                self.gossip.write(vec![promise.draft()]).await?;
                done.promised = Some(promise);
            }
            return Ok(());
        }
        if promise.heir != self.id() {
            return Ok(());
        }
        let vips = vips_of_removed(&state);
        let lately = done.looked.as_ref().is_some_and(|(of, with, at)| {
            (of, with) == (&promise.removed, &vips) && at.elapsed() < AGAIN
        });
        if lately || !is_agreed(&state, &promise) {
            return Ok(());
        }
        let deeds = left(&state, self.id());
        if !deeds.is_empty() {
            let records = deeds.chunks(Reclaimed::MAX);
            let drafts: Vec<Draft> =
                records.map(|deeds| Reclaimed { deeds: deeds.to_vec() }.draft()).collect();
            self.gossip.write(drafts).await?;
            let from: BTreeSet<_> = deeds.iter().map(|deed| state.node_name(deed.from)).collect();
            info!(?from, ranges = deeds.len(), "took back what removed nodes held");
        }
        done.looked = Some((promise.removed, vips, Instant::now()));
        Ok(())
    }
}

/// What each member has to promise; `None` if there is nothing to take, or nobody to take it.
fn promise(state: &ClusterState) -> Option<ReclaimPromise> {
    let heir = state.managers().map(|node| node.id).min()?;
    (!state.removed.is_empty()).then(|| ReclaimPromise { removed: state.removed_digest(), heir })
}

/// The members whose promise is missing.
fn missing(state: &ClusterState, promise: &ReclaimPromise) -> Vec<NodeId> {
    let lacks = |id: &NodeId| {
        let node = state.nodes.get(id);
        node.is_none_or(|node| node.promise.as_ref() != Some(promise))
            || state.forked.contains_key(id)
    };
    state.nodes.keys().copied().filter(lacks).collect()
}

fn is_agreed(state: &ClusterState, promise: &ReclaimPromise) -> bool {
    missing(state, promise).is_empty() && state.removed.values().all(|removed| removed.is_settled)
}

/// Why what removed nodes held is not taken back yet, for people.
pub(super) fn pending(state: &ClusterState, members: &Members) -> String {
    let Some(promise) = promise(state) else { return "there is no manager to take it back".into() };
    let seen = |id: &NodeId| members.0.get(id).map(|member| member.state);
    let is_away = |id: &NodeId| matches!(seen(id), Some(MemberState::Down | MemberState::Unknown));
    let (away, here): (Vec<_>, Vec<_>) = missing(state, &promise).into_iter().partition(is_away);
    let names = |ids: &[NodeId]| -> String {
        ids.iter().map(|id| state.node_name(*id)).collect::<Vec<_>>().join(", ")
    };
    if !here.is_empty() && away.is_empty() {
        return format!("it waits for the word of {}", names(&here));
    }
    if away.is_empty() {
        let unsettled = state.removed.iter().find(|(_, removed)| !removed.is_settled);
        return match unsettled {
            Some((id, _)) => format!(
                "it is taken back once all is here that {} had written before its removal",
                state.node_name(*id)
            ),
            None => format!("{} is taking it back", state.node_name(promise.heir)),
        };
    }
    let are = if away.len() == 1 { "is" } else { "are" };
    format!("it is taken back once {} {are} there again, or removed", names(&away))
}

/// Everything that removed nodes hold, as it goes to `heir`, but for virtual addresses.
fn left(state: &ClusterState, heir: NodeId) -> Vec<DeedBody> {
    let mut deeds = Vec::new();
    for space in Rings::new(state).all() {
        let kept = vips(state, &space);
        for segment in space.ring.segments() {
            let from = to_node(segment.holder);
            if !state.removed.contains_key(&from) {
                continue;
            }
            let parent = segment.tip.map(|tip| Hash::from_bytes(tip.0));
            let deed = |span: Span| DeedBody {
                ring: space.id,
                first: span.first(),
                last: span.last(),
                from,
                to: heir,
                parent,
                epoch: RECLAIMED,
                // who knows of more removals knows better
                serial: u64::MAX - state.removed.len() as u64,
            };
            deeds.extend(without(segment.span, &kept).into_iter().map(deed));
        }
    }
    deeds
}

fn vips(state: &ClusterState, space: &Space) -> BTreeSet<u128> {
    let (RingId::Addresses4(network) | RingId::Addresses6(network)) = space.id else {
        return BTreeSet::new();
    };
    stated_vips(state, network).filter_map(|(_, vip)| space.index(vip)).collect()
}

/// How long until the heir looks again at what is left of the same nodes: a member may have signed a deed to one since.
const AGAIN: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::addresses::{claim_states, vips_on};
    use desired::testing::Cluster;

    fn all_promise(cluster: &mut Cluster) {
        let promise = promise(&cluster.state);
        cluster.state.nodes.values_mut().for_each(|node| node.promise = promise.clone());
    }

    fn take(cluster: &mut Cluster) -> NodeId {
        let heir = promise(&cluster.state).expect("somebody is removed").heir;
        let deeds = left(&cluster.state, heir);
        cluster.state.reclaimed.extend(deeds.into_iter().map(|deed| (deed.id(), deed)));
        heir
    }

    #[test]
    fn the_heir_waits_for_the_same_promise_of_every_member() {
        let mut cluster = Cluster::new(4);
        assert_eq!(promise(&cluster.state), None, "nobody is removed");
        cluster.remove(3);
        let wanted = promise(&cluster.state).expect("one is removed");
        assert!(cluster.state.is_manager(wanted.heir));
        assert_eq!(missing(&cluster.state, &wanted).len(), 3);
        all_promise(&mut cluster);
        assert!(is_agreed(&cluster.state, &wanted));

        let late = cluster.node(2);
        let before = cluster.state.nodes.get_mut(&late).expect("a member").promise.as_mut();
        before.expect("made").removed = Hash::of(&[]);
        assert_eq!(missing(&cluster.state, &wanted), [late], "it knows of fewer removals");
        all_promise(&mut cluster);
        cluster.state.removed.values_mut().for_each(|removed| removed.is_settled = false);
        assert!(!is_agreed(&cluster.state, &wanted), "whom it let in is not all known");
    }

    #[test]
    fn heir_reclaims_everything_except_vips() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(3, "app", "10.0.0.0/24");
        cluster.deed(3, 2, app, (128, 254));
        let own = cluster.endpoint(2, app, "own", "10.0.0.200");
        // Whoever says that it uses an address has it not yet.
        let greedy = cluster.endpoint(2, app, "greedy", "10.0.0.9");
        cluster.service(3, app, "web", "10.0.0.7");
        cluster.remove(3);

        let heir = take(&mut cluster);

        let rings = Rings::new(&cluster.state);
        let space = rings.space(RingId::Addresses4(app)).expect("a ring");
        let owner = |index| space.owner(index);
        assert_eq!([owner(2), owner(9), owner(127)], [Some(heir); 3]);
        assert_eq!(owner(128), Some(cluster.node(2)), "given away before");
        assert_eq!(owner(7), Some(cluster.node(3)), "a service has it");
        let claims = claim_states(&cluster.state);
        assert!(claims[&own].counts() && !claims[&greedy].counts());
        let again = left(&cluster.state, heir);
        assert!(again.is_empty(), "{again:?}");
        cluster.state.services.clear();
        assert_eq!(left(&cluster.state, heir).len(), 1, "its service has ended");
    }

    #[test]
    fn late_grant_of_a_removed_key_is_rejected() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(3, "app", "10.0.0.0/24");
        cluster.remove(3);
        let owner = |cluster: &Cluster| {
            let space = Rings::new(&cluster.state).space(RingId::Addresses4(app));
            space.expect("a ring").owner(50)
        };
        // Nobody has copied it.
        cluster.sign_deed(RingId::Addresses4(app), 3, 2, (2, 254), None);
        assert_eq!(owner(&cluster), Some(cluster.node(3)));
        let heir = take(&mut cluster);
        assert_eq!(owner(&cluster), Some(heir));
        // A member has, after the heir took it.
        cluster.deed(3, 2, app, (2, 254));
        assert_eq!(owner(&cluster), Some(heir));
    }

    #[test]
    fn reclaimed_range_survives_removal_of_all_previous_owners() {
        let mut cluster = Cluster::new(6);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring = RingId::Addresses4(app);
        let first = cluster.deed(0, 2, app, (128, 254));
        let second = cluster.deed_of(ring, 2, 3, (192, 254), Some(first));
        cluster.deed_of(ring, 3, 4, (224, 254), Some(second));
        cluster.remove(4);
        let heir = take(&mut cluster);
        let n = (0..2).find(|n| cluster.node(*n) == heir).expect("a manager");
        let taken = cluster.state.reclaimed.keys().next().copied();
        cluster.deed_of(ring, n, 5, (240, 254), taken);
        let runs = cluster.endpoint(5, app, "runs", "10.0.0.240");
        for earlier in [2, 3] {
            cluster.remove(earlier);
            assert!(claim_states(&cluster.state)[&runs].counts(), "without {earlier}");
            let again = left(&cluster.state, heir);
            assert!(again.iter().all(|deed| deed.last < 224), "{again:?}");
        }
    }

    #[test]
    fn vip_survives_removal_of_all_previous_owners() {
        let mut cluster = Cluster::new(5);
        let app = cluster.network(2, "app", "10.0.0.0/24,fd00::/64");
        for ring in [RingId::Addresses4(app), RingId::Addresses6(app)] {
            let first = cluster.deed_of(ring, 2, 3, (9, 9), None);
            cluster.deed_of(ring, 3, 4, (9, 9), Some(first));
        }
        cluster.service(4, app, "web", "10.0.0.9,fd00::9");
        for n in [4, 3, 2] {
            cluster.remove(n);
            take(&mut cluster);
            let state = &cluster.state;
            let vips = vips_on(state, &Rings::new(state), &state.networks[&app]);
            assert_eq!(vips.values().filter(|vip| vip.counts()).count(), 2, "{n}: {vips:?}");
        }
        cluster.state.services.clear();
        let heir = take(&mut cluster);
        for space in Rings::new(&cluster.state).of_network(&cluster.state.networks[&app]) {
            assert_eq!(space.owner(9), Some(heir), "the service has ended");
        }
    }

    #[test]
    fn an_heir_that_is_removed_leaves_all_to_the_next() {
        let mut cluster = Cluster::new(4);
        let app = cluster.network(3, "app", "10.0.0.0/24");
        cluster.remove(3);
        let first = take(&mut cluster);
        let n = (0..2).find(|n| cluster.node(*n) == first).expect("a manager");
        cluster.remove(n);
        let second = take(&mut cluster);
        assert_ne!(first, second);
        let space = Rings::new(&cluster.state).space(RingId::Addresses4(app)).expect("a ring");
        assert_eq!(space.owners(&cluster.state).first().map(|owner| owner.0), Some(second));
        assert_eq!(space.ring.segments().count(), 1);
    }
}
