//! A name or port that both sides of a partition claim has one holder after the partition heals.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::service::{PriorClaims, PublishedPort, ServiceBody, ServiceSpec};
use gossip::{Body, NetworkId, NodeId, ServiceId};

use crate::case;
use crate::world::World;

#[test]
fn a_port_that_both_sides_of_a_partition_publish_goes_to_the_first_and_the_other_is_told() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 6, 2);
        let (left, right) = (world.ids[0], world.ids[1]);
        let network = world.create_network(left, "app");
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let cut_off = [right, world.ids[4]];
        world.network.sides.extend(cut_off.map(|id| (id, 1)));

        world.write(left, vec![publishing(1, left, network, 80).draft()]);
        world.run(Duration::from_secs(2));
        world.write(right, vec![publishing(2, right, network, 80).draft()]);
        world.write(right, vec![publishing(3, right, network, 81).draft()]);
        world.run(Duration::from_secs(2));
        for (side, service) in [(left, 1), (right, 2), (right, 3)] {
            assert_eq!(conflict(&mut world, side, service), None, "each side holds its own");
        }

        world.network.sides.clear();
        world.eventually(Duration::from_secs(30), "converged again", World::is_converged);
        let state = world.replica(left).state();
        let claim = |number| state.services[&id(number)].ports[0].at;
        let (holder, loser) = if claim(1) < claim(2) { (1, 2) } else { (2, 1) };
        for node in world.running() {
            assert_eq!(conflict(&mut world, node, holder), None);
            assert_eq!(conflict(&mut world, node, loser), Some(id(holder)));
            assert_eq!(conflict(&mut world, node, 3), None, "what does not clash stays");
        }

        // The losing service gets the port as soon as the holder publishes a different one.
        let service = world.replica(left).state().services[&id(holder)].clone();
        let ports = vec![PublishedPort::new(90, 80)];
        let spec = ServiceSpec { ports, ..service.body.spec.clone() };
        let next = service.next(spec, service.body.networks.clone());
        world.write(left, vec![next.draft()]);
        world.eventually(Duration::from_secs(10), "converged at last", World::is_converged);
        for node in world.running() {
            assert_eq!(conflict(&mut world, node, loser), None);
        }
    });
}

fn id(number: u8) -> ServiceId {
    ServiceId::from_bytes([number; 16])
}

fn publishing(number: u8, by: NodeId, network: NetworkId, port: u16) -> ServiceBody {
    ServiceBody {
        id: id(number),
        revision: 1,
        requested_by: by,
        spec: ServiceSpec {
            ports: vec![PublishedPort::new(port, 80)],
            ..ServiceSpec::new(format!("service{number}"))
        },
        networks: [(network, Default::default())].into(),
        nodes: BTreeSet::new(),
        since: PriorClaims::default(),
        is_retained: false,
    }
}

/// The other service that holds this service's first port, in the view of `node`.
fn conflict(world: &mut World, node: NodeId, service: u8) -> Option<ServiceId> {
    world.replica(node).state().services[&id(service)].ports[0].conflict
}
