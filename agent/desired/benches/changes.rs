//! Measures the cost of adding one remote endpoint, by network size: `cargo bench -p desired --features testing --bench
//! changes`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::local::LocalEndpoint;
use desired::testing::Cluster;
use desired::{DesiredCache, Inputs, macs};
use gossip::{EndpointId, Hash};
use overlay::Scope;

fn main() {
    println!("| endpoints | from scratch | from the last result | of that |\n|---|---|---|---|");
    let mut cluster = Cluster::new(2);
    let app = cluster.network(1, "app", "10.0.0.0/16");
    cluster.deed(1, 0, app, (2, 2));
    let [near, far] = [(0, "10.0.0.2"), (1, "10.0.0.3")]
        .map(|(node, address)| cluster.endpoint(node, app, address, address));
    let mut local = cluster.local_node();
    let place = LocalEndpoint {
        sandbox: "near".into(),
        ifname: "eth0".into(),
        default_route: true,
        process: None,
    };
    Arc::make_mut(&mut local.kept).endpoints.insert(near, place);
    let inputs = |cluster: &Cluster| Inputs {
        peers: [(cluster.node(1), vec![[192, 0, 2, 2].into()])].into(),
        ..cluster.inputs(local.clone())
    };
    for count in [100, 1_000, 20_000] {
        while cluster.state.endpoints.len() < count {
            one_more(&mut cluster, far);
        }
        let [whole, part] = [true, false].map(|forgets| {
            let (mut memory, mut took) = (DesiredCache::default(), Duration::ZERO);
            let mut before = memory.compute(&inputs(&cluster));
            for _ in 0..ROUNDS {
                one_more(&mut cluster, far);
                let (inputs, begun) = (inputs(&cluster), Instant::now());
                if forgets {
                    memory = DesiredCache::default();
                }
                let now = memory.compute(&inputs);
                let [_, part] = Scope::between(&before.intent, &now.intent)
                    .narrow([&before.intent, &now.intent]);
                assert!(part.networks.values().map(|network| network.remotes.len()).eq([1]));
                before = now;
                took += begun.elapsed();
            }
            took / ROUNDS
        });
        println!("| {count} | {whole:.1?} | {part:.1?} | {:.3} |", part.div_duration_f64(whole));
    }
}

/// Adds an endpoint that is like another, but for what is its own.
fn one_more(cluster: &mut Cluster, like: EndpointId) {
    let number = cluster.state.endpoints.len() as u32 + 2;
    let mut endpoint = cluster.state.endpoints[&like].clone();
    let body = Arc::make_mut(&mut endpoint.body);
    body.id = EndpointId::from_bytes(Hash::of(&[&number.to_le_bytes()]).truncated());
    (body.name, body.ipv4) = (Some(format!("e{number}")), Some((0x0a00_0000 + number).into()));
    body.mac =
        macs::of_endpoint(&cluster.state.networks[&body.network].body, body.ipv4, None, [0; 5]);
    cluster.state.endpoints.insert(endpoint);
}

const ROUNDS: u32 = 20;
