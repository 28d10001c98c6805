//! A randomized model of reclaiming. Nodes grant ranges while they receive records in any order,
//! crash, are partitioned, removed and admitted. No address may have two holders, and an address in
//! use is never lost.
//!
//! Each seed is one history. `OVERLAYD_SEEDS=10000` runs more of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use desired::addresses::{Rings, to_holder, vips_on};
use desired::testing::Cluster;
use gossip::service::Service;
use gossip::{
    ClusterState, Endpoint, EndpointId, NetworkId, NodeId, RangeGrant, RangeGrantBody,
    ReclaimPromise, RemovedNode, RingId, Role, SignedRangeGrant,
};
use ipam::Piece;

use super::super::grants;
use super::{is_agreed, promise, reclaimable_grants};

/// A record in a node's log.
#[derive(Clone, Debug)]
enum Entry {
    Admit {
        node: usize,
        manager: bool,
    },
    /// `known` is the number of the removed node's log entries that the remover had.
    Remove {
        node: usize,
        kept: Vec<RangeGrantBody>,
        known: usize,
    },
    Promise(ReclaimPromise),
    Grants(Vec<SignedRangeGrant>),
    Uses(BTreeSet<u128>),
    /// The one service, with this virtual address.
    Service(u128),
    Reclaimed(Vec<RangeGrantBody>),
}

/// The log of each node, and how much of it each other node has received.
struct World {
    cluster: Cluster,
    app: NetworkId,
    endpoint: Endpoint,
    service: Service,
    /// The service's VIP and the node that assigned it, once the service exists.
    vip: Option<(u128, usize)>,
    logs: Vec<Vec<Entry>>,
    known: Vec<BTreeMap<usize, usize>>,
    alive: BTreeSet<usize>,
    side: Vec<bool>,
    uses: Vec<BTreeSet<u128>>,
    /// Grants that are in flight.
    sent: Vec<(usize, Vec<SignedRangeGrant>)>,
    random: u64,
    /// Whether the successor waits for the promises.
    waits: bool,
}

impl World {
    fn new(seed: u64, waits: bool) -> Self {
        let mut cluster = Cluster::new(NODES as u8);
        let app = cluster.network(0, "app", "10.0.0.0/29");
        let id = cluster.endpoint(0, app, "any", "10.0.0.2");
        let endpoint = cluster.state.endpoints.remove(&id).expect("just made");
        let id = cluster.service(0, app, "web", "10.0.0.2");
        let service = cluster.state.services.remove(&id).expect("just made");
        let known = (0..NODES).map(|_| BTreeMap::new()).collect();
        let (logs, uses) = (vec![Vec::new(); NODES], vec![BTreeSet::new(); NODES]);
        let (alive, side) = ((0..FIRST).collect(), vec![false; NODES]);
        let random = (seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let sent = Vec::new();
        let vip = None;
        Self {
            cluster,
            app,
            endpoint,
            service,
            vip,
            logs,
            known,
            alive,
            side,
            uses,
            sent,
            random,
            waits,
        }
    }

    /// A random number below `end`, from xorshift64*.
    fn draw(&mut self, end: usize) -> usize {
        for shift in [12, -25, 27_i32] {
            let shifted = match shift {
                0.. => self.random >> shift,
                _ => self.random << -shift,
            };
            self.random ^= shifted;
        }
        (self.random.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| of[self.draw(of.len())])
    }

    fn id(&self, n: usize) -> NodeId {
        self.cluster.node(n)
    }

    fn entries(&self, n: usize) -> impl Iterator<Item = (usize, &Entry)> {
        let known = self.known[n].iter();
        known.flat_map(|(log, len)| self.logs[*log][..*len].iter().map(|entry| (*log, entry)))
    }

    /// The cluster state that node `n` derives from the records that it has received.
    fn view(&self, n: usize) -> ClusterState {
        let mut state = self.cluster.state.clone();
        let mut members: BTreeMap<usize, bool> = (0..FIRST).map(|n| (n, n < MANAGERS)).collect();
        let mut removed = BTreeMap::new();
        let mut reclaimed = Vec::new();
        let mut uses = BTreeMap::new();
        for (log, entry) in self.entries(n) {
            match entry {
                Entry::Admit { node, manager } => _ = members.insert(*node, *manager),
                Entry::Remove { node, kept, known } => {
                    let held = self.known[n].get(node).copied().unwrap_or_default();
                    *removed.entry(*node).or_default() |= held >= *known;
                    reclaimed.extend(kept.iter().map(|grant| (None, grant.clone())));
                }
                Entry::Promise(promise) => {
                    let node =
                        state.nodes.get_mut(&self.id(log)).expect("every node is in the state");
                    node.promise = Some(promise.clone());
                }
                Entry::Grants(grants) => {
                    for signed in grants {
                        let fresh = || RangeGrant { signed: signed.clone(), logs: BTreeSet::new() };
                        let grant = state.range_grants.entry(signed.id()).or_insert_with(fresh);
                        grant.logs.insert(self.cluster.node(log));
                    }
                }
                Entry::Uses(indices) => _ = uses.insert(log, indices),
                Entry::Service(index) => {
                    let mut service = self.service.clone();
                    let vip = [10, 0, 0, *index as u8];
                    service.body.networks.values_mut().for_each(|on| on.vip4 = Some(vip.into()));
                    service.vips[0].address = vip.into();
                    service.vips[0].at.1 = self.id(log);
                    state.services.insert(service.id, service);
                }
                Entry::Reclaimed(grants) => {
                    reclaimed.extend(grants.iter().map(|grant| (Some(log), grant.clone())));
                }
            }
        }
        for n in 0..NODES {
            let id = self.id(n);
            let node = state.nodes.get_mut(&id).expect("every node is in the state");
            let is_manager = members.get(&n).copied().unwrap_or_default();
            node.role = if is_manager { Role::Manager } else { Role::Worker };
            let key = Some(node.key);
            if removed.contains_key(&n) || !members.contains_key(&n) {
                state.nodes.remove(&id);
            }
            if let Some(is_settled) = removed.get(&n).copied() {
                let name = None;
                let by = BTreeSet::new();
                state.removed.insert(id, RemovedNode { key, name, by, is_settled });
            }
        }
        // A removed manager's reclamations are valid only if its removal record includes them.
        let is_valid = |by: &Option<usize>| by.is_none_or(|by| !removed.contains_key(&by));
        let valid = reclaimed.into_iter().filter(|(by, _)| is_valid(by));
        state.reclaimed = valid.map(|(_, grant)| (grant.id(), grant)).collect();
        for (log, indices) in uses.into_iter().filter(|(log, _)| !removed.contains_key(log)) {
            for index in indices {
                let mut endpoint = Endpoint { node: self.id(log), ..self.endpoint.clone() };
                Arc::make_mut(&mut endpoint.body).id =
                    EndpointId::from_bytes([(log * 16) as u8 + *index as u8; 16]);
                Arc::make_mut(&mut endpoint.body).ipv4 = Some([10, 0, 0, *index as u8].into());
                state.endpoints.insert(endpoint);
            }
        }
        state
    }

    /// The addresses that node `n` may use, each with its grant.
    fn holds(&self, n: usize, state: &ClusterState) -> BTreeMap<u128, Piece> {
        let space = Rings::usable(state, self.id(n)).space(RingId::Addresses4(self.app));
        let space = space.expect("the network is known");
        let owned_spans = space.ring.spans_of(to_holder(self.id(n)));
        let indices = owned_spans.flat_map(|segment| {
            let indices = segment.span.first()..=segment.span.last();
            indices.map(move |index| {
                (index, Piece { span: ipam::Span::one(index), parent: segment.tip })
            })
        });
        let is_free =
            |index: &u128| !space.reserved.contains(index) && self.vip != Some((*index, n));
        indices.filter(|(index, _)| is_free(index)).collect()
    }

    fn append(&mut self, n: usize, entry: Entry) {
        self.logs[n].push(entry);
        self.known[n].insert(n, self.logs[n].len());
    }

    fn copy(&mut self, n: usize, grants: Vec<SignedRangeGrant>) {
        if !grants.is_empty() {
            self.append(n, Entry::Grants(grants));
        }
    }

    /// Handles newly received records, like [`Allocator::run`](super::Allocator::run).
    fn react(&mut self, n: usize) {
        let id = self.id(n);
        let state = self.view(n);
        if !state.nodes.contains_key(&id) {
            return;
        }
        self.copy(n, grants::to_copy(&state, id));
        let Some(promise) = promise(&state) else { return };
        if state.nodes[&id].promise.as_ref() != Some(&promise) {
            self.append(n, Entry::Promise(promise.clone()));
        }
        let state = self.view(n);
        if promise.successor == id && (!self.waits || is_agreed(&state, &promise)) {
            let grants = reclaimable_grants(&state, id);
            if !grants.is_empty() {
                self.append(n, Entry::Reclaimed(grants));
            }
        }
    }

    fn meet(&mut self, a: usize, b: usize) -> bool {
        let together = self.alive.contains(&a) && self.alive.contains(&b);
        let hears = |n, of| !self.view(n).removed.contains_key(&self.id(of));
        a != b && together && self.side[a] == self.side[b] && hears(a, b) && hears(b, a)
    }

    /// Replicates from `a` to `b`: all records if `all` is set, otherwise random prefixes of some
    /// logs.
    fn replicate(&mut self, a: usize, b: usize, all: bool) {
        for (log, len) in self.known[a].clone() {
            if all || self.draw(5) < 2 {
                let len = if all || self.draw(2) == 0 { len } else { self.draw(len + 1) };
                let known = self.known[b].entry(log).or_default();
                *known = len.max(*known);
            }
        }
        self.react(b);
    }

    fn give(&mut self, a: usize, b: usize) {
        let state = self.view(a);
        let free: Vec<_> = self.holds(a, &state).into_iter().collect();
        let free: Vec<_> = free.into_iter().filter(|(i, _)| !self.uses[a].contains(i)).collect();
        let Some((_, piece)) = self.pick(&free) else { return };
        let key = &self.cluster.keys[a];
        let ring = RingId::Addresses4(self.app);
        let given = grants::cut(&state, key, &[(ring, piece)], self.id(b));
        let ancestors = given.iter().flat_map(|grant| grants::ancestors(&state, grant));
        let sent = ancestors.chain(given.clone()).collect();
        self.append(a, Entry::Grants(given));
        self.sent.push((b, sent));
        if self.draw(5) > 0 {
            self.arrive(self.sent.len() - 1);
        }
    }

    fn arrive(&mut self, at: usize) {
        let (n, sent) = self.sent.remove(at);
        if self.alive.contains(&n) {
            let fresh = grants::provable(&self.view(n), self.id(n), &sent);
            self.copy(n, fresh);
            self.react(n);
        }
    }

    /// Node `a` removes a node that is down. As `node rm` assumes, the removal is skipped if it
    /// would leave a running node that only removed nodes know of.
    fn remove(&mut self, a: usize) {
        let state = self.view(a);
        let dead = |n: &usize| !self.alive.contains(n) && state.nodes.contains_key(&self.id(*n));
        let dead: Vec<_> = (0..NODES).filter(dead).collect();
        let Some(node) = self.pick(&dead) else { return };
        let mut removed = self.removed();
        removed.insert(node);
        let mut heard_of: BTreeSet<_> = [a].into();
        loop {
            let members = heard_of.iter().flat_map(|n| self.view(*n).nodes).map(|(id, _)| id);
            let members: BTreeSet<_> = members.collect();
            let more =
                (0..NODES).filter(|n| members.contains(&self.id(*n)) && !removed.contains(n));
            let more: BTreeSet<_> = more.chain(heard_of.iter().copied()).collect();
            if more == heard_of {
                break;
            }
            heard_of = more;
        }
        if self.alive.iter().any(|n| !removed.contains(n) && !heard_of.contains(n)) {
            return;
        }
        let known = self.known[a].get(&node).copied().unwrap_or_default();
        let kept = self.logs[node][..known].iter().flat_map(|entry| match entry {
            Entry::Reclaimed(grants) | Entry::Remove { kept: grants, .. } => grants.clone(),
            _ => Vec::new(),
        });
        let kept = kept.collect();
        self.append(a, Entry::Remove { node, kept, known });
        self.react(a);
    }

    fn removed(&self) -> BTreeSet<usize> {
        let entries = self.logs.iter().flatten();
        let removed = entries.filter_map(|entry| match entry {
            Entry::Remove { node, .. } => Some(*node),
            _ => None,
        });
        removed.collect()
    }

    /// Creates or deletes an endpoint on `a`.
    fn start_or_end(&mut self, a: usize) {
        let free: Vec<_> = self.holds(a, &self.view(a)).into_keys().collect();
        match self.pick(&free).filter(|_| self.draw(3) > 0) {
            Some(index) => _ = self.uses[a].insert(index),
            None => _ = self.uses[a].pop_first(),
        }
        self.append(a, Entry::Uses(self.uses[a].clone()));
    }

    fn admit(&mut self, a: usize) {
        let is_new = |n: &usize| self.known[*n].is_empty() && !self.alive.contains(n);
        let Some(node) = (FIRST..NODES).find(is_new) else { return };
        let manager = self.draw(2) == 0;
        self.append(a, Entry::Admit { node, manager });
        self.alive.insert(node);
        self.known[node] = self.known[a].clone();
        self.side[node] = self.side[a];
        self.react(node);
    }

    /// Replaces hosts one at a time, without partitions. This gives addresses long chains of
    /// owners, which are rare in runs with partitions.
    fn turn_over(&mut self) {
        let alive: Vec<_> = self.alive.iter().copied().collect();
        let (Some(a), Some(b)) = (self.pick(&alive), self.pick(&alive)) else { return };
        let state = self.view(a);
        match self.draw(20) {
            0..12 if a != b => self.give(a, b),
            12..14 => self.start_or_end(a),
            14 if self.vip.is_none() && state.is_manager(self.id(a)) => {
                let mut free = self.holds(a, &state).into_keys();
                let Some(index) = free.find(|index| !self.uses[a].contains(index)) else { return };
                self.vip = Some((index, a));
                self.append(a, Entry::Service(index));
            }
            15.. if a != b && state.is_manager(self.id(a)) => {
                self.admit(a);
                self.all_hear_through(a);
                self.alive.remove(&b);
                self.remove(a);
                // One round each for the removal, the promises and the successor's reclamation.
                (0..3).for_each(|_| self.all_hear_through(a));
            }
            _ => {}
        }
    }

    fn all_hear_through(&mut self, a: usize) {
        let others: Vec<_> = self.alive.iter().copied().filter(|n| *n != a).collect();
        others.iter().for_each(|n| self.replicate(*n, a, true));
        others.iter().for_each(|n| self.replicate(a, *n, true));
    }

    fn step(&mut self) {
        let alive: Vec<_> = self.alive.iter().copied().collect();
        let (Some(a), Some(b)) = (self.pick(&alive), self.pick(&alive)) else { return };
        match self.draw(100) {
            0..6 => (0..NODES).for_each(|n| self.side[n] = self.draw(2) == 0),
            6..12 => self.side.fill(false),
            12..50 if self.meet(a, b) => {
                let all = self.draw(2) == 0;
                self.replicate(a, b, all);
            }
            50..70 if self.meet(a, b) => self.give(a, b),
            70..74 if !self.sent.is_empty() => {
                let at = self.draw(self.sent.len());
                self.arrive(at);
            }
            74..79 => self.start_or_end(a),
            79..84 if alive.len() > 2 => _ = self.alive.remove(&a),
            84..88 if self.view(a).is_manager(self.id(a)) => self.admit(a),
            88.. if self.view(a).is_manager(self.id(a)) => self.remove(a),
            _ => {}
        }
    }

    /// Finds an address with two holders.
    fn held_twice(&self) -> Option<(u128, usize, usize)> {
        let removed = self.removed();
        let mut holders = BTreeMap::new();
        for n in self.alive.iter().filter(|n| !removed.contains(n)) {
            let held: BTreeSet<_> = self.holds(*n, &self.view(*n)).into_keys().collect();
            for index in held.union(&self.uses[*n]) {
                if let Some(other) = holders.insert(*index, *n) {
                    return Some((*index, other, *n));
                }
            }
        }
        None
    }

    /// Finds an address that is in use without a valid claim. An endpoint's address is checked in
    /// the view of its own node, and the VIP in the view of every live member.
    fn lost(&self) -> Option<String> {
        let removed = self.removed();
        self.alive.difference(&removed).find_map(|n| {
            let state = self.view(*n);
            let held = self.holds(*n, &state);
            let own = self.uses[*n].iter().find(|index| !held.contains_key(index));
            let vips = vips_on(&state, &Rings::new(&state), &state.networks[&self.app]);
            let vip = vips.values().find(|vip| !vip.is_valid());
            (own.is_some() || vip.is_some()).then(|| format!("on node {n}: {own:?}, {vip:?}"))
        })
    }

    /// Heals all partitions and syncs the live nodes. Returns the number of ranges left to reclaim,
    /// or `None` if reclaiming cannot complete.
    fn ends(&mut self) -> Option<usize> {
        self.side.fill(false);
        let alive: Vec<_> = self.alive.iter().copied().collect();
        for _ in 0..6 {
            for (a, b) in alive.iter().flat_map(|a| alive.iter().map(|b| (*a, *b))) {
                if self.meet(a, b) {
                    self.replicate(a, b, true);
                }
            }
        }
        let removed = self.removed();
        let one = alive.iter().find(|n| !removed.contains(n))?;
        let state = self.view(*one);
        let is_there = |id: &NodeId| alive.iter().any(|n| self.id(*n) == *id);
        let is_whole = state.nodes.keys().all(is_there)
            && state.managers().next().is_some()
            // The model does not recover records whose only copy was lost.
            && state.removed.values().all(|removed| removed.is_settled);
        is_whole.then(|| reclaimable_grants(&state, self.id(*one)).len())
    }
}

/// Runs one history per seed. Returns how many had an address with two holders, and the number of
/// unreclaimed ranges in each that could complete.
fn run_histories(waits: bool, seeds: Range<u64>) -> (usize, Vec<usize>) {
    let mut twice = 0;
    let mut left = Vec::new();
    for seed in seeds {
        let mut world = World::new(seed, waits);
        let held = (0..STEPS).find_map(|_| {
            world.step();
            assert_eq!(world.lost().filter(|_| waits), None, "seed {seed}");
            world.held_twice()
        });
        left.extend(world.ends());
        let held = held.or_else(|| world.held_twice());
        if let Some(held) = held {
            twice += 1;
            assert!(
                !waits,
                "seed {seed}: address {} is held by nodes {} and {}",
                held.0, held.1, held.2
            );
        }
    }
    (twice, left)
}

fn seeds() -> u64 {
    let default = if std::env::var_os("OVERLAYD_TEST_FULL").is_some() { 60 } else { 20 };
    std::env::var("OVERLAYD_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(default)
}

#[test]
fn address_in_use_survives_rolling_host_replacement() {
    for seed in 0..seeds() {
        let mut world = World::new(seed, true);
        while world.alive.len() > 1 {
            let before = world.alive.clone();
            world.turn_over();
            if world.alive != before {
                assert_eq!((world.held_twice(), world.lost()), (None, None), "seed {seed}");
            }
        }
        assert_eq!(world.ends(), Some(0), "seed {seed}");
    }
}

#[test]
fn no_address_has_two_holders_and_none_stays_with_the_removed() {
    let (_, left) = run_histories(true, 0..seeds());
    assert!(
        left.len() as u64 > seeds() / 6,
        "too few clusters were whole in the end: {}",
        left.len()
    );
    assert_eq!(left.iter().sum::<usize>(), 0, "{left:?}");
}

#[test]
fn reclaiming_without_waiting_duplicates_addresses() {
    assert!((0..60).any(|seed| run_histories(false, seed..seed + 1).0 > 0));
}

const NODES: usize = 9;
/// The number of initial nodes.
const FIRST: usize = 5;
/// How many of the initial nodes are managers.
const MANAGERS: usize = 3;
const STEPS: usize = 110;
