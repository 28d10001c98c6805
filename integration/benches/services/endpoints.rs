//! Measures the cost of starting and stopping an endpoint, by the number of endpoints on the host.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Host, Job, Lab, Sandbox, eventually};
use rustix::process::Signal;

use crate::stats::median;
use crate::{Effort, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Endpoint start by the number of endpoints\n");
    println!(
        "`overlayd run --network app -- true` on one of two hosts, first as a plain endpoint and then as a backend. The network has {SERVICES} services, and every other endpoint holds a connection to one. The baseline adds a namespace to a bridge with `ip`. Agent times are CPU time, without `nft`. Ratios are to the mean of the first and last rows.\n"
    );
    println!(
        "| Endpoints on the host | Baseline, ms | Start and stop, ms | Ratio | Agent user, ms | Agent system, ms | Agent ratio | Remote agent, ms | Backend start and stop, ms | Backend: agent, ms |\n|---|---|---|---|---|---|---|---|---|---|"
    );
    let by_hand = by_hand(effort)?;
    let lab = Lab::quiet(2)?;
    let [host, other] = [1, 2].map(|n| lab.host(n));
    let agents = [host.spawn_agent(&[])?, other.spawn_agent(&[])?];
    for host in lab.hosts() {
        eventually("the agent answers", LONG, || host.local_status())?;
    }
    host.overlayd(&["init", "--trusted", Lab::TRUSTED])?.ok()?;
    host.overlayd(&["network", "create", "app", "--subnet", "10.9.0.0/20"])?.ok()?;
    let services: String =
        (0..SERVICES).map(|n| format!("  v{n}: {{networks: [app]}}\n")).collect();
    let file = lab.directory().join("stack.yaml");
    fs::write(
        &file,
        format!("name: p\nservices:\n{services}networks:\n  app: {{external: true}}\n"),
    )?;
    host.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
    other.join(host)?;
    let backend =
        |n| other.run_with("app", &format!("b{n}"), &["--service", &format!("v{n}")], &SERVER);
    let _backends: Vec<_> = (0..SERVICES).map(backend).collect::<Result<_>>()?;
    let (mut standing, mut rows, mut at_once) = (Vec::new(), Vec::new(), (0, 0.0));
    let mut swept = Instant::now();
    // Repeat the smallest size last: machine speed drifts within minutes, and deleted endpoints
    // should cost nothing.
    for at in (0..effort.endpoints.len()).chain([0]) {
        let count = effort.endpoints[at];
        if standing.len() > count {
            let mut ending: Vec<Sandbox> = standing.split_off(count);
            let begun = Instant::now();
            ending.iter_mut().try_for_each(|sandbox| sandbox.job().signal(Signal::KILL))?;
            eventually("they have ended", LONG, || {
                let listed = host.list(&["endpoint", "ls"])?.len();
                ensure!(listed == SERVICES + count, "{listed} are there");
                Ok(())
            })?;
            host.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
            (at_once, swept) = ((ending.len(), begun.elapsed().as_secs_f64()), Instant::now());
        }
        while standing.len() < count {
            standing.push(host.run("app", &format!("s{}", standing.len()), &CLIENT)?);
        }
        sleep(swept.saturating_duration_since(Instant::now()));
        let plain = starts(effort, effort.containers * 2, host, &agents, &[])?;
        let as_backend =
            starts(effort, effort.containers.div_ceil(4), host, &agents, &["--service", "v0"])?;
        // After a backend stops, the conntrack sweep visits one sandbox per second. Keep that cost
        // out of the next row.
        swept = Instant::now() + effort.calm / 30 * u32::try_from(count)?;
        rows.push((count, by_hand[at], plain, as_backend));
    }
    let least = [0, 1, 2].map(|n| f64::midpoint(rows[0].2[n], rows[rows.len() - 1].2[n]));
    for (count, by_hand, [took, own, in_kernel, elsewhere], as_backend) in rows {
        println!(
            "| {count} | {by_hand:.0} | {took:.0} | {:.1} | {own:.1} | {in_kernel:.1} | {:.1} | {elsewhere:.1} | {:.0} | {:.0} |",
            took / least[0],
            (own + in_kernel) / (least[1] + least[2]),
            as_backend[0],
            as_backend[1] + as_backend[2]
        );
    }
    let (count, took) = at_once;
    println!(
        "\nAfter {count} endpoints are killed at once, removing them and running a new one takes {took:.1} s."
    );
    Ok(())
}

/// Returns milliseconds per start: elapsed time, the local agent's user and system CPU time, and
/// the other agent's CPU time. These are medians over rounds, because agents run a full resync once
/// a minute.
fn starts(
    effort: &Effort,
    count: usize,
    host: &Host,
    agents: &[Job; 2],
    flags: &[&str],
) -> Result<[f64; 4]> {
    let command = [&["run", "--network", "app"], flags, &["--", "true"]].concat();
    let worked = || -> Result<[f64; 3]> {
        let [all, in_kernel] = work::of_job(&agents[0])?;
        Ok([all - in_kernel, in_kernel, work::of_job(&agents[1])?[0]])
    };
    let (mut times, aftermath) = (<[Vec<f64>; 4]>::default(), effort.calm / 15);
    sleep(aftermath);
    for _ in 0..effort.rounds.div_ceil(3) {
        let before = worked()?;
        for _ in 0..count {
            let begun = Instant::now();
            host.overlayd(&command)?.ok()?;
            times[0].push(begun.elapsed().as_secs_f64() * 1000.0);
        }
        sleep(aftermath);
        for (n, after) in worked()?.into_iter().enumerate() {
            times[n + 1].push((after - before[n]) * 1000.0 / count as f64);
        }
    }
    Ok(times.map(median))
}

/// The kernel's baseline cost in milliseconds, for each endpoint count: creating and deleting
/// network and mount namespaces, a veth pair to a bridge, an address and a route.
fn by_hand(effort: &Effort) -> Result<Vec<f64>> {
    let lab = Lab::quiet(1)?;
    let host = lab.host(1).namespace();
    host.ip(&["link", "add", "br0", "up", "type", "bridge"])?;
    let plug = |n: usize| {
        let (host, address) = (host.path().display(), format!("10.9.{}.{}", n / 250, n % 250 + 2));
        format!(
            "ip link add eth0 type veth peer name p{n} netns {host}
            nsenter --net={host} ip link set p{n} addrgenmode none master br0 up
            echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6
            ip address add {address}/20 dev eth0
            ip link set eth0 up
            ip route add default via 10.9.0.1"
        )
    };
    let (mut standing, mut medians) = (0, Vec::new());
    for count in effort.endpoints {
        while standing < *count {
            standing += 1;
            lab.namespace(&format!("s{standing}"))?.exec(&["sh", "-ec", &plug(standing)])?;
        }
        sleep(effort.calm / 15);
        let script = format!("{}; ip link delete eth0", plug(0));
        let once = |_| {
            let begun = Instant::now();
            host.exec(&["unshare", "--net", "--mount", "sh", "-ec", &script])?;
            Ok(begun.elapsed().as_secs_f64() * 1000.0)
        };
        medians.push(median((0..effort.containers * 5).map(once).collect::<Result<Vec<_>>>()?));
    }
    Ok(medians)
}

/// A server that only listens. The kernel completes the handshakes.
const SERVER: [&str; 3] = [
    "python3",
    "-c",
    "import socket, time; s = socket.create_server(('', 80), family=10, backlog=1024, dualstack_ipv6=True); time.sleep(3600)",
];
const CLIENT: [&str; 3] =
    ["bash", "-c", "until exec 3<>/dev/tcp/v1/80; do sleep 0.1; done; exec sleep 3600"];
const SERVICES: usize = 20;
const LONG: Duration = Duration::from_secs(30);
