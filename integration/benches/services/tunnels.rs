//! Measures the cost of idle userspace WireGuard tunnels, and the outage when the keeper is killed.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Lab, eventually};
use wireguard::{Engine, LocalConfig, Peer, PublicKey, StaticSecret};

use crate::Effort;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Idle tunnels and keeper restart\n");
    let (memory, work) = idle(effort)?;
    println!(
        "{} idle userspace WireGuard tunnels use {memory:.1} MB and {work:.2} % of a core.",
        effort.tunnels
    );
    let lost = replaced(effort)?;
    println!(
        "With one request every 20 ms on an encrypted network, killing the keeper loses {lost} in a row."
    );
    Ok(())
}

/// The memory in MB and the CPU use in percent of a core, for one host with many idle tunnels. Its
/// peers run in this process too, and start before the measurement.
fn idle(effort: &Effort) -> Result<(f64, f64)> {
    let secret = |n: usize| {
        let mut bytes = [7; 32];
        // Avoid the lowest bits of the key, which X25519 clamps.
        bytes[8..16].copy_from_slice(&n.to_le_bytes());
        StaticSecret::from(bytes)
    };
    let address = |n: usize| Ipv6Addr::from(0xfd00 << 112 | n as u128);
    let own = |n: usize| LocalConfig { secret: secret(n), address: address(n), port: 7950 };
    let peer = |n: usize, at: SocketAddr| Peer {
        id: (n as u128).to_be_bytes(),
        key: PublicKey::from(&secret(n)),
        address: address(n),
        endpoints: vec![at],
        last_endpoint: None,
    };
    let socket = || UdpSocket::bind("127.0.0.1:0").context("no port is free");
    let hub_socket = socket()?;
    let (mut others, mut peers) = (Vec::new(), Vec::new());
    for n in 1..=effort.tunnels {
        let socket = socket()?;
        peers.push(peer(n, socket.local_addr()?));
        let other = Engine::start(own(n), socket)?;
        other.set_peers(vec![peer(0, hub_socket.local_addr()?)]);
        others.push(other);
    }
    let (before, threads) = (memory()?, threads()?);
    let hub = Engine::start(own(0), hub_socket)?;
    hub.set_peers(peers);
    eventually("all tunnels are up", Duration::from_secs(60), || {
        let status = hub.status().context("it has ended")?;
        let up = status.tunnels.values().filter(|tunnel| tunnel.handshake.is_some()).count();
        ensure!(up == effort.tunnels, "only {up}");
        Ok(())
    })?;
    let after = memory()?;
    let mut new = self::threads()?.into_iter().filter(|thread| !threads.contains(thread));
    let thread = new.next().context("it has a thread")?;
    // Long enough to include rekeying, which happens every two minutes.
    let (worked, time) = (work(&thread)?, effort.calm * 5);
    thread::sleep(time);
    let worked = work(&thread)? - worked;
    Ok((after - before, worked / time.as_secs_f64() * 100.0))
}

/// This process's resident memory in MB (`/proc/self/statm`, proc(5)).
fn memory() -> Result<f64> {
    let text = fs::read_to_string("/proc/self/statm")?;
    let pages: f64 = text.split(' ').nth(1).context("a second column")?.parse()?;
    Ok(pages * 4096.0 / 1e6)
}

fn threads() -> Result<BTreeSet<String>> {
    let all = fs::read_dir("/proc/self/task")?;
    all.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// A thread's CPU time in seconds.
fn work(thread: &str) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/self/task/{thread}/schedstat"))?;
    let nanoseconds: f64 = text.split(' ').next().context("a first column")?.parse()?;
    Ok(nanoseconds / 1e9)
}

/// The number of consecutive requests lost, at one request every 20 ms.
fn replaced(effort: &Effort) -> Result<usize> {
    let lab = Lab::quiet(2)?;
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app", "--encrypted"])?.ok()?;
    h2.expect_network("app")?;
    let client = h1.run("app", "client", &["sleep", "3600"])?;
    let server = h2.run("app", "server", &["sleep", "3600"])?;
    eventually("they talk", Duration::from_secs(10), || client.ping(server.v4()))?;
    let mut longest = Vec::new();
    for _ in 0..effort.streams {
        let mut command = client.command("ping");
        command.args(["-n", "-i", "0.02", "-c", "250", "-W", "1", server.v4()]);
        let under_way = h1.spawn_command(command)?;
        h2.kill_keeper()?;
        let said = under_way.wait(Duration::from_secs(30))?.stdout;
        let answered = said.lines().filter_map(|line| {
            line.split_once("icmp_seq=")?.1.split(' ').next()?.parse::<usize>().ok()
        });
        let answered: Vec<_> = [0].into_iter().chain(answered).chain([251]).collect();
        longest.push(answered.windows(2).map(|two| two[1] - two[0] - 1).max().unwrap_or(0));
    }
    longest.sort_unstable();
    longest.get(longest.len() / 2).copied().context("it was done at least once")
}
