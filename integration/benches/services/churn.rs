//! Opens connections as fast as possible for minutes, through a VIP and through the routing mesh at
//! once, and watches the conntrack tables. Each path has one core for its client and its server.

use std::io::Read;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use integration::{Lab, Namespace, eventually};
use overlay::kernel::current_conntrack_usage;

use crate::fast_path::lab;
use crate::load::{Connection, Server, on_core};
use crate::{Effort, sizes};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Connection churn\n");
    let seconds = sizes("OVERLAYD_BENCH_SECONDS", &[effort.churn_s])?[0];
    let lab = lab(2)?;
    lab.form_cluster()?;
    let (far, near) = (lab.host(1), lab.host(2));
    far.apply(STACK)?;
    near.expect_network(NETWORK)?;
    let backend = far.run_with(NETWORK, "server", &["--service", "shop_web"], &SLEEP)?;
    let sandbox = near.run(NETWORK, "client", &SLEEP)?;
    lab.converged()?;
    let vip = eventually("the service resolves", TIMEOUT, || {
        sandbox.resolve("web", 4)?.pop().ok_or_else(|| anyhow!("no address"))
    })?;
    lab.fabric().ip(&["route", "add", "local", CLIENT_SUBNET, "dev", "lo"])?;
    let paths = [
        Path {
            name: "VIP",
            client: Namespace::of_process(sandbox.pid()),
            to: SocketAddr::new(vip.parse()?, 80),
            source: |_| None,
        },
        Path {
            name: "mesh",
            client: lab.fabric().clone(),
            to: SocketAddr::new(near.address().parse()?, 81),
            source: |number| Some(outside_client(number)),
        },
    ];
    let server = Namespace::of_process(backend.pid());
    let mut servers = Vec::new();
    for (core, path) in paths.iter().enumerate() {
        servers.push(Server::start_on(core, &server, &[path.to.port()], b'1')?);
        // The client closes first, and would run out of ports.
        path.client.exec(&["sysctl", "-qw", "net.ipv4.tcp_max_tw_buckets=0"])?;
        let connect = || path.client.within(|| path.request(None, Close::Fin));
        eventually("the path works", TIMEOUT, connect)?;
    }

    let (_, capacity) = current_conntrack_usage()?;
    println!("Each row lasts {seconds} s. A table holds {capacity} entries.\n");
    println!("| Closed by | Path | Connections | Per second | Failed or retried | Fullest table |");
    println!("|---|---|--:|--:|--:|---|");
    for close in [Close::Reset, Close::Fin] {
        measure(&lab, &paths, close, seconds as u64)?;
    }
    Ok(())
}

fn measure(lab: &Lab, paths: &[Path; 2], close: Close, seconds: u64) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(seconds);
    thread::scope(|scope| {
        let clients = [0, 1].map(|core| scope.spawn(move || paths[core].load(core, close, end)));
        let mut peak = (0, String::new());
        while Instant::now() < end {
            sleep(Duration::from_secs(1));
            peak = peak.max(fullest_table(lab)?);
        }
        let (entries, table) = peak;
        for (Path { name, .. }, client) in paths.iter().zip(clients) {
            let (count, failed) = client.join().map_err(|_| anyhow!("a client panicked"))??;
            ensure!(failed < count, "every connection through the {name} failed");
            let rate = (count - failed) / seconds;
            println!("| {close:?} | {name} | {count} | {rate} | {failed} | {entries} in {table} |");
        }
        Ok(())
    })
}

#[derive(Clone, Copy, Debug)]
enum Close {
    Fin,
    Reset,
}

struct Path {
    name: &'static str,
    client: Namespace,
    to: SocketAddr,
    /// The source of each connection, by its number.
    source: fn(u64) -> Option<SocketAddr>,
}

impl Path {
    /// Returns the number of connections, and of those that failed or took as long as a lost SYN.
    fn load(&self, core: usize, close: Close, end: Instant) -> Result<(u64, u64)> {
        self.client.within(|| {
            on_core(core);
            let mut count = 0;
            let mut failed = 0;
            while Instant::now() < end {
                let begun = Instant::now();
                let result = self.request((self.source)(count), close);
                if result.is_err() || begun.elapsed() >= SYN_TIMEOUT {
                    failed += 1;
                }
                count += 1;
            }
            Ok((count, failed))
        })
    }

    fn request(&self, from: Option<SocketAddr>, close: Close) -> Result<()> {
        let connection = Connection::open(self.to, from)?;
        connection.ask()?;
        if let Close::Fin = close {
            let mut stream = TcpStream::from(connection);
            stream.shutdown(Shutdown::Write)?;
            ensure!(stream.read(&mut [0])? == 0, "the server sent more");
        }
        Ok(())
    }
}

/// Like clients on the internet, these reuse no conntrack entry.
fn outside_client(number: u64) -> SocketAddr {
    let host = 1 + number % 250;
    let port = 1024 + number / 250 % 64_000;
    SocketAddr::from(([203, 0, 113, host as u8], port as u16))
}

/// The entries of the fullest conntrack table, and its namespace.
fn fullest_table(lab: &Lab) -> Result<(u64, String)> {
    let mut fullest = (0, String::new());
    for host in lab.hosts() {
        for namespace in host.hidden_namespaces().iter().chain([host.namespace()]) {
            let name = namespace.path().file_name().unwrap_or_default().display();
            let (entries, _) = namespace.within(|| Ok(current_conntrack_usage()?))?;
            fullest = fullest.max((entries, format!("{name} on {}", host.name())));
        }
    }
    Ok(fullest)
}

const STACK: &str = "name: shop\nservices: {web: {ports: ['81:81']}}";
const NETWORK: &str = "shop_default";
const CLIENT_SUBNET: &str = "203.0.113.0/24";
const SLEEP: [&str; 2] = ["sleep", "86400"];
const SYN_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
