//! A service that moves between two networks.

use dns::{Resolution, answer};
use gossip::ServiceId;
use gossip::service::{ClaimStatus, PublishedPort};
use hickory_proto::rr::{Name, RData, RecordType};
use overlay::plan::{Step, diff};
use overlay::{NetnsKey, NodeState};

use super::mesh::elements;
use super::*;
use crate::ports::{ACTIVE_LABEL, STANDBY_LABEL};

/// The service `web` on the networks `older` and `newer`, with a remote backend on each.
struct Move {
    scene: Scene,
    web: ServiceId,
    networks: [NetworkId; 2],
}

const NAMES: [&str; 2] = ["older", "newer"];

impl Move {
    fn new() -> Self {
        let mut scene = Scene::new(2);
        let networks = [0, 1].map(|n| scene.network(NAMES[n], &format!("10.0.{n}.0/24")));
        let web = scene.publishes(networks[0], "web", "10.0.0.3", vec![PublishedPort::new(80, 80)]);
        let service = scene.cluster.state.services.get_mut(&web).expect("a service");
        service.body.networks.insert(networks[1], Default::default());
        let held = ClaimStatus { at: service.claimed, conflict: None };
        service.names = networks.map(|network| (network, held)).into();
        scene.cluster.state_vip(0, web, networks[1], "10.0.1.3");
        for (n, network) in networks.into_iter().enumerate() {
            let backend = scene.cluster.endpoint(1, network, NAMES[n], &format!("10.0.{n}.200"));
            scene.serves(backend, "web");
        }
        let member = scene.cluster.state.nodes.get_mut(&scene.local.id).expect("a member");
        member.participations.extend(networks);
        Self { scene, web, networks }
    }

    /// The desired state while the `n`th network is the active one.
    fn with_active(&mut self, n: usize) -> Desired {
        let labels = [(ACTIVE_LABEL, NAMES[n]), (STANDBY_LABEL, NAMES[1 - n])];
        let service = self.scene.cluster.state.services.get_mut(&self.web).expect("a service");
        service.body.spec.labels = labels.map(|(key, list)| (key.into(), list.into())).into();
        self.scene.hold()
    }

    fn namespace(&self, n: usize) -> NetnsKey {
        NetnsKey::Network(self.scene.vni(self.networks[n]))
    }
}

#[test]
fn a_port_moves_by_filling_the_new_network_then_redirecting_then_emptying_the_old_one() {
    for (from, to) in [(0, 1), (1, 0)] {
        let mut scene = Move::new();
        let (before, after) = (scene.with_active(from), scene.with_active(to));
        let slots = elements(&after, scene.namespace(to), "mesh_slot4");
        assert_eq!(slots, [format!("tcp . 80 . 0 : 10.0.{to}.200")]);
        let [before, after] = [before, after].map(|state| NodeState::from_intent(&state.intent));
        let changed = diff(&after, &before).steps.into_iter().map(|step| match step {
            Step::ChangeElements { ns, .. } => ns,
            other => panic!("the standby network was not ready: {other}"),
        });
        // The host's second step deletes the elements for the old network's replies.
        let expected = [scene.namespace(to), NetnsKey::Host, NetnsKey::Host, scene.namespace(from)];
        assert_eq!(Vec::from_iter(changed), expected);
    }
}

#[test]
fn a_client_on_both_networks_resolves_the_service_on_the_active_one() {
    let mut scene = Move::new();
    for (n, network) in scene.networks.into_iter().enumerate() {
        let id = scene.scene.add_local_endpoint(network, "client", &format!("10.0.{n}.9"));
        let place = LocalEndpoint {
            sandbox: "box-client".into(),
            ifname: format!("eth{n}"),
            default_route: n == 0,
            process: None,
        };
        scene.scene.persisted_mut().endpoints.insert(id, place);
    }
    for n in [0, 1] {
        let (zones, name) = (scene.with_active(n).zones, Name::from_ascii("web.").expect("a name"));
        let Resolution::Found(records) = answer(&zones, "box-client", &name, RecordType::A) else {
            panic!("the name does not resolve");
        };
        let found: Vec<_> = records.iter().filter_map(RData::ip_addr).collect();
        assert_eq!(found, ips(&[&format!("10.0.{n}.3")]));
    }
}
