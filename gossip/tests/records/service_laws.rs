//! Property tests of services: every arrival order gives the same view, and each claim has one
//! holder.

use std::net::Ipv4Addr;

use crate::support::{Writer, endpoint, fill, network};
use gossip::service::{
    Drain, EndpointHealth, Health, PriorClaims, PublishMode, PublishedPort, ServiceBody,
    ServiceNetwork, ServiceRemoval, ServiceSpec,
};
use gossip::view::derive;
use gossip::{Body, ClusterState, EndpointId, NodeId, Record, Role, ServiceId, Store, wire};
use proptest::prelude::*;
use proptest::sample::Index;

/// A write by a node. The `u8` fields have few values, so that records collide.
#[derive(Clone, Debug)]
enum Act {
    Service {
        id: u8,
        revision: u8,
        name: u8,
        network: u8,
        ports: Vec<(u8, u8, bool)>,
        vip: u8,
    },
    /// An update as the agent writes it, based on all earlier records.
    Update {
        id: u8,
        ports: Vec<(u8, u8, bool)>,
    },
    RemoveService {
        id: u8,
    },
    Endpoint {
        id: u8,
        network: u8,
        service: u8,
    },
    RemoveEndpoint {
        id: u8,
    },
    Health {
        id: u8,
        health: u8,
        draining: bool,
    },
    Drain {
        node: u8,
        revision: u8,
        draining: bool,
    },
    RemoveNetwork {
        network: u8,
    },
    RemoveNode {
        node: u8,
        seen: Index,
    },
}

fn act() -> impl Strategy<Value = Act> {
    let few = || 0..3u8;
    let ports = || prop::collection::vec((0..4u8, 0..4u8, any::<bool>()), 0..3);
    prop_oneof![
        5 => (few(), few(), few(), 0..2u8, ports(), few()).prop_map(
            |(id, revision, name, network, ports, vip)| Act::Service { id, revision, name, network, ports, vip }
        ),
        3 => (few(), ports()).prop_map(|(id, ports)| Act::Update { id, ports }),
        1 => few().prop_map(|id| Act::RemoveService { id }),
        3 => (0..4u8, 0..2u8, few())
            .prop_map(|(id, network, service)| Act::Endpoint { id, network, service }),
        1 => (0..4u8).prop_map(|id| Act::RemoveEndpoint { id }),
        2 => (0..4u8, few(), any::<bool>())
            .prop_map(|(id, health, draining)| Act::Health { id, health, draining }),
        1 => (0..NODES, few(), any::<bool>())
            .prop_map(|(node, revision, draining)| Act::Drain { node, revision, draining }),
        1 => (0..2u8).prop_map(|network| Act::RemoveNetwork { network }),
        1 => (1..NODES, any::<Index>()).prop_map(|(node, seen)| Act::RemoveNode { node, seen }),
    ]
}

fn history() -> impl Strategy<Value = Vec<(u8, u64, Act)>> {
    prop::collection::vec((0..NODES, 20..60u64, act()), 1..40)
}

fn ports_of(ports: &[(u8, u8, bool)]) -> Vec<PublishedPort> {
    let port = |(first, count, host): &(u8, u8, bool)| PublishedPort {
        count: u16::from(*count),
        mode: if *host { PublishMode::Host } else { PublishMode::Ingress },
        ..PublishedPort::new(u16::from(*first), 80)
    };
    ports.iter().map(port).collect()
}

/// The records that `history` produces with two managers and two workers, starting with the
/// genesis.
fn records_of(history: &[(u8, u64, Act)]) -> Vec<Record> {
    let (mut founder, _) = Writer::founder(1);
    let others: Vec<_> = (1..NODES).map(|seed| Writer::new(seed + 1)).collect();
    for (index, node) in others.iter().enumerate() {
        founder.admit(10, node, if index == 0 { Role::Manager } else { Role::Worker });
    }
    let networks = [network(&founder, 1), network(&founder, 2)];
    for (body, name) in networks.iter().zip(["one", "two"]) {
        founder.network(11, body, name);
    }
    let networks = networks.map(|body| body.id());
    let mut nodes: Vec<_> = [founder].into_iter().chain(others).collect();
    let service_id = |id: u8| ServiceId::from_bytes([id; 16]);
    for (at, hlc, act) in history {
        let (at, hlc) = (usize::from(*at), *hlc);
        let draft = match act {
            Act::Service { id, revision, name, network, ports, vip } => {
                let on = ServiceNetwork {
                    vip4: Some(Ipv4Addr::new(10, 128, 0, *vip)),
                    ..ServiceNetwork::default()
                };
                let body = ServiceBody {
                    id: service_id(*id),
                    revision: u64::from(*revision),
                    requested_by: nodes[at].id(),
                    spec: ServiceSpec {
                        ports: ports_of(ports),
                        ..ServiceSpec::new(format!("name{name}"))
                    },
                    networks: [(networks[usize::from(*network)], on)].into(),
                    nodes: Default::default(),
                    since: PriorClaims::default(),
                    is_retained: false,
                };
                body.draft()
            }
            Act::Update { id, ports } => {
                let state = derive(&fill(&all_of(&nodes)));
                let Some(service) = state.services.get(&service_id(*id)) else { continue };
                let spec = ServiceSpec { ports: ports_of(ports), ..service.body.spec.clone() };
                service.next(spec, service.body.networks.clone()).draft()
            }
            Act::RemoveService { id } => ServiceRemoval { service: service_id(*id) }.draft(),
            Act::Endpoint { id, network, service } => {
                let mut body = endpoint(*id, networks[usize::from(*network)], "web");
                body.service = Some(format!("name{service}"));
                body.draft()
            }
            Act::RemoveEndpoint { id } => endpoint(*id, networks[0], "web").tombstone(),
            Act::Health { id, health, draining } => {
                let all = [Health::Healthy, Health::Starting, Health::Unhealthy];
                let body = EndpointHealth {
                    endpoint: EndpointId::from_bytes([*id; 16]),
                    health: all[usize::from(*health)],
                    draining: *draining,
                    since_unix_ms: hlc,
                    output: String::new(),
                    never_passed: false,
                };
                body.draft()
            }
            Act::Drain { node, revision, draining } => Drain {
                node: nodes[usize::from(*node)].id(),
                revision: u64::from(*revision),
                draining: *draining,
                requested_by: nodes[at].id(),
            }
            .draft(),
            Act::RemoveNetwork { network } => {
                let network = networks[usize::from(*network)];
                nodes[at].remove_network(hlc, network);
                continue;
            }
            Act::RemoveNode { node, seen } => {
                let records = nodes[usize::from(*node)].records.clone();
                let seen = seen.index(records.len() + 1);
                let removed = Writer { records, ..Writer::new(node + 1) };
                nodes[at].remove(hlc, &removed, seen);
                continue;
            }
        };
        nodes[at].write(hlc, &draft);
    }
    all_of(&nodes)
}

fn all_of(nodes: &[Writer]) -> Vec<Record> {
    nodes.iter().flat_map(|node| node.records.clone()).collect()
}

fn state_of(history: &[(u8, u64, Act)]) -> ClusterState {
    derive(&fill(&records_of(history)))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 192,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_order_of_arrival_with_repetitions_gives_the_same_view(
        (records, arrivals) in history().prop_map(|history| records_of(&history)).prop_flat_map(
            |records| {
                let twice = [records.clone(), records.clone()].concat();
                (Just(records), Just(twice).prop_shuffle())
            },
        ),
        proofs in prop::collection::vec(any::<Index>(), 8),
    ) {
        let proofs: Vec<_> = proofs.iter().map(|index| index.index(arrivals.len())).collect();
        let mut shuffled = Store::new(records[0].clone()).expect("the genesis comes first");
        for (at, record) in arrivals.iter().enumerate() {
            let _ = shuffled.insert(record.clone());
            if proofs.contains(&at) {
                let _ = shuffled.prove(record.origin);
            }
        }
        prop_assert_eq!(derive(&shuffled), derive(&fill(&records)));
    }

    #[test]
    fn a_name_and_a_port_of_a_node_have_one_holder_and_who_lost_names_it(history in history()) {
        let state = state_of(&history);
        for service in state.services.values() {
            let others = || state.services.values().filter(|other| other.id != service.id);
            let same_name = |other: &&gossip::service::Service| {
                other.body.spec.full_name() == service.body.spec.full_name()
            };
            let holder = service.conflict.unwrap_or(service.id);
            prop_assert_eq!(state.services[&holder].conflict, None);
            prop_assert!(others().filter(same_name).all(|o| o.conflict.unwrap_or(o.id) == holder));
            for (network, claimed) in &service.names {
                let holder = claimed.conflict.unwrap_or(service.id);
                prop_assert_eq!(state.services[&holder].names[network].conflict, None);
                prop_assert!(state.services[&holder].names[network].at <= claimed.at);
            }
        }
        for node in state.nodes.keys() {
            let on = state.published_on(*node);
            let held: Vec<_> = on.iter().filter(|on| on.conflict.is_none()).collect();
            for (index, one) in held.iter().enumerate() {
                for other in &held[..index] {
                    let same = one.service.id == other.service.id;
                    prop_assert!(same || !one.port.overlaps(other.port), "{:?} {:?}", one, other);
                }
            }
            for lost in on.iter().filter(|on| on.conflict.is_some()) {
                let holder = &state.services[&lost.conflict.expect("filtered")];
                prop_assert!(holder.body.spec.ports.iter().any(|port| port.overlaps(lost.port)));
            }
        }
    }

    #[test]
    fn an_update_that_keeps_its_ports_takes_none_and_loses_none(
        history in history(),
        id in 0..3u8,
        hlc in 60..90u64,
    ) {
        let before = state_of(&history);
        let Some(service) = before.services.get(&ServiceId::from_bytes([id; 16])) else {
            return Ok(());
        };
        // The founder writes the update, so histories that remove the founder are skipped.
        let mut records = records_of(&history);
        let (founder, _) = Writer::founder(1);
        if !before.nodes.contains_key(&founder.id()) {
            return Ok(());
        }
        let mut founder = Writer { records: own(&records, founder.id()), ..founder };
        founder.version = founder.records.len() as u64;
        for record in founder.records.clone() {
            founder.live.apply(&record);
        }
        let mut spec = service.body.spec.clone();
        spec.labels.insert("changed".into(), "yes".into());
        let update = service.next(spec, service.body.networks.clone());
        records.push(founder.write(hlc, &update.draft()));
        let after = derive(&fill(&records));
        prop_assert_eq!(&after.services[&service.id].body, &update);
        for (id, old) in &before.services {
            let new = &after.services[id];
            prop_assert_eq!(new.conflict, old.conflict);
            let conflicts = |s: &gossip::service::Service| {
                s.ports.iter().map(|port| port.conflict).collect::<Vec<_>>()
            };
            prop_assert_eq!(conflicts(new), conflicts(old));
        }
    }

    #[test]
    fn the_index_selects_what_a_scan_selects(history in history()) {
        let state = state_of(&history);
        for service in state.services.values() {
            let scanned: Vec<_> = state
                .endpoints
                .values()
                .filter(|e| service.body.networks.contains_key(&e.body.network))
                .filter(|e| e.body.service.as_deref() == Some(service.body.spec.name.as_str()))
                .map(|e| e.body.id)
                .collect();
            let of = state.backends_of(service);
            prop_assert_eq!(of.iter().map(|b| b.endpoint.body.id).collect::<Vec<_>>(), scanned);
            prop_assert_eq!(&state.backends(service.id), &of);
            for backend in of {
                let known = state.health.get(&backend.endpoint.body.id);
                let fit = known.is_none_or(|k| k.health == Health::Healthy && !k.draining);
                let drained = state.drained.contains(&backend.endpoint.node);
                prop_assert_eq!(backend.ineligible.is_none(), fit && !drained);
            }
        }
    }

    #[test]
    fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..500)) {
        let _ = wire::decode::<ServiceBody, 4_096>(&bytes);
        let _ = wire::decode::<EndpointHealth, 4_096>(&bytes);
        let _ = wire::decode::<Drain, 4_096>(&bytes);
    }
}

fn own(records: &[Record], node: NodeId) -> Vec<Record> {
    records.iter().filter(|record| record.origin == node).cloned().collect()
}

const NODES: u8 = 4;
