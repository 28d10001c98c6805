//! Connection rate, request rate and throughput between two hosts, by number of policies. Run as
//! root: `cargo bench -p overlay --bench policies`.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

#[path = "../tests/kernel/common/mod.rs"]
mod common;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use common::{APP, Lab, eventually, lab, mac, pings};
use overlay::policies::{AllowRule, Policies};
use types::spec::Protocol;

/// One round's results: connections per second, requests per second, and TCP throughput in Gbit/s.
type Metrics = [f64; 3];

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut lab = lab();
    let [a, b] = &mut lab.hosts;
    a.attach(APP, "c", 5);
    a.know(APP, 9);
    b.attach(APP, "e", 9);
    b.know(APP, 5);
    settle(&lab).await;
    let client = lab.hosts[0].sandbox("c");
    eventually("ping", || pings(&client, &SERVER.ip().to_string())).await;
    let listener = lab.hosts[1].sandbox("e").run(|| TcpListener::bind(SERVER));
    let listener = listener.expect("entered").expect("bound");
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|s| drop(thread::spawn(|| serve(s))))
    });

    let counts = [None, Some(1), Some(100), Some(10_000)];
    let mut rounds: Vec<[Metrics; 4]> = Vec::new();
    // Interleaved, so that background load affects all cases equally. The first round is a warm-up.
    for _ in 0..=ROUNDS {
        let mut round = [[0.0; 3]; 4];
        for (count, metrics) in counts.iter().zip(&mut round) {
            for host in &mut lab.hosts {
                host.network(APP).policies = count.map(policies);
            }
            settle(&lab).await;
            *metrics = client.run(measure).expect("entered");
        }
        rounds.push(round);
    }
    println!(
        "policies |      connections/s | vs none |         requests/s | vs none | throughput, Gbit/s | vs none"
    );
    for (n, count) in counts.iter().enumerate() {
        print!("{:>8}", count.map_or("none".into(), |count| count.to_string()));
        for metric in 0..3 {
            let value = median(rounds[1..].iter().map(|round| round[n][metric]));
            let ratio = median(rounds[1..].iter().map(|round| round[n][metric] / round[0][metric]));
            print!(" | {value:>18.1} | {ratio:>7.2}");
        }
        println!();
    }
}

async fn settle(lab: &Lab) {
    for host in &lab.hosts {
        host.settle().await;
    }
}

/// Policies with `count` allow rules for the server. The last one matches the client.
fn policies(count: u32) -> Policies {
    let from = |n: u32| IpAddr::from(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 129, 0, 0)) + n));
    let client = "10.128.1.5".parse().expect("an address");
    let others = (1..count).map(from).chain([client]);
    let allowed =
        others.map(|from| AllowRule::Port(7, from, (Protocol::Tcp, SERVER.port()))).collect();
    Policies { isolated: vec![(mac(APP, 9), 7_u32)].into(), allowed, record_connections: false }
}

/// Echoes single bytes and discards bulk data. Closes first after `LAST`, so that the client's
/// ports skip TIME_WAIT.
fn serve(mut stream: TcpStream) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(n @ 1..) = stream.read(&mut buffer) {
        if n == 1 && (stream.write_all(&buffer[..1]).is_err() || buffer[0] == LAST) {
            return;
        }
    }
}

fn measure() -> Metrics {
    let ask = |stream: &mut TcpStream, byte: u8| {
        stream.write_all(&[byte]).expect("sent");
        stream.read_exact(&mut [0]).expect("answered");
    };
    let connect = || TcpStream::connect(SERVER).expect("connected");
    let connections = rate(|| {
        let mut stream = connect();
        ask(&mut stream, LAST);
        assert_eq!(stream.read(&mut [0]).expect("the end"), 0);
    });
    let mut stream = connect();
    stream.set_nodelay(true).expect("set");
    let requests = rate(|| ask(&mut stream, 0));
    let block = vec![0; 1 << 20];
    let blocks = rate(|| stream.write_all(&block).expect("sent"));
    [connections, requests, blocks * 8.0 * block.len() as f64 / 1e9]
}

/// Measures the calls of `what` per second.
fn rate(mut what: impl FnMut()) -> f64 {
    let (start, mut n) = (Instant::now(), 0);
    while start.elapsed() < SPAN {
        what();
        n += 1;
    }
    f64::from(n) / start.elapsed().as_secs_f64()
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 128, 1, 9)), 80);
const LAST: u8 = 1;
const SPAN: Duration = Duration::from_millis(400);
const ROUNDS: usize = 9;
