//! Resolves conflicts over endpoint names. Managers write the outcome in a record, which
//! `gossip::view` applies.
//!
//! The first holder keeps its name against a claim with an earlier timestamp, which is forged or
//! comes from across a partition.
//!
//! If the holder's host is down and another endpoint has claimed the name since, that endpoint gets
//! the name, and keeps it even after the old holder's host returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::{
    Body as _, ClusterState, Endpoint, EndpointId, Hash, Hlc, NameHolders, NetworkId, NodeId, Tag,
};
use requests::names::{full_name, place};
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::cluster::reachability::{HostStatus, host};
use gossip::net::unix_ms;

/// Resolves name conflicts for the life of a membership.
pub(crate) async fn run(joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut members = joined.gossip.members();
    let mut tunnels = joined.probes.subscribe();
    joined.caught_up().await;
    let mut disputes = Disputes::new(states.borrow_and_update().clone());
    loop {
        tokio::select! {
            // cancel-safe: watches
            changed = states.changed() => changed?,
            changed = members.changed() => changed?,
            changed = tunnels.changed() => changed?,
        }
        let state = states.borrow_and_update().clone();
        members.borrow_and_update();
        tunnels.borrow_and_update();
        let displaced = disputes.update(&state);
        let lost = |node| lost_since(&joined, node);
        let outlived = outlived(&state, lost);
        let Some(holders) = verdict(&state, joined.id, &displaced, &outlived, lost) else {
            continue;
        };
        let first_holders = displaced.iter().filter_map(|id| state.endpoints.get(id));
        for endpoint in first_holders.filter(|endpoint| state.name_rival(endpoint).is_some()) {
            let name = full_name(endpoint, &state);
            warn!(
                name,
                "another endpoint claimed the name with an earlier timestamp; the first holder keeps it"
            );
        }
        for endpoint in outlived.iter().filter_map(|id| state.endpoints.get(id)) {
            let of = place(endpoint, &state);
            info!(%of, "the endpoint's host is down; its name passes to the endpoint that has requested it since");
        }
        if let Err(error) = joined.write(vec![holders.draft()]).await {
            warn!(%error, "cannot write the resolution of a name conflict");
        }
    }
}

/// When an unreachable host was last seen. `None` if it is reachable.
fn lost_since(joined: &Joined, node: NodeId) -> Option<Hlc> {
    if host(joined, node) != HostStatus::Lost {
        return None;
    }
    let heard = joined.members().0.get(&node).and_then(|member| member.last_heard);
    let ago = heard.map_or(u64::MAX, |heard| heard.elapsed().as_millis() as u64);
    Some(Hlc::from_unix_ms(unix_ms().saturating_sub(ago)))
}

/// Endpoints on dead hosts whose names were claimed by others since.
fn outlived(
    state: &ClusterState,
    lost_since: impl Fn(NodeId) -> Option<Hlc>,
) -> BTreeSet<EndpointId> {
    let disputed = state.endpoints.with(Tag::Disputed).filter_map(|endpoint| {
        let holder = state.endpoints.get(&endpoint.conflict?)?;
        Some((endpoint, holder))
    });
    let asked_since = |(endpoint, holder): &(&Endpoint, &Endpoint)| {
        lost_since(holder.node).is_some_and(|lost| lost < endpoint.claimed.0)
    };
    disputed.filter(asked_since).map(|(_, holder)| holder.body.id).collect()
}

/// A manager's history of the names that several endpoints claim.
#[derive(Debug)]
struct Disputes {
    before: Arc<ClusterState>,
    /// The first holder of each name.
    first: BTreeMap<Name, EndpointId>,
}

/// A name on a network, lower case.
type Name = (NetworkId, String);

impl Disputes {
    fn new(state: Arc<ClusterState>) -> Self {
        Self { before: state, first: BTreeMap::new() }
    }

    /// Processes the next cluster state. Returns the endpoints that held their names first and have
    /// lost them.
    fn update(&mut self, state: &Arc<ClusterState>) -> BTreeSet<EndpointId> {
        let mut disputed: BTreeMap<Name, (EndpointId, BTreeSet<EndpointId>)> = BTreeMap::new();
        for loser in state.endpoints.with(Tag::Disputed).filter(|e| e.replaced_for.is_empty()) {
            let (Some(holder), Some(name)) = (loser.conflict, loser.body.name_key()) else {
                continue;
            };
            let (_, claimants) = disputed.entry(name).or_insert((holder, [holder].into()));
            claimants.insert(loser.body.id);
        }
        let mut first = BTreeMap::new();
        let mut displaced = BTreeSet::new();
        for (name, (holder, claimants)) in disputed {
            let held = |id: &&EndpointId| {
                let before = self.before.endpoints.get(id).filter(|e| e.conflict.is_none());
                before.and_then(|before| before.body.name_key()).as_ref() == Some(&name)
            };
            let known = self.first.get(&name).filter(|id| claimants.contains(id));
            let was_first = known.or_else(|| claimants.iter().find(held)).copied();
            let was_first = was_first.unwrap_or(holder);
            if was_first != holder {
                displaced.insert(was_first);
            }
            first.insert(name, was_first);
        }
        self.first = first;
        self.before = state.clone();
        displaced
    }
}

/// The record that manager `node` must write, if its current record lacks an endpoint in
/// `displaced` (first holders that lost their names) or `outlived` (replaced endpoints on dead
/// hosts). A first holder's entry stays only while it holds the name, so releasing the name ends
/// its priority. A replaced endpoint's entry is dropped when its host is back and it holds the name
/// again.
fn verdict(
    state: &ClusterState,
    node: NodeId,
    displaced: &BTreeSet<EndpointId>,
    outlived: &BTreeSet<EndpointId>,
    lost_since: impl Fn(NodeId) -> Option<Hlc>,
) -> Option<NameHolders> {
    if !state.is_manager(node) {
        return None;
    }
    let is_recorded = |endpoint: &&Endpoint| endpoint.first_for.contains(&node);
    let is_replaced = |endpoint: &&Endpoint| endpoint.replaced_for.contains(&node);
    let of = |ids: &BTreeSet<EndpointId>| -> Vec<&Endpoint> {
        ids.iter().filter_map(|id| state.endpoints.get(id)).collect()
    };
    let displaced: Vec<_> = of(displaced).into_iter().filter(|e| !is_recorded(e)).collect();
    let outlived: Vec<_> = of(outlived).into_iter().filter(|e| !is_replaced(e)).collect();
    let replaced = || state.endpoints.with(Tag::Disputed).filter(is_replaced);
    let is_back = |e: &&Endpoint| e.conflict.is_none() && lost_since(e.node).is_none();
    if displaced.is_empty() && outlived.is_empty() && !replaced().any(|e| is_back(&e)) {
        return None;
    }
    let displacers: BTreeSet<_> =
        displaced.iter().filter_map(|endpoint| endpoint.conflict).collect();
    let recorded_holders = || state.endpoints.with(Tag::Disputed).filter(is_recorded);
    let stays =
        recorded_holders().filter(|e| e.conflict.is_none() && !displacers.contains(&e.body.id));
    let holders = NameHolders {
        claims: shared_out(stays.chain(displaced)),
        replaced: shared_out(replaced().filter(|e| !is_back(e)).chain(outlived)),
    };
    let claims = |endpoints: &mut dyn Iterator<Item = &Endpoint>| -> BTreeSet<_> {
        endpoints.filter_map(|e| e.body.name_claim()).collect()
    };
    let before =
        NameHolders { claims: claims(&mut recorded_holders()), replaced: claims(&mut replaced()) };
    (holders != before).then_some(holders)
}

/// The name claims of these endpoints. If they exceed the record's limit, each node gets an equal
/// part.
fn shared_out<'a>(endpoints: impl Iterator<Item = &'a Endpoint>) -> BTreeSet<Hash> {
    let mut of_node: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut claims = Vec::new();
    for endpoint in endpoints {
        let count = of_node.entry(endpoint.node).or_default();
        *count += 1;
        claims.extend(endpoint.body.name_claim().map(|claim| (*count, claim)));
    }
    claims.sort_unstable();
    claims.into_iter().take(NameHolders::MAX).map(|(_, claim)| claim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    /// The verdict when all hosts are alive.
    fn verdict_of(
        state: &ClusterState,
        node: NodeId,
        displaced: &BTreeSet<EndpointId>,
    ) -> Option<NameHolders> {
        verdict(state, node, displaced, &BTreeSet::new(), |_| None)
    }

    #[test]
    fn only_managers_confirm_the_first_holder_and_only_once() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let victim = cluster.endpoint(1, app, "db", "10.0.0.2");
        let mut disputes = Disputes::new(Arc::new(cluster.state.clone()));
        let later = cluster.endpoint(2, app, "db", "10.0.0.3");
        let conflict = |cluster: &mut Cluster, loser, holder| {
            cluster.edit(loser).conflict = holder;
        };
        conflict(&mut cluster, later, Some(victim));
        assert!(disputes.update(&Arc::new(cluster.state.clone())).is_empty(), "it waits");

        // The order flips, as after an update of the first record or a forged timestamp in the
        // second.
        conflict(&mut cluster, later, None);
        conflict(&mut cluster, victim, Some(later));
        let displaced = disputes.update(&Arc::new(cluster.state.clone()));
        assert_eq!(displaced, [victim].into());
        let claim = cluster.state.endpoints[&victim].body.name_claim().expect("it has a name");
        let holders = verdict_of(&cluster.state, cluster.node(0), &displaced).expect("a manager");
        assert_eq!(holders.claims, [claim].into());
        assert_eq!(verdict_of(&cluster.state, cluster.node(2), &displaced), None, "a worker");

        // The victim gets its name back. The other endpoint does not count as a first holder.
        let managers = [cluster.node(0)].into();
        cluster.edit(victim).first_for = managers;
        assert_eq!(verdict_of(&cluster.state, cluster.node(0), &displaced), None);
        conflict(&mut cluster, later, Some(victim));
        conflict(&mut cluster, victim, None);
        assert!(disputes.update(&Arc::new(cluster.state.clone())).is_empty());
    }
    #[test]
    fn the_first_holder_loses_priority_after_releasing_the_name() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let victim = cluster.endpoint(1, app, "db", "10.0.0.2");
        let thief = cluster.endpoint(2, app, "db", "10.0.0.3");
        let manager = cluster.node(0);
        // The manager recorded `thief` as the first holder before `victim` claimed the name.
        cluster.edit(thief).first_for = [manager].into();
        cluster.edit(victim).conflict = Some(thief);
        let holders = verdict_of(&cluster.state, manager, &[victim].into()).expect("a manager");
        let claim = cluster.state.endpoints[&victim].body.name_claim().expect("it has a name");
        assert_eq!(holders.claims, [claim].into());
    }

    #[test]
    fn one_node_cannot_fill_the_name_holders_record() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/16");
        let victim = cluster.endpoint(1, app, "db", "10.0.0.2");
        let (manager, hostile) = (cluster.node(0), cluster.node(2));
        let one = cluster.state.endpoints[&victim].clone();
        for n in 0..=NameHolders::MAX as u64 {
            let mut endpoint = Endpoint { node: hostile, ..one.clone() };
            Arc::make_mut(&mut endpoint.body).id = EndpointId::bound_to(hostile, n.to_be_bytes());
            endpoint.first_for = [manager].into();
            cluster.state.endpoints.insert(endpoint);
        }
        let claim = one.body.name_claim().expect("it has a name");
        let holders = verdict_of(&cluster.state, manager, &[victim].into()).expect("news");
        assert!(holders.claims.contains(&claim));
        assert_eq!(holders.claims.len(), NameHolders::MAX);

        // Claims that do not fit must not cause repeated writes.
        for id in cluster.state.endpoints.clone().keys() {
            let mut endpoint = cluster.edit(*id);
            let is_recorded = holders.claims.contains(&endpoint.body.name_claim().expect("a name"));
            endpoint.first_for = is_recorded.then_some(manager).into_iter().collect();
        }
        let silent = cluster.state.endpoints.values().filter(|e| e.first_for.is_empty());
        let silent: BTreeSet<_> = silent.map(|endpoint| endpoint.body.id).collect();
        assert!(!silent.is_empty());
        assert_eq!(verdict_of(&cluster.state, manager, &silent), None);
    }

    #[test]
    fn a_dead_hosts_name_passes_only_to_a_later_claim() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let old = cluster.endpoint(1, app, "db", "10.0.0.2");
        let new = cluster.endpoint(2, app, "db", "10.0.0.3");
        let (manager, dead) = (cluster.node(0), cluster.node(1));
        cluster.edit(new).conflict = Some(old);
        let claimed = cluster.state.endpoints[&new].claimed.0;
        let lost_at = |at| move |node| (node == dead).then_some(at);
        let nobody = BTreeSet::new();
        assert_eq!(outlived(&cluster.state, |_| None), nobody, "both are alive");
        assert_eq!(outlived(&cluster.state, lost_at(claimed)), nobody, "it waited before");
        let lost = lost_at(Hlc(claimed.0 - 1));
        let outlived = outlived(&cluster.state, lost);
        assert_eq!(outlived, [old].into());
        let recorded_holders =
            verdict(&cluster.state, manager, &nobody, &outlived, lost).expect("news");
        let claim = cluster.state.endpoints[&old].body.name_claim().expect("it has a name");
        assert_eq!((recorded_holders.claims.len(), recorded_holders.replaced), (0, [claim].into()));

        // The view applies the replacement. When the host returns, its endpoint must not get the
        // name back.
        let mut disputes = Disputes::new(Arc::new(cluster.state.clone()));
        cluster.edit(new).conflict = None;
        let mut replaced = cluster.edit(old);
        (replaced.conflict, replaced.replaced_for) = (Some(new), [manager].into());
        drop(replaced);
        assert_eq!(disputes.update(&Arc::new(cluster.state.clone())), nobody);
        assert_eq!(verdict_of(&cluster.state, manager, &nobody), None);

        // The new endpoint is deleted, and the old one holds the name again. Its entry must be
        // dropped once its host is back, or it would lose to the next claim.
        cluster.edit(old).conflict = None;
        assert_eq!(verdict(&cluster.state, manager, &nobody, &nobody, lost), None, "still dead");
        let recorded_holders = verdict_of(&cluster.state, manager, &nobody).expect("news");
        assert_eq!(recorded_holders, NameHolders::default());
    }
}
