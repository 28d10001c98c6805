//! Compares the query rate of overlayd's and Docker's embedded DNS servers.

use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, eventually, within};

use crate::Effort;
use crate::stats::{Turns, begin_section};

const NETWORKS: [(&str, &str); 2] = [("Docker's bridge", "plain"), ("overlayd", "app")];

/// Numbers of queries in flight.
const WAITING: [usize; 2] = [1, 8];

pub(crate) fn run(effort: &Effort) -> Result<()> {
    if !begin_section("DNS in a container", &[Feature::Docker]) {
        return Ok(());
    }
    let lab = Lab::quiet(1)?;
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    engine.has_network("app")?;
    engine.docker(&["network", "create", "plain"])?;
    let mut clients = Vec::new();
    for (_, network) in NETWORKS {
        let start = |alias: &str| {
            let on = ["run", "-d", "--network", network, "--network-alias", alias];
            engine.docker(&[&on[..], &["image", "sleep", "3600"]].concat())
        };
        start("web")?;
        let ns = engine.namespace(&start("client")?)?;
        eventually("the name resolves", Duration::from_secs(10), || {
            ask(ns.path(), 1, Duration::from_millis(1))
        })?;
        clients.push(ns);
    }

    println!("Queries per second that 127.0.0.11 answers for another container's name.\n");
    println!("| Concurrent queries | Docker's bridge | overlayd | Ratio |");
    println!("|---|---|---|---|");
    for waiting in WAITING {
        let rates = Turns::take(effort.rounds, clients.len(), |i| {
            ask(clients[i].path(), waiting, effort.slice)
        })?;
        let (theirs, ours) = (rates.median(0), rates.median(1));
        println!("| {waiting} | {theirs:.0} | {ours:.0} | {:.1} |", rates.ratio(1, 0));
    }
    Ok(())
}

/// Resolves `web` repeatedly for `time`, and returns responses per second.
fn ask(ns: &Path, waiting: usize, time: Duration) -> Result<f64> {
    within(ns, || {
        let socket = UdpSocket::bind(("127.0.0.1", 0))?;
        socket.connect(("127.0.0.11", 53))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        for _ in 0..waiting {
            socket.send(QUESTION)?;
        }
        let (begun, mut answers, mut answer) = (Instant::now(), 0, [0; 512]);
        while begun.elapsed() < time || answers == 0 {
            let length = socket.recv(&mut answer).context("no answer")?;
            // Expect NOERROR and one record.
            ensure!(length > QUESTION.len() && answer[3] & 15 == 0 && answer[7] == 1, "no address");
            answers += 1;
            socket.send(QUESTION)?;
        }
        Ok(f64::from(answers) / begun.elapsed().as_secs_f64())
    })
}

/// An A query for `web`, with recursion desired (RFC 1035, section 4.1).
const QUESTION: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03web\0\0\x01\0\x01";
