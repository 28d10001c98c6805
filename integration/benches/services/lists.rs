//! What `allow_to` and `sources` cost a new connection.
//!
//! Each case has its own network. The baselines run on hosts of their own, which have no list.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Internet, Lab, Namespace, Sandbox, eventually};

use crate::Effort;
use crate::cost::{PORT, Workload};
use crate::stats::{Turns, quartiles};

/// The labs: without lists, the same with `fast_path: off`, and with lists.
const PLAIN: usize = 0;
const OFF: usize = 1;
const LISTS: usize = 2;

/// A kind of traffic, with the size of its list.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Outbound,
    Ranges(usize),
    Names(usize),
    Published,
    Sources(usize),
}

impl Kind {
    fn is_inbound(self) -> bool {
        matches!(self, Self::Published | Self::Sources(_))
    }
}

/// The first two rows of a table are its baselines.
const OUTBOUND: &[(&str, usize, Kind)] = &[
    ("Unrestricted", PLAIN, Kind::Outbound),
    ("Unrestricted, `fast_path: off`", OFF, Kind::Outbound),
    ("Unrestricted, beside networks with lists", LISTS, Kind::Outbound),
    ("`allow_to`, 10 ranges", LISTS, Kind::Ranges(10)),
    ("`allow_to`, 1,000 ranges", LISTS, Kind::Ranges(1000)),
    ("`allow_to`, 10 names", LISTS, Kind::Names(10)),
    ("`allow_to`, 1,000 names", LISTS, Kind::Names(1000)),
];
const INBOUND: &[(&str, usize, Kind)] = &[
    ("Unrestricted", PLAIN, Kind::Published),
    ("Unrestricted, `fast_path: off`", OFF, Kind::Published),
    ("Unrestricted, beside ports with lists", LISTS, Kind::Published),
    ("`sources`, 10 ranges", LISTS, Kind::Sources(10)),
    ("`sources`, 1,000 ranges", LISTS, Kind::Sources(1000)),
];

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Allow lists and source lists\n");
    let (rounds, slice) = (effort.rounds * 4 - 1, effort.slice / 25);
    println!(
        "New connections per processor-second: median and quartiles of {rounds} rounds of {slice:.0?}."
    );
    for (title, rows) in [("Outbound", OUTBOUND), ("To a published port", INBOUND)] {
        let labs = [start_lab(None)?, start_lab(Some("off"))?, start_lab(None)?];
        let cases = (0..).zip(rows).map(|(n, (_, lab, kind))| Case::start(&labs[*lab], n, *kind));
        let cases = cases.collect::<Result<Vec<_>>>()?;
        resolve_names(&labs[LISTS], &cases)?;
        labs.iter().try_for_each(Lab::converged)?;
        for case in &cases {
            eventually("the server responds", SOON, || case.measure(Duration::ZERO))?;
            case.check_enforcement()?;
        }
        let turns = Turns::take(rounds, cases.len(), |n| cases[n].measure(slice))?;

        println!("\n| {title} | Connections | Ratio to unrestricted | Ratio to `fast_path: off` |");
        println!("|---|---|---|---|");
        for (n, (name, ..)) in rows.iter().enumerate() {
            let [low, ratio, high] = quartiles(turns.ratios(n, PLAIN));
            let (rate, to_off) = (turns.median(n), turns.ratio(n, OFF));
            println!("| {name} | {rate:.0} | {ratio:.2} ({low:.2} to {high:.2}) | {to_off:.2} |");
        }
    }
    Ok(())
}

fn start_lab(fast_path: Option<&str>) -> Result<Lab> {
    let lab = crate::fast_path::lab(1)?;
    lab.host(1).configure("fast_path", fast_path)?;
    lab.form_cluster()?;
    Ok(lab)
}

/// Resolves every listed name, so that the kernel has an address for each.
fn resolve_names(lab: &Lab, cases: &[Case]) -> Result<()> {
    let record = |n| format!("n{n}.test A {}\n", address(lab, n));
    let _internet = Internet::start(lab, &(0..1000).map(record).collect::<String>())?;
    for case in cases {
        let Kind::Names(count) = case.kind else { continue };
        case.sandbox.exec(&[
            "sh",
            "-c",
            &format!("getent ahostsv4 $(seq -f n%g.test 0 {})", count - 1),
        ])?;
    }
    // The fixture's rules would slow down this lab alone.
    lab.fabric().exec(&["nft", "flush ruleset"]).map(drop)
}

/// The address of a list's entry. The first is the measured peer's. No two are adjacent, so they
/// cannot be merged.
fn address(lab: &Lab, n: usize) -> String {
    if n == 0 { lab.router().into() } else { format!("198.19.{}.{}", n / 50, n % 50 * 4) }
}

/// A container on its own network.
struct Case<'a> {
    lab: &'a Lab,
    kind: Kind,
    sandbox: Sandbox,
    to: SocketAddr,
}

impl<'a> Case<'a> {
    fn start(lab: &'a Lab, number: u16, kind: Kind) -> Result<Self> {
        let (host, project, port) = (lab.host(1), format!("case{number}"), 8000 + number);
        let list = |key, count, entry: &dyn Fn(usize) -> String| {
            format!("{key}: {:?}", (0..count).map(entry).collect::<Vec<_>>())
        };
        let range = |n| format!("{}/31", address(lab, n));
        let list = match kind {
            Kind::Outbound | Kind::Published => String::new(),
            Kind::Ranges(count) => list("allow_to", count, &|n| format!("{}:{PORT}", range(n))),
            Kind::Names(count) => list("allow_to", count, &|n| format!("n{n}.test:{PORT}")),
            Kind::Sources(count) => list("sources", count, &range),
        };
        let (ports, to) = if kind.is_inbound() {
            (format!("'{port}:{PORT}'"), format!("{}:{port}", host.address()))
        } else {
            (String::new(), format!("{}:{PORT}", lab.router()))
        };
        let file = format!("services: {{app: {{ports: [{ports}], x-overlayd: {{{list}}}}}}}");
        fs::write(host.home().join("bench.yaml"), file)?;
        host.overlayd(&["apply", "-p", &project, "-f", "bench.yaml"])?.ok()?;
        let (network, service) = (format!("{project}_default"), format!("{project}_app"));
        let sandbox =
            host.run_with(&network, "app1", &["--service", &service], &["sleep", "3600"])?;
        // Cases on one host share its address, and would otherwise use up its ports for NAT.
        let first = 32_768 + number * CLIENT_PORTS;
        let range = format!("net.ipv4.ip_local_port_range={first} {}", first + CLIENT_PORTS - 1);
        Namespace::of_process(sandbox.pid()).exec(&["sysctl", "-qw", &range])?;
        Ok(Self { lab, kind, sandbox, to: to.parse()? })
    }

    /// The client's and the server's namespace.
    fn ends(&self) -> [Namespace; 2] {
        let (inside, outside) =
            (Namespace::of_process(self.sandbox.pid()), self.lab.fabric().clone());
        if self.kind.is_inbound() { [outside, inside] } else { [inside, outside] }
    }

    fn measure(&self, time: Duration) -> Result<f64> {
        let [client, server] = self.ends();
        Ok(Workload::Connections.measure(&client, &server, self.to, time)?.rate)
    }

    /// Checks that an unlisted peer is denied if, and only if, the case has a list.
    fn check_enforcement(&self) -> Result<()> {
        let ([client, server], unlisted) = (self.ends(), self.lab.outside());
        let _server = Internet::serve(self.lab, &server)?;
        let has_list = !matches!(self.kind, Kind::Outbound | Kind::Published);
        let curl = ["curl", "-sS", "-m", if has_list { "0.3" } else { "30" }];
        let to = self.to.to_string();
        let target: &[&str] =
            if self.kind.is_inbound() { &["--interface", unlisted, &to] } else { &[unlisted] };
        let result = client.exec(&[&curl, target].concat());
        ensure!(result.is_err() == has_list, "{:?} with an unlisted peer: {result:?}", self.kind);
        Ok(())
    }
}

/// How many source ports each case has.
const CLIENT_PORTS: u16 = 4000;
const SOON: Duration = Duration::from_secs(30);
