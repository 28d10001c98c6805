//! Measures what one record costs a node of a large cluster, apart from its signature: `cargo bench -p gossip --bench view`.

#![allow(clippy::print_stdout, reason = "this is what it is for")]

#[path = "../tests/records/support/mod.rs"]
mod support;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use gossip::view::derive;
use gossip::{AdmissionChain, Payload};
use gossip::{Body, EndpointId, Participation, Record, Replica, ReplicaConfig, Role, Store};
use support::{Writer, endpoint, network};

fn main() {
    println!("nodes | endpoints | load | view from scratch | members | one push, to the view");
    for nodes in [10u32, 100, 1_000] {
        row(nodes, 20);
    }
}

fn row(nodes: u32, each: u32) {
    let (mut founder, _) = Writer::founder(1);
    let app = network(&founder, 1);
    founder.network(2, &app, "app");
    let mut writers: Vec<_> = (0..nodes).map(numbered).collect();
    for writer in &writers {
        founder.admit(3, writer, Role::Worker);
    }
    for (n, writer) in (0u32..).zip(&mut writers) {
        writer.facts(4, &format!("host{n}"));
        let part = Participation { network: app.id() };
        writer.write(4, &part.draft());
        for e in 0..each {
            let mut body = endpoint(0, app.id(), &format!("e{n}-{e}"));
            let number = n * each + e;
            let mut id = [0; 16];
            id[..4].copy_from_slice(&number.to_le_bytes());
            body.id = EndpointId::from_bytes(id);
            body.ipv4 = Some(Ipv4Addr::from(0x0a80_0000 + number));
            writer.write(5, &body.draft());
        }
    }
    let genesis = founder.records[0].clone();
    let logs = std::iter::once(&founder).chain(&writers);
    let records: Vec<Record> = logs.flat_map(|writer| writer.records.clone()).collect();

    let (loaded, store) = timed(1, || Store::load(genesis.clone(), records.clone()));
    let store = store.expect("a genesis");
    let (derived, state) = timed(10, || derive(&store));
    assert_eq!(state.endpoints.len(), (nodes * each) as usize);

    let key = founder.key.clone();
    let config = ReplicaConfig { key, passport: AdmissionChain(vec![genesis]), booted: false };
    let now = Instant::now();
    let mut replica = Replica::new(config, records, now, 10, 1).expect("a genesis");
    let (seen, members) = timed(10, || replica.members());
    assert_eq!(members.0.len(), nodes as usize);
    let writer = &mut writers[0];
    let from = writer.id();
    let pushes: Vec<_> = (0..10u8)
        .map(|n| {
            let mut body = endpoint(0, app.id(), "changing");
            body.id = EndpointId::from_bytes([0xff; 16]);
            body.aliases = vec![format!("alias{n}")];
            writer.write(20, &body.draft())
        })
        .collect();
    let mut pushes = pushes.into_iter();
    let (pushed, _) = timed(10, || {
        let record = pushes.next().expect("as many as rounds");
        replica.handle_push(now, 20, from, vec![record]);
        while let Some(transmit) = replica.poll_transmit() {
            assert!(!matches!(transmit.what, Payload::Request(_)));
        }
        while replica.poll_event().is_some() {}
        replica.state()
    });
    println!(
        "{nodes} | {} | {loaded:.0?} | {derived:.1?} | {seen:.1?} | {pushed:.1?}",
        nodes * each
    );
}

/// A node by number: there are more than a byte counts.
fn numbered(n: u32) -> Writer {
    let mut seed = [7; 32];
    seed[..4].copy_from_slice(&n.to_le_bytes());
    Writer { key: gossip::NodeKey::from_seed(seed), ..Writer::new(0) }
}

/// The time of one of several rounds, and what the last one gave.
fn timed<T>(rounds: u32, mut run: impl FnMut() -> T) -> (Duration, T) {
    let begun = Instant::now();
    for _ in 1..rounds {
        drop(run());
    }
    let last = run();
    (begun.elapsed() / rounds, last)
}
