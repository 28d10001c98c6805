//! Verdicts for one peer that has named endpoints on two plain networks and an encrypted one.

use std::time::Duration;

use desired::testing::{Cluster, member};

use super::*;

struct Scene {
    cluster: Cluster,
    tracker: Tracker,
    now: Instant,
    peer: NodeId,
    plain: NetworkId,
    second: NetworkId,
    encrypted: NetworkId,
}

impl Scene {
    /// This host's agent is running and has joined no network.
    fn new(swim: MemberState) -> Self {
        let mut cluster = Cluster::new(2);
        let peer = cluster.node(1);
        let [plain, second, encrypted] = [0, 1, 2].map(|n| {
            let id = cluster.network(0, &format!("net{n}"), &format!("10.0.{n}.0/24"));
            cluster.endpoint(1, id, "db", &format!("10.0.{n}.2"));
            cluster.state.nodes.get_mut(&peer).expect("a member").participations.insert(id);
            id
        });
        cluster.state.networks.get_mut(&encrypted).expect("a network").body.encrypted = true;
        let tracker = Tracker::new(cluster.node(0), Arc::default());
        let mut scene =
            Self { cluster, tracker, now: Instant::now(), peer, plain, second, encrypted };
        scene.swim(swim);
        scene.join(&[]);
        scene
    }

    fn swim(&mut self, state: MemberState) {
        let members = Members::from_iter([(self.peer, member(state))]);
        self.tracker.set_members(self.now, &self.cluster.state, &members);
    }

    /// Delivers a message from the peer's agent.
    fn hear(&mut self) {
        let heard = gossip::Member { last_heard: Some(self.now), ..member(MemberState::Alive) };
        let members = Members::from_iter([(self.peer, heard)]);
        self.tracker.set_members(self.now, &self.cluster.state, &members);
    }

    /// The number of tunnels that are down, and of those that are blocked.
    fn down_and_blocked(&mut self) -> (usize, usize) {
        let report = self.tracker.verdicts().report;
        let down = report.tunnels.keys().filter(|tunnel| report.is_down(**tunnel));
        (down.count(), report.blocked.len())
    }

    /// Sets this host's networks.
    fn join(&mut self, networks: &[NetworkId]) {
        let here = networks.iter().map(|id| (*id, 1)).collect();
        self.tracker.set_paths(self.now, &self.cluster.state, &here, |_| true);
    }

    /// Lets time pass while the peer responds on the networks in `working`.
    fn run(&mut self, seconds: u64, working: &[NetworkId]) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += Duration::from_millis(25);
            for tunnel in self.tracker.due(self.now) {
                let probed: Vec<_> = self.tracker.routers(tunnel).collect();
                for (network, _) in probed.into_iter().filter(|(id, _)| working.contains(id)) {
                    self.tracker.answered(self.now, self.peer, network);
                }
            }
        }
    }

    /// Restarts this host's agent, which then knows nothing about the peer's agent.
    fn restart(&mut self, networks: &[NetworkId]) {
        self.tracker = Tracker::new(self.cluster.node(0), Arc::new(self.unreachable()));
        self.swim(MemberState::Unknown);
        self.join(networks);
    }

    fn unreachable(&mut self) -> Unreachable {
        let Verdicts { nodes, networks, .. } = self.tracker.verdicts();
        Unreachable { nodes, networks, ..Unreachable::default() }
    }

    /// Whether the peer is avoided on the first plain network, the second one and the encrypted
    /// one.
    fn avoided(&mut self) -> [bool; 3] {
        let unreachable = self.unreachable();
        [self.plain, self.second, self.encrypted].map(|id| unreachable.has_node(self.peer, id))
    }

    fn is_settled(&mut self, network: NetworkId) -> bool {
        self.tracker.verdicts().report.settled.contains(&network)
    }
}

#[test]
fn host_that_is_known_to_be_down_stays_avoided_on_a_new_network_and_delays_nothing() {
    let mut scene = Scene::new(MemberState::Down);
    let both = [scene.plain, scene.encrypted];
    scene.join(&both);
    assert_eq!(scene.avoided(), [true; 3]);
    assert!(both.iter().all(|network| scene.is_settled(*network)));
    assert!(scene.tracker.verdicts().report.tunnels.is_empty(), "no probe has failed yet");
    scene.run(1, &both);
    assert_eq!(scene.avoided(), [false; 3], "a reply overrules SWIM");
}

#[test]
fn new_network_is_settled_by_a_reply_or_by_a_timeout() {
    for swim in [MemberState::Alive, MemberState::Suspect, MemberState::Unknown] {
        let mut scene = Scene::new(swim);
        let (plain, encrypted) = (scene.plain, scene.encrypted);
        scene.join(&[plain, encrypted]);
        assert_eq!(scene.avoided(), [true, false, true], "{swim:?}");
        assert!(!scene.is_settled(plain) && !scene.is_settled(encrypted));
        scene.run(1, &[plain]);
        assert!(scene.is_settled(plain) && !scene.is_settled(encrypted));
        scene.run(6, &[plain]);
        assert!(scene.is_settled(encrypted));
        assert_eq!(scene.avoided(), [false, false, true], "{swim:?}");
    }
}

#[test]
fn a_live_peers_new_tunnel_is_unproven_until_it_responds_or_fails() {
    for (swim, expected) in [
        (MemberState::Alive, [2, 1, 0]),
        (MemberState::Suspect, [2, 1, 0]),
        (MemberState::Down, [0; 3]),
    ] {
        let mut scene = Scene::new(swim);
        let plain = scene.plain;
        scene.join(&[plain, scene.encrypted]);
        let counts = [0, 1, 6].map(|seconds| {
            scene.run(seconds, &[plain]);
            scene.tracker.verdicts().unproven.len()
        });
        assert_eq!(counts, expected, "{swim:?}");
    }
}

#[test]
fn peer_that_joins_a_network_of_this_host_is_used_at_once() {
    let mut scene = Scene::new(MemberState::Alive);
    let (peer, plain) = (scene.peer, scene.plain);
    scene.cluster.state.nodes.get_mut(&peer).expect("a member").participations.remove(&plain);
    scene.join(&[plain]);
    scene.cluster.state.nodes.get_mut(&peer).expect("a member").participations.insert(plain);
    scene.join(&[plain]);
    assert_eq!(scene.avoided(), [false; 3]);
    assert!(scene.is_settled(plain));
}

#[test]
fn blocked_transport_affects_exactly_its_networks_also_after_a_restart() {
    for is_vxlan_blocked in [true, false] {
        let mut scene = Scene::new(MemberState::Alive);
        let all = [scene.plain, scene.second, scene.encrypted];
        let working = if is_vxlan_blocked { &all[2..] } else { &all[..2] };
        let expected = [is_vxlan_blocked, is_vxlan_blocked, !is_vxlan_blocked];
        scene.join(&all);
        scene.run(1, &all);
        scene.run(3, working);
        assert_eq!(scene.avoided(), expected);
        scene.restart(&all);
        assert_eq!(scene.avoided(), expected);
        scene.run(1, &all);
        assert_eq!(scene.avoided(), [false; 3]);
    }
}

#[test]
fn blocked_tunnels_affect_other_networks_only_once_the_agent_fails_too() {
    let mut scene = Scene::new(MemberState::Alive);
    let plain = scene.plain;
    scene.join(&[plain]);
    scene.run(3, &[]);
    assert_eq!(scene.avoided(), [true, false, false]);
    scene.swim(MemberState::Suspect);
    assert_eq!(scene.avoided(), [true; 3]);
}

#[test]
fn dead_host_stays_avoided_after_a_restart_without_a_shared_network() {
    let mut scene = Scene::new(MemberState::Down);
    scene.restart(&[]);
    assert_eq!(scene.avoided(), [true; 3]);
    scene.swim(MemberState::Alive);
    assert_eq!(scene.avoided(), [false; 3]);
}

#[test]
fn restart_keeps_using_a_peer_while_new_endpoints_wait_for_its_first_reply() {
    let mut scene = Scene::new(MemberState::Alive);
    let plain = scene.plain;
    scene.join(&[plain]);
    scene.run(1, &[plain]);
    scene.restart(&[plain]);
    assert_eq!(scene.avoided(), [false; 3]);
    assert!(!scene.is_settled(plain));
    scene.run(3, &[]);
    assert_eq!(scene.avoided(), [true; 3]);
    assert!(scene.is_settled(plain));
}

#[test]
fn host_without_an_agent_is_avoided_only_on_networks_that_this_host_joined_since() {
    let mut scene = Scene::new(MemberState::Alive);
    let (plain, second) = (scene.plain, scene.second);
    scene.join(&[plain]);
    scene.run(1, &[plain]);
    scene.swim(MemberState::Down);
    scene.join(&[plain, second]);
    scene.run(3, &[plain]);
    assert_eq!(scene.avoided(), [false, true, false]);
    scene.restart(&[plain, second]);
    assert_eq!(scene.avoided(), [false, true, false]);
    scene.run(1, &[plain, second]);
    assert_eq!(scene.avoided(), [false; 3]);
}

#[test]
fn network_joined_just_before_the_agent_is_declared_down_is_avoided_too() {
    let mut scene = Scene::new(MemberState::Alive);
    let (plain, second) = (scene.plain, scene.second);
    scene.join(&[plain]);
    scene.run(1, &[plain]);
    scene.join(&[plain, second]);
    scene.run(3, &[plain]);
    scene.swim(MemberState::Down);
    assert_eq!(scene.avoided(), [false, true, false]);
}

#[test]
fn host_without_an_agent_does_not_delay_a_new_network() {
    let mut scene = Scene::new(MemberState::Alive);
    let (plain, encrypted) = (scene.plain, scene.encrypted);
    scene.join(&[plain]);
    scene.run(1, &[plain]);
    scene.swim(MemberState::Down);
    scene.join(&[plain, encrypted]);
    assert!(scene.is_settled(encrypted));
    assert_eq!(scene.avoided(), [false, false, true]);
}

#[test]
fn only_failed_probes_start_the_timer_that_resets_connections() {
    let mut scene = Scene::new(MemberState::Down);
    let both = [scene.plain, scene.encrypted];
    scene.join(&both);
    assert!(scene.tracker.verdicts().down_since.is_empty(), "SWIM does not start it");
    scene.run(1, &both);
    for is_flapping in [false, true] {
        let cut = scene.now;
        scene.run(3, &both[1..]);
        let down = scene.tracker.verdicts().down_since;
        assert!(down.len() == 1 && down[&(scene.peer, scene.plain)] > cut, "{down:?}");
        scene.run(3, &both[1..]);
        assert_eq!(scene.tracker.verdicts().down_since, down);
        scene.run(2, &both);
        assert_eq!(scene.avoided()[0], is_flapping);
        assert!(scene.tracker.verdicts().down_since.is_empty(), "a reply stops it");
    }
}

#[test]
fn tunnels_of_a_host_that_is_cut_off_and_returns_are_never_blocked() {
    for swim in [MemberState::Alive, MemberState::Suspect, MemberState::Down] {
        let mut scene = Scene::new(MemberState::Alive);
        let both = [scene.plain, scene.encrypted];
        scene.join(&both);
        scene.run(5, &both);
        scene.hear();
        scene.run(5, &[]);
        assert_eq!(scene.down_and_blocked(), (2, 0), "SWIM has not noticed yet");
        if swim != MemberState::Alive {
            scene.swim(swim);
        }
        scene.run(10, &[]);
        scene.hear();
        scene.run(2, &[]);
        assert_eq!(scene.down_and_blocked(), (2, 0), "the agent responds first after {swim:?}");
        scene.run(4, &[scene.plain]);
        assert_eq!(scene.down_and_blocked(), (1, 0), "the handshake is repeated");
    }
}

#[test]
fn tunnel_that_stays_down_beside_a_live_agent_is_blocked() {
    for (is_heard, seconds) in [(true, 10), (false, 60)] {
        let mut scene = Scene::new(MemberState::Alive);
        let both = [scene.plain, scene.encrypted];
        scene.join(&both);
        scene.run(5, &both);
        scene.run(5, &[]);
        if is_heard {
            scene.hear();
        }
        scene.run(seconds, &[]);
        assert_eq!(scene.down_and_blocked(), (2, 2));
        scene.run(2, &[scene.plain]);
        assert_eq!(scene.down_and_blocked(), (1, 1));
        scene.swim(MemberState::Suspect);
        scene.run(90, &[]);
        assert_eq!(scene.down_and_blocked(), (2, 0));
    }
}
