//! Compares the throughput of the sandbox DNS server and of an unmodified hickory-server, with the
//! same records.
//!
//! `cargo bench --package dns` prints a table. Each value is the median of several interleaved
//! runs.
#![allow(clippy::unwrap_used, missing_docs)]

#[path = "../tests/loopback/support.rs"]
mod support;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::server::{EngineResolver, Forwarder, Server, SharedZones, Sockets};
use dns::{SandboxView, Zone, Zones, ZonesChange};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_server::net::runtime::TokioRuntimeProvider;
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{AxfrPolicy, Catalog, ZoneType};
use tokio_util::sync::CancellationToken;

fn main() {
    let (ours, hickory) = (serving(sandbox), serving(library));
    println!("| Clients | Sandbox server, answers/s | hickory-server, answers/s | Ratio |");
    println!("|---|---|---|---|");
    for clients in [1, 8] {
        let mut turns = [Vec::new(), Vec::new()];
        for _ in 0..TURNS {
            for (at, turns) in [ours, hickory].into_iter().zip(&mut turns) {
                turns.push(measure(at, clients));
            }
        }
        let [ours, hickory] = turns.map(|mut turns| {
            turns.sort_by(f64::total_cmp);
            turns[TURNS / 2]
        });
        println!("| {clients} | {ours:.0} | {hickory:.0} | {:.2} |", ours / hickory);
    }
}

/// Starts a server on its own thread.
fn serving(server: fn() -> SocketAddr) -> SocketAddr {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let at = runtime.block_on(async { server() });
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    at
}

/// Returns the replies per second, with one query in flight per client.
fn measure(at: SocketAddr, clients: usize) -> f64 {
    let begun = Instant::now();
    let asking = (0..clients).map(|_| std::thread::spawn(move || ask(at)));
    let answers: u32 = asking.collect::<Vec<_>>().into_iter().map(|one| one.join().unwrap()).sum();
    f64::from(answers) / begun.elapsed().as_secs_f64()
}

fn ask(at: SocketAddr) -> u32 {
    let mut question = Message::new(1, MessageType::Query, OpCode::Query);
    let name = Name::from_ascii("web-500.app.overlay.internal.").unwrap();
    question.add_query(Query::query(name, RecordType::A));
    let question = question.to_vec().unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(at).unwrap();
    let (begun, mut answers, mut answer) = (Instant::now(), 0, [0; 512]);
    while begun.elapsed() < TURN {
        socket.send(&question).unwrap();
        let len = socket.recv(&mut answer).unwrap();
        assert_eq!(answer[7], 1, "one record in {len} bytes");
        answers += 1;
    }
    answers
}

fn sandbox() -> SocketAddr {
    let zones = SharedZones::default();
    zones.apply(ZonesChange::whole(&names()));
    let (at, sockets) = sockets();
    let way = EngineResolver {
        address: at,
        open: Box::new(|_| Box::pin(async { Err(std::io::ErrorKind::NotFound.into()) })),
    };
    let server = Server::new("s".into(), sockets, zones, Arc::new(Forwarder::default()), way);
    tokio::spawn(server.unwrap().run(CancellationToken::new()));
    at
}

fn library() -> SocketAddr {
    let origin = Name::from_ascii("app.overlay.internal.").unwrap();
    let mut zone = InMemoryZoneHandler::<TokioRuntimeProvider>::empty(
        origin.clone(),
        ZoneType::Primary,
        AxfrPolicy::Deny,
        None,
    );
    let soa = SOA::new(origin.clone(), origin.clone(), 1, 60, 15, 600, 5);
    zone.upsert_mut(Record::from_rdata(origin.clone(), 5, RData::SOA(soa)), 1);
    for (name, addresses) in &names().networks["n"].names {
        let name = Name::from_ascii(name).unwrap().append_domain(&origin).unwrap();
        for address in addresses {
            let IpAddr::V4(v4) = address else { continue };
            zone.upsert_mut(Record::from_rdata(name.clone(), 5, RData::A(A(*v4))), 1);
        }
    }
    let mut catalog = Catalog::new();
    catalog.upsert(origin.into(), vec![Arc::new(zone)]);
    let (at, sockets) = sockets();
    sockets.udp.set_nonblocking(true).unwrap();
    let socket = tokio::net::UdpSocket::from_std(sockets.udp).unwrap();
    tokio::spawn(async {
        let mut server = hickory_server::Server::new(catalog);
        server.register_socket(socket);
        server.block_until_done().await
    });
    at
}

fn sockets() -> (SocketAddr, Sockets) {
    let (at, udp, tcp) = support::sockets();
    (at, Sockets { udp, tcp })
}

fn names() -> Zones {
    let names = (0..1000).map(|n| (format!("web-{n}"), vec![IpAddr::from([10, 0, 1, n as u8])]));
    let app = Zone { name: "app".into(), names: names.collect(), ..Zone::default() };
    let view = SandboxView { networks: vec!["n".into()], ..SandboxView::default() };
    Zones {
        networks: [("n".into(), app)].into(),
        sandboxes: vec![("s", view)].into(),
        ttl: 5,
        ..Zones::default()
    }
}

const TURNS: usize = 5;
const TURN: Duration = Duration::from_secs(1);
