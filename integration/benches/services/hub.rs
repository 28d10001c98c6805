//! What a hub costs the pairs that have a direct path, and those that it relays. Two clusters run
//! side by side, and only the second has a hub.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Job, Lab, Namespace, Sandbox, eventually};
use serde_json::json;

use crate::Effort;
use crate::load::{IPERF, Server, iperf_server, latency, throughput};
use crate::stats::{Turns, median, quartiles};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let (plain, hub) = (cluster(None)?, cluster(Some("hub=h1"))?);
    hub.cut(&[2], &[4])?;
    expect_relayed(&hub, &["h4"])?;
    println!("\n### Hub\n");
    println!(
        "| Network | Path | Requests per second | Ratio (quartiles) | TCP throughput, Gbit/s | Ratio (quartiles) |"
    );
    println!("|---|---|---|---|---|---|");
    for (network, direct) in NETWORKS.into_iter().zip(["plain", "encrypted"]) {
        let paths = [
            Path::start(&format!("{direct}, no hub"), &plain, network, 3)?,
            Path::start(&format!("{direct}, with a hub"), &hub, network, 3)?,
            Path::start("encrypted, through the hub", &hub, network, 4)?,
        ];
        compare(effort, network, &paths)?;
    }
    hub.heal()?;
    let times = (0..effort.rounds.min(3)).map(|_| recovery(&hub)).collect::<Result<Vec<_>>>()?;
    println!("\nA broken plain path works again after {:.1} s.", median(times));
    Ok(())
}

fn cluster(setting: Option<&str>) -> Result<Lab> {
    let lab = Lab::quiet(4)?;
    lab.form_cluster()?;
    let h1 = lab.host(1);
    if let Some(setting) = setting {
        h1.overlayd(&["cluster", "set", setting])?.ok()?;
    }
    for (network, flag) in NETWORKS.into_iter().zip(["--encrypted=false", "--encrypted"]) {
        h1.overlayd(&["network", "create", network, flag])?.ok()?;
    }
    lab.converged()?;
    Ok(lab)
}

/// Prints a row for each path, with ratios to the first.
fn compare(effort: &Effort, network: &str, paths: &[Path]) -> Result<()> {
    let requests = Turns::take(effort.rounds, paths.len(), |index| {
        let Path { from, to, .. } = &paths[index];
        Ok(1e6 / latency(from, *to, effort.requests)?.0)
    })?;
    let streams = Turns::take(effort.streams, paths.len(), |index| {
        let Path { from, to, .. } = &paths[index];
        Ok(throughput(from, SocketAddr::new(to.ip(), IPERF), effort.stream)? / 1e9)
    })?;
    for (index, path) in paths.iter().enumerate() {
        let ratio = |turns: &Turns| {
            let [low, middle, high] = quartiles(turns.ratios(index, 0));
            format!("{middle:.2} ({low:.2} to {high:.2})")
        };
        println!(
            "| {network} | {} | {:.0} | {} | {:.2} | {} |",
            path.name,
            requests.median(index),
            ratio(&requests),
            streams.median(index),
            ratio(&streams)
        );
    }
    Ok(())
}

/// The seconds from the loss of the direct path between hosts 2 and 3 to the first reply.
fn recovery(lab: &Lab) -> Result<f64> {
    expect_relayed(lab, &[])?;
    let path = Path::start("recovery", lab, NETWORKS[0], 3)?;
    lab.cut(&[2], &[3])?;
    let broken = Instant::now();
    path.from.exec(&[
        "ping",
        "-n",
        "-c",
        "1",
        "-i",
        "0.05",
        "-w",
        "60",
        &path.to.ip().to_string(),
    ])?;
    let seconds = broken.elapsed().as_secs_f64();
    lab.heal()?;
    Ok(seconds)
}

fn expect_relayed(lab: &Lab, peers: &[&str]) -> Result<()> {
    eventually("host 2 has chosen its paths", TIMEOUT, || {
        let relayed = lab.host(2).local_status()?["hub"]["relayed"].take();
        ensure!(relayed == json!(peers), "{relayed}");
        Ok(())
    })
}

/// A client on host 2, and its servers on another host.
struct Path {
    name: String,
    from: Namespace,
    to: SocketAddr,
    _running: (Server, Job, [Sandbox; 2]),
}

impl Path {
    fn start(name: &str, lab: &Lab, network: &str, peer: usize) -> Result<Self> {
        let (host, idle) = (lab.host(peer), ["sleep", "3600"]);
        let client = lab.host(2).run(network, &format!("client{peer}"), &idle)?;
        let server = host.run(network, &format!("server{peer}"), &idle)?;
        eventually("the path works", TIMEOUT, || client.ping(server.v4()))?;
        let [from, at] = [&client, &server].map(|sandbox| Namespace::of_process(sandbox.pid()));
        let to = SocketAddr::new(server.v4().parse()?, PORT);
        let (requests, streams) =
            (Server::start(&at, &[PORT], b'1')?, iperf_server(&at, &host.jobs())?);
        Ok(Self { name: name.into(), from, to, _running: (requests, streams, [client, server]) })
    }
}

const NETWORKS: [&str; 2] = ["unencrypted", "encrypted"];
const PORT: u16 = 80;
const TIMEOUT: Duration = Duration::from_secs(120);
