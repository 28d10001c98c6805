//! Property tests: holders with different views allocate, free, request and gossip at random. No
//! index is ever held twice.

use std::collections::{BTreeMap, BTreeSet};

use ipam::{FreeList, Grant, GrantId, History, Holder, Ring, Span};
use proptest::prelude::*;

/// A few holders of one ring, each with its own view.
struct Cluster {
    space: Span,
    reserved: BTreeSet<u128>,
    nodes: Vec<Node>,
    grants_made: u64,
}

#[derive(Clone)]
struct Node {
    grants: BTreeMap<GrantId, Grant>,
    used: BTreeSet<u128>,
    history: History,
}

impl Cluster {
    fn new(count: u8, last: u128) -> Self {
        let node =
            Node { grants: BTreeMap::new(), used: BTreeSet::new(), history: History::new(0) };
        Self {
            space: Span::new(0, last).expect("not empty"),
            reserved: BTreeSet::from([0, 1, last]),
            nodes: vec![node; usize::from(count)],
            grants_made: 0,
        }
    }

    fn ring(&self, grants: &BTreeMap<GrantId, Grant>) -> Ring {
        Ring::new(self.space, holder(0), grants.values().copied())
    }

    /// Calls `act` with the node's free list, derived from its own view.
    fn free_list<T>(&self, node: usize, act: impl FnOnce(FreeList<'_>) -> T) -> T {
        let Node { grants, used, history } = &self.nodes[node];
        let ring = self.ring(grants);
        let (holder, reserved) = (holder(node), &self.reserved);
        act(FreeList {
            ring: &ring,
            holder,
            used,
            reserved,
            range: ring.space(),
            history,
            now_ms: 0,
        })
    }

    fn allocate(&mut self, node: usize) -> bool {
        let Ok(index) = self.free_list(node, |free_list| free_list.pick(None, None, 0)) else {
            return false;
        };
        self.nodes[node].used.insert(index);
        true
    }

    fn free(&mut self, node: usize) {
        if let Some(index) = self.nodes[node].used.pop_first() {
            self.nodes[node].history.freed(index, None, 0);
        }
    }

    /// The donor grants ranges based on its own view. The requester receives the grants and their
    /// ancestors.
    fn ask(&mut self, asker: usize, donor: usize, want: Option<Span>) -> bool {
        let pieces = self.free_list(donor, |free_list| free_list.give(want));
        for piece in &pieces {
            self.grants_made += 1;
            let mut id = [0; 32];
            id[..8].copy_from_slice(&self.grants_made.to_be_bytes());
            let grant = Grant {
                id: GrantId(id),
                parent: piece.parent,
                span: piece.span,
                from: holder(donor),
                to: holder(asker),
                order: (1, self.grants_made),
            };
            self.nodes[donor].grants.insert(grant.id, grant);
            let mut next = Some(grant.id);
            while let Some(grant) = next.and_then(|id| self.nodes[donor].grants.get(&id)).copied() {
                self.nodes[asker].grants.insert(grant.id, grant);
                next = grant.parent;
            }
        }
        !pieces.is_empty()
    }

    fn gossip(&mut self, from: usize, to: usize) {
        let grants = self.nodes[from].grants.clone();
        self.nodes[to].grants.extend(grants);
    }

    /// The ring derived from all range grants.
    fn whole_truth(&self) -> Ring {
        let grants = self.nodes.iter().flat_map(|node| node.grants.clone()).collect();
        self.ring(&grants)
    }
}

fn holder(node: usize) -> Holder {
    Holder([node as u8; 16])
}

#[derive(Clone, Debug)]
enum Act {
    Allocate(usize),
    Free(usize),
    Ask { asker: usize, donor: usize, want: Option<u128> },
    Gossip(usize, usize),
}

fn any_act(nodes: usize, last: u128) -> impl Strategy<Value = Act> {
    prop_oneof![
        3 => (0..nodes).prop_map(Act::Allocate),
        1 => (0..nodes).prop_map(Act::Free),
        2 => (0..nodes, 0..nodes, prop::option::of(0..=last))
            .prop_map(|(asker, donor, want)| Act::Ask { asker, donor, want }),
        1 => (0..nodes, 0..nodes).prop_map(|(a, b)| Act::Gossip(a, b)),
    ]
}

proptest! {
    #[test]
    fn no_index_is_used_twice_and_users_hold_what_they_use(
        acts in prop::collection::vec(any_act(5, 31), 0..120),
    ) {
        let mut cluster = Cluster::new(5, 31);
        for act in acts {
            match act {
                Act::Allocate(node) => { cluster.allocate(node); }
                Act::Free(node) => cluster.free(node),
                Act::Ask { asker, donor, .. } if asker == donor => {}
                Act::Ask { asker, donor, want } => {
                    cluster.ask(asker, donor, want.map(Span::one));
                }
                Act::Gossip(a, b) => cluster.gossip(a, b),
            }
            let truth = cluster.whole_truth();
            prop_assert!(truth.contests().is_empty(), "an honest donor never forks");
            let mut seen = BTreeSet::new();
            for (n, node) in cluster.nodes.iter().enumerate() {
                for index in &node.used {
                    prop_assert!(seen.insert(*index), "index {} is used twice", index);
                    prop_assert!(!cluster.reserved.contains(index));
                    prop_assert_eq!(truth.owner(*index).map(|o| o.holder), Some(holder(n)));
                }
            }
        }
    }

    #[test]
    fn a_slash_29_on_five_nodes_is_filled_to_the_last_address_by_asking(
        takers in prop::collection::vec(0usize..5, 5),
        first_asks in prop::collection::vec((0usize..5, 0usize..5), 0..6),
    ) {
        let mut cluster = Cluster::new(5, 7);
        for (asker, donor) in first_asks.into_iter().filter(|(a, d)| a != d) {
            cluster.ask(asker, donor, None);
        }
        for taker in takers {
            let donors = (0..5).filter(|donor| *donor != taker);
            let got = cluster.allocate(taker)
                || donors.into_iter().any(|donor| cluster.ask(taker, donor, None) && cluster.allocate(taker));
            prop_assert!(got, "an address is left and cannot be had");
        }
        let used: usize = cluster.nodes.iter().map(|node| node.used.len()).sum();
        prop_assert_eq!(used, 5);
        prop_assert!((0..5).all(|n| cluster.free_list(n, |free_list| free_list.give(None)).is_empty()));
    }
}

#[test]
fn range_granted_twice_is_contested_and_has_one_holder() {
    let mut cluster = Cluster::new(3, 31);
    let forgotten = cluster.nodes[0].grants.clone();
    assert!(cluster.ask(1, 0, None));
    cluster.nodes[0].grants = forgotten;
    assert!(cluster.ask(2, 0, None));

    let truth = cluster.whole_truth();

    assert_eq!(truth.owner(20).map(|o| (o.holder, o.contested)), Some((holder(1), true)));
    assert_eq!(truth.contests().len(), 1);
}
