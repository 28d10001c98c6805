//! Measures the cost of one change on a remote host, by network size:
//! `cargo bench -p desired --features testing --bench changes`.
//!
//! The local host has ten endpoints. A second host has all others, as backends of 100 services. The
//! time covers computing the desired state and the kernel state to plan from.

use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::local::LocalEndpoint;
use desired::testing::Cluster;
use desired::{DesiredCache, Inputs, macs};
use gossip::service::ClaimStatus;
use gossip::{EndpointId, Hash};
use overlay::{NodeState, Scope};

/// Changes the inputs in one round.
type Change<'a> = &'a dyn Fn(&mut Inputs, u8);

fn main() {
    let mut cluster = Cluster::new(3);
    let app = cluster.network(1, "app", "10.0.0.0/16");
    cluster.grant(1, 0, app, (2, 2));
    cluster.grant(1, 2, app, (0xff00, 0xffff));
    let [near, far] = [(0, "10.0.0.2"), (1, "10.0.0.3")]
        .map(|(node, address)| cluster.endpoint(node, app, address, address));
    for address in (0..10).map(|n| format!("10.0.255.{n}")) {
        cluster.endpoint(2, app, &address, &address);
    }
    for n in 0..SERVICES {
        let id = cluster.service(1, app, &format!("s{n}"), &format!("10.0.254.{n}"));
        let service = cluster.state.services.get_mut(&id).expect("just made");
        service.names.insert(app, ClaimStatus { at: service.claimed, conflict: None });
    }
    let mut local = cluster.local_node();
    let place = LocalEndpoint {
        sandbox: "near".into(),
        ifname: "eth0".into(),
        default_route: true,
        process: None,
    };
    Arc::make_mut(&mut local.persisted).endpoints.insert(near, place);
    let peers = [1, 2].map(|n| (cluster.node(n.into()), vec![[192, 0, 2, n + 1].into()]));
    let mut inputs = Inputs { peers: peers.into_iter().collect(), ..cluster.inputs(local) };
    let small = cluster.node(2);
    let changes: [(&str, Change<'_>); 3] = [
        ("an endpoint starts", &|inputs, _| one_more(inputs, far)),
        ("a host moves", &|inputs, n| _ = inputs.peers.insert(small, vec![[192, 0, 3, n].into()])),
        ("a host fails or returns", &|inputs, _| {
            let nodes = &mut Arc::make_mut(&mut inputs.unreachable).nodes;
            _ = nodes.remove(&small) || nodes.insert(small);
        }),
    ];
    println!("| endpoints | change | from scratch | incremental | ratio |\n|---|---|---|---|---|");
    for count in [100, 1_000, 20_000] {
        while inputs.state.endpoints.len() < count {
            one_more(&mut inputs, far);
        }
        for (name, change) in changes {
            let [whole, part] = [true, false].map(|forgets| measure(&mut inputs, change, forgets));
            let ratio = part.div_duration_f64(whole);
            println!("| {count} | {name} | {whole:.1?} | {part:.1?} | {ratio:.3} |");
        }
    }
}

/// The mean time of one round.
fn measure(inputs: &mut Inputs, change: Change<'_>, forgets: bool) -> Duration {
    let (mut memory, mut took) = (DesiredCache::default(), Duration::ZERO);
    let mut before = memory.compute(inputs);
    for round in 0..ROUNDS {
        change(inputs, round);
        let begun = Instant::now();
        if forgets {
            memory = DesiredCache::default();
        }
        let now = memory.compute(inputs);
        assert!(before != now, "the change has an effect");
        let intents = [&before.intent, &now.intent];
        let parts = Scope::between(&before.intent, &now.intent).narrow(intents);
        std::hint::black_box(parts.each_ref().map(NodeState::from_intent));
        before = now;
        took += begun.elapsed();
    }
    took / u32::from(ROUNDS)
}

/// Adds a copy of the endpoint `like`, with its own id, name, addresses and service.
fn one_more(inputs: &mut Inputs, like: EndpointId) {
    let state = Arc::make_mut(&mut inputs.state);
    let number = state.endpoints.len() as u32 + 2;
    let mut endpoint = state.endpoints[&like].clone();
    let body = Arc::make_mut(&mut endpoint.body);
    body.id = EndpointId::from_bytes(Hash::of(&[&number.to_le_bytes()]).truncated());
    (body.name, body.ipv4) = (Some(format!("e{number}")), Some((0x0a00_0000 + number).into()));
    body.service = Some(format!("s{}", number % SERVICES));
    body.mac = macs::of_endpoint(&state.networks[&body.network].body, body.ipv4, None, [0; 5]);
    state.endpoints.insert(endpoint);
}

const SERVICES: u32 = 100;
const ROUNDS: u8 = 20;
