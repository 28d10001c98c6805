//! Measures the memory and the time that records cost a node of a large cluster:
//! `cargo bench -p gossip --bench view`.

#![allow(clippy::print_stdout, reason = "this is what it is for")]

#[path = "../tests/records/support/mod.rs"]
mod support;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use gossip::service::Health;
use gossip::view::{ViewCache, derive, derive_again};
use gossip::{Body, EndpointBody, EndpointId, NetworkId, Participation, Record, Role, Store};
use support::three::health;
use support::{Writer, endpoint, network};

fn main() {
    // Measure memory first. Later, freed memory would be reused without raising the resident size.
    let largest = Cluster::new(3, 33_334);
    let store = memory(&largest);
    println!("\nOne change, median in µs: store (signature, live root, proof) + digest + view");
    println!("workers | endpoints | view from scratch | {}", CHANGES.join(" | "));
    changes(largest, store);
    for (workers, each) in [(3, 34), (100, 20), (1_000, 20)] {
        let cluster = Cluster::new(workers, each);
        let store = load(cluster.received());
        changes(cluster, store);
    }
}

/// A manager, and workers with endpoints on one network.
struct Cluster {
    founder: Writer,
    workers: Vec<Writer>,
    network: NetworkId,
    endpoints: u32,
}

impl Cluster {
    fn new(workers: u32, each: u32) -> Self {
        let (mut founder, _) = Writer::founder(1);
        let app = network(&founder, 1);
        founder.network(2, &app, "app");
        let mut cluster = Self { founder, workers: Vec::new(), network: app.id(), endpoints: 0 };
        for n in 0..workers {
            let mut worker = numbered(n);
            cluster.founder.admit(3, &worker, Role::Worker);
            worker.facts(4, &format!("host{n}"));
            worker.write(4, &Participation { network: app.id() }.draft());
            worker.write(4, &cluster.founder.grant(worker.id(), 0).draft());
            cluster.workers.push(worker);
            for _ in 0..each {
                cluster.add_endpoint(n as usize);
            }
        }
        cluster
    }

    /// An endpoint with a name, a MAC and an IPv4 address of its own.
    fn endpoint(&self, worker: usize, number: u32) -> EndpointBody {
        let mut body = endpoint(2, self.network, &format!("endpoint-{number}"));
        let seed = u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        body.id = EndpointId::bound_to(self.workers[worker].id(), seed);
        body.mac.0[2..].copy_from_slice(&number.to_be_bytes());
        body.ipv4 = Some(Ipv4Addr::from(0x0a80_0000 + number));
        body
    }

    fn add_endpoint(&mut self, worker: usize) -> Record {
        let body = self.endpoint(worker, self.endpoints);
        self.endpoints += 1;
        self.workers[worker].endpoint(5, &body)
    }

    /// All records, as a peer receives them.
    fn received(&self) -> Vec<Record> {
        let writers = [&self.founder].into_iter().chain(&self.workers);
        writers.flat_map(|writer| &writer.records).map(received).collect()
    }

    /// The record for one of the [`CHANGES`].
    fn change(&mut self, what: &str, round: u8) -> Record {
        let draft = match what {
            "endpoint" => return self.add_endpoint(0),
            "facts" => return self.workers[0].facts(6, &format!("name{round}")),
            "new worker" => return self.founder.admit(6, &Writer::new(100 + round), Role::Worker),
            "new manager" => {
                return self.founder.admit(6, &Writer::new(200 + round), Role::Manager);
            }
            "health" => health(&self.endpoint(0, u32::from(round % 20)), Health::Healthy).draft(),
            "participation" => {
                Participation { network: NetworkId::from_bytes([round; 16]) }.draft()
            }
            _ => self.founder.grant(self.workers[0].id(), 1 + u64::from(round)).draft(),
        };
        self.workers[0].write(6, &draft)
    }
}

const CHANGES: [&str; 7] =
    ["endpoint", "health", "participation", "facts", "range grant", "new worker", "new manager"];

/// Prints how much the resident size grows per endpoint in each step, temporary allocations
/// included.
fn memory(cluster: &Cluster) -> Store {
    let mut sizes = vec![resident_bytes()];
    let records = cluster.received();
    sizes.push(resident_bytes());
    let store = load(records.clone());
    sizes.push(resident_bytes());
    records.iter().for_each(|record| _ = EndpointBody::read(record));
    sizes.push(resident_bytes());
    let mut cache = ViewCache::default();
    let state = derive_again(&store, &mut cache);
    sizes.push(resident_bytes());
    let each = |from: usize, to: usize| (sizes[to] - sizes[from]) / state.endpoints.len();
    println!("Bytes per endpoint, of {}", state.endpoints.len());
    println!("record | store | decoded value | view and indexes | total");
    println!("{} | {} | {} | {} | {}", each(0, 1), each(1, 2), each(2, 3), each(3, 4), each(0, 4));
    store
}

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") * 1024
}

/// Prints one row of the table of changes.
fn changes(mut cluster: Cluster, mut store: Store) {
    let mut cache = ViewCache::default();
    // The previous state stays alive during each change, as it does in an agent.
    let (from_scratch, mut state) = timed(|| derive_again(&store, &mut cache));
    print!("{} | {} | {from_scratch:.1?}", cluster.workers.len(), state.endpoints.len());
    for what in CHANGES {
        let mut times = [const { Vec::new() }; 3];
        for round in 0..31 {
            let record = received(&cluster.change(what, round));
            let origin = record.origin;
            let (stored, is_proved) = timed(|| {
                let _ = store.insert(record);
                store.prove(origin).0
            });
            assert!(is_proved);
            times[0].push(stored);
            times[1].push(timed(|| store.digest()).0);
            times[2].push(timed(|| state = derive_again(&store, &mut cache)).0);
        }
        let [stored, digested, derived] = times.map(|mut times| {
            times.sort();
            times[times.len() / 2].as_micros()
        });
        print!(" | {stored} + {digested} + {derived}");
    }
    println!();
    assert!(state == derive(&store));
}

/// A copy without the cached results of the original.
fn received(record: &Record) -> Record {
    Record::parse(record.bytes().to_vec().into()).expect("well formed")
}

fn load(records: Vec<Record>) -> Store {
    Store::load(records[0].clone(), records).expect("the genesis comes first")
}

/// A writer for node `n`, which may exceed the 256 seeds of `Writer::new`.
fn numbered(n: u32) -> Writer {
    let mut seed = [7; 32];
    seed[..4].copy_from_slice(&n.to_le_bytes());
    Writer { key: gossip::NodeKey::from_seed(seed), ..Writer::new(0) }
}

fn timed<T>(run: impl FnOnce() -> T) -> (Duration, T) {
    let begun = Instant::now();
    let result = run();
    (begun.elapsed(), result)
}
