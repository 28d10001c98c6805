//! One host and many peers, each with a named endpoint on one shared network.

use std::time::Duration;

use desired::macs;
use desired::testing::{Cluster, member};
use gossip::{Endpoint, EndpointBody, EndpointId, Node};

use super::*;
use crate::tunnels::{Transport, TunnelStatus};

struct Scene {
    state: ClusterState,
    members: Members,
    network: NetworkId,
    tracker: Tracker,
    now: Instant,
    /// The peers that do not reply to probes.
    silent: BTreeSet<NodeId>,
    /// The peers that workloads exchange traffic with.
    busy: Vec<NodeId>,
    /// The last published verdicts. `published` counts the publications.
    verdicts: Verdicts,
    published: usize,
}

fn id(n: u16) -> NodeId {
    NodeId::from_bytes(u128::from(n).to_be_bytes())
}

fn vxlan(n: u16) -> Tunnel {
    Tunnel { peer: id(n), transport: Transport::Vxlan }
}

impl Scene {
    /// This host has just joined the network of its peers.
    fn joining(peers: u16) -> Self {
        let mut cluster = Cluster::new(1);
        let network = cluster.network(0, "app", "10.0.0.0/16");
        cluster.endpoint(0, network, "own", "10.0.0.2");
        let mut tracker = Tracker::new(cluster.node(0), Arc::default());
        let now = Instant::now();
        tracker.set_paths(now, &cluster.state, &BTreeMap::new(), |_| true);
        let mut scene = Self {
            state: cluster.state,
            members: Members::default(),
            network,
            verdicts: tracker.verdicts(),
            tracker,
            now,
            silent: BTreeSet::new(),
            busy: Vec::new(),
            published: 0,
        };
        scene.add(0..peers);
        scene
    }

    /// Like `joining`, but the first probes of the new network have finished.
    fn new(peers: u16) -> Self {
        let mut scene = Self::joining(peers);
        scene.run(8_000);
        scene
    }

    fn add(&mut self, peers: impl Iterator<Item = u16>) {
        let node = self.state.nodes[&self.tracker.this].clone();
        let own = self.state.endpoints.with(Tag::Node(self.network, node.id)).next().cloned();
        let own = own.expect("an endpoint");
        for n in peers {
            let (id, [high, low]) = (id(n), n.to_be_bytes());
            let body = EndpointBody {
                id: EndpointId::from_bytes(*id.as_bytes()),
                mac: MacAddr([2, 1, 0, 0, high, low]),
                ..(*own.body).clone()
            };
            self.state.endpoints.insert(Endpoint { node: id, body: body.into(), ..own.clone() });
            self.state.nodes.insert(id, Node { id, ..node.clone() });
            self.members.0.insert(id, member(MemberState::Alive));
        }
        self.apply();
    }

    fn apply(&mut self) {
        self.tracker.set_members(self.now, &self.state, &self.members);
        self.tracker.set_paths(self.now, &self.state, &[(self.network, 1)].into(), |_| true);
        self.publish();
    }

    fn swim(&mut self, peers: impl IntoIterator<Item = u16>, state: MemberState) {
        self.members.0.extend(peers.into_iter().map(|n| (id(n), member(state))));
        self.apply();
    }

    fn publish(&mut self) {
        if let Some(verdicts) = self.tracker.changed_verdicts() {
            (self.verdicts, self.published) = (verdicts, self.published + 1);
        }
    }

    /// Runs the agent's loop, and returns the probed peers.
    fn run(&mut self, ms: u64) -> Vec<NodeId> {
        let (end, mut probed) = (self.now + Duration::from_millis(ms), Vec::new());
        for peer in &self.busy {
            self.tracker.saw_traffic(self.now, *peer, self.network);
        }
        while self.now < end {
            for Tunnel { peer, .. } in self.tracker.due(self.now) {
                probed.push(peer);
                if !self.silent.contains(&peer) {
                    self.tracker.answered(self.now, peer, self.network);
                }
            }
            self.publish();
            let next = self.tracker.next_due(self.now).max(self.now + Duration::from_millis(25));
            self.now = next.min(end);
        }
        probed
    }

    fn avoided(&self) -> BTreeSet<NodeId> {
        self.verdicts.nodes.iter().chain(self.verdicts.networks.keys()).copied().collect()
    }

    fn active(&self) -> Vec<NodeId> {
        self.verdicts.report.active.iter().map(|tunnel| tunnel.peer).collect()
    }
}

fn count(probed: &[NodeId], n: u16) -> usize {
    probed.iter().filter(|peer| **peer == id(n)).count()
}

#[test]
fn idle_rate_is_constant_and_the_round_robin_reaches_every_peer() {
    for peers in [16, 24, 100, 1000] {
        let mut scene = Scene::new(peers);
        let probed = scene.run(63_000);
        assert_eq!(probed.len(), 16 * 63, "{peers} peers");
        assert_eq!(BTreeSet::from_iter(probed).len(), usize::from(peers));
        assert_eq!(scene.active().len(), if peers == 16 { 16 } else { 0 });
        let published = scene.published;
        scene.run(5_000);
        scene.apply();
        assert_eq!(scene.published, published, "replies and equal inputs publish nothing");
    }
}

#[test]
fn peer_with_traffic_is_probed_each_second_and_fails_without_help_from_swim() {
    let mut scene = Scene::new(1000);
    scene.busy = vec![id(700), id(701)];
    assert_eq!(count(&scene.run(10_000), 700), 10);
    assert_eq!(scene.active(), scene.busy);
    scene.silent.insert(id(700));
    scene.run(2_000);
    assert_eq!((scene.avoided(), scene.active()), ([id(700)].into(), vec![id(701)]));
    scene.busy.clear();
    scene.run(62_000);
    assert_eq!(scene.active(), [], "traffic is forgotten");
}

#[test]
fn old_reply_does_not_make_a_blocked_tunnel_active() {
    let mut scene = Scene::new(1000);
    assert_eq!(scene.verdicts.report.tunnels.get(&vxlan(0)), Some(&TunnelStatus::Up));
    (scene.silent, scene.busy) = ([id(0)].into(), vec![id(0)]);
    for _ in 0..10 {
        scene.run(100);
        assert_eq!(scene.active(), []);
    }
    assert_eq!(scene.avoided(), scene.silent);
}

#[test]
fn many_busy_peers_share_a_fixed_rate_and_all_are_active() {
    let mut scene = Scene::new(1000);
    scene.busy = (0..1000).map(id).collect();
    assert_eq!(scene.run(16_000).len(), 16 * 64);
    assert_eq!(scene.active().len(), 1000);
}

#[test]
fn traffic_with_many_peers_does_not_delay_the_probes_of_an_egress_node() {
    let mut scene = Scene::new(1000);
    scene.state.networks.get_mut(&scene.network).expect("made").settings.egress = vec![id(7)];
    scene.apply();
    scene.busy = (0..1000).map(id).collect();
    let probes = scene.run(16_000).into_iter().filter(|peer| *peer == id(7)).count();
    assert!(probes >= 15, "{probes} probes in 16 s");
}

#[test]
fn suspicion_is_verified_within_a_second_also_for_a_peer_that_was_never_probed() {
    let mut scene = Scene::new(1000);
    assert_eq!(scene.verdicts.report.of_peer(id(900)), None);
    scene.silent = [id(0), id(900)].into();
    scene.swim([0, 900, 901], MemberState::Suspect);
    scene.run(1_000);
    assert_eq!(scene.verdicts.nodes, scene.silent);
    assert_eq!(scene.avoided(), scene.silent);
}

#[test]
fn stopped_agent_of_a_host_that_was_never_probed_keeps_its_records() {
    let mut scene = Scene::new(1000);
    assert_eq!(scene.verdicts.report.of_peer(id(900)), None);
    scene.silent.insert(id(900));
    scene.swim([900], MemberState::Down);
    for round in 0..100 {
        assert_eq!(scene.avoided(), [].into(), "round {round}");
        scene.run(50);
        // The first two probes are lost.
        if round == 4 {
            scene.silent.clear();
        }
    }
    assert!(!scene.tracker.detector.is_verifying(vxlan(900)));
}

#[test]
fn lost_reply_on_one_network_does_not_withhold_the_records_of_a_stopped_agent() {
    for (lost, is_avoided) in [(2, false), (3, true)] {
        let mut scene = Scene::new(1000);
        scene.silent.insert(id(900));
        scene.swim([900], MemberState::Down);
        let mut probes = 0;
        while probes <= lost {
            if count(&scene.run(25), 900) > 0 {
                probes += 1;
                // A reply arrives on another network of the same tunnel.
                scene.tracker.detector.answered(scene.now, vxlan(900));
            }
        }
        assert_eq!(scene.avoided().contains(&id(900)), is_avoided, "{lost} replies lost");
    }
}

#[test]
fn host_that_dies_after_its_agent_is_noticed_among_many_dead_ones() {
    let mut scene = Scene::new(1000);
    scene.silent = (0..300).map(id).collect();
    scene.swim((0..300).chain([900]), MemberState::Down);
    scene.run(5_000);
    assert_eq!(scene.avoided(), scene.silent);
    scene.silent.insert(id(900));
    scene.run(2_000);
    assert_eq!(scene.avoided(), scene.silent);
}

#[test]
fn partition_is_verified_and_healed_quickly_and_costs_little_meanwhile() {
    let mut scene = Scene::new(1000);
    scene.silent = (0..500).map(id).collect();
    scene.swim(0..500, MemberState::Suspect);
    scene.run(3_000);
    assert_eq!(scene.avoided(), scene.silent);
    scene.swim(0..500, MemberState::Down);
    scene.run(2_000);
    assert_eq!(scene.run(10_000).len(), 10 * (16 + 8));

    // A rebooted host's agent responds before its network exists.
    scene.swim([499], MemberState::Alive);
    scene.run(3_000);
    scene.silent.remove(&id(499));
    scene.run(1_100);
    assert_eq!(scene.avoided(), scene.silent);

    scene.silent.clear();
    scene.swim(0..500, MemberState::Alive);
    scene.run(300);
    assert_eq!(scene.avoided(), [].into());
}

#[test]
fn firewall_rule_that_swim_does_not_see_is_found_for_all_peers_and_so_is_its_removal() {
    let mut scene = Scene::new(1000);
    scene.run(63_000);
    scene.silent = (0..1000).map(id).collect();
    scene.run(9_000);
    assert_eq!(scene.avoided().len(), 1000);
    assert_eq!(scene.run(10_000).len(), 10 * 16);
    scene.silent.clear();
    scene.run(1_000);
    assert_eq!(scene.avoided().len(), 0);
}

#[test]
fn new_endpoint_waits_for_a_sample_of_the_peers() {
    let mut scene = Scene::joining(1000);
    assert_eq!((scene.avoided().len(), scene.verdicts.report.settled.len()), (PROBE_BUDGET, 0));
    assert_eq!(scene.run(25).len(), PROBE_BUDGET);
    assert_eq!((scene.avoided().len(), scene.verdicts.report.settled.len()), (0, 1));
}

#[test]
fn egress_node_is_probed_each_second_without_traffic() {
    let mut scene = Scene::new(1000);
    scene.state.networks.get_mut(&scene.network).expect("a network").settings.egress.push(id(900));
    scene.apply();
    assert_eq!(count(&scene.run(10_000), 900), 10);
}

#[test]
fn crossing_the_budget_keeps_busy_tunnels_active() {
    let mut scene = Scene::new(16);
    scene.add(16..17);
    assert!(scene.tracker.is_limited());
    assert_eq!(scene.active().len(), 16);
    scene.run(2_000);
    scene.busy.push(id(3));
    for _ in 0..60 {
        scene.run(100);
        assert!(scene.active().contains(&id(3)));
    }
    assert_eq!(scene.active(), [id(3)]);
    scene.state.nodes.remove(&id(16));
    scene.apply();
    assert_eq!(scene.active(), [id(3)]);
    scene.run(1_025);
    assert_eq!(scene.active().len(), 16);
}

#[test]
fn macs_of_endpoints_and_routers_identify_their_peer() {
    let Scene { tracker, network, .. } = Scene::joining(20);
    let macs = [MacAddr([2, 1, 0, 0, 0, 7]), macs::router(id(8), network), MacAddr([2; 6])];
    assert_eq!(
        macs.map(|mac| tracker.peer_with_mac(network, mac)),
        [Some(id(7)), Some(id(8)), None]
    );
}

#[test]
fn incremental_paths_equal_those_from_scratch() {
    let mut scene = Scene::joining(20);
    let mut random = 1_u32;
    for _ in 0..300 {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let n = (random >> 8) as u16 % 24;
        match (random >> 24) % 8 {
            0 => _ = scene.state.nodes.remove(&id(n)),
            1 => _ = scene.state.nodes.get_mut(&id(n)).map(|node| node.participations.clear()),
            2 => _ = scene.state.endpoints.remove(&EndpointId::from_bytes(*id(n).as_bytes())),
            3 => scene.swim([n], MemberState::Down),
            _ => scene.add(n..n + 1),
        }
        scene.apply();
        let mut fresh = Tracker::new(scene.tracker.this, Arc::default());
        fresh.set_members(scene.now, &scene.state, &scene.members);
        fresh.set_paths(scene.now, &scene.state, &[(scene.network, 1)].into(), |_| true);
        let Tracker { tunnels, peers, router_owners, not_alive, .. } = &scene.tracker;
        assert_eq!((tunnels, *peers), (&fresh.tunnels, fresh.peers));
        assert_eq!((router_owners, not_alive), (&fresh.router_owners, &fresh.not_alive));
    }
}
