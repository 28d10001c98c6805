//! One host's part of a connectivity test: starts the sandbox and interprets its results.

use std::process::Stdio;
use std::time::{Duration, Instant};

use api::error::Failure;
use api::types::{Pair, Through};
use codes::ErrorCode;
use futures_util::future::join_all;
use gossip::{ClusterState, NetworkId, NodeId};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::probe::{ProbeResult, RoundTrip};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::{self, Call};

/// A call that does nothing, to measure the round trip.
pub(crate) const ECHO: Call<(), ()> = Call::new("echo");
/// Runs [`here`] on another node.
pub(crate) const TRY: Call<(NetworkId, Vec<NodeId>), Vec<Pair>> =
    Call::new("try").within(Duration::from_secs(25));

/// Probes `others` from a sandbox on this host, and over gossip. The sandbox keeps echoing until the network is removed.
///
/// # Errors
/// The sandbox cannot be started.
pub(crate) async fn here(
    joined: &Joined,
    network: NetworkId,
    others: &[NodeId],
) -> Result<Vec<Pair>, Failure> {
    rpc::until_seen(joined, |state| state.networks.contains_key(&network)).await;
    let answers = join_all(others.iter().map(|other| by_gossip(joined, *other)));
    let (found, answers) = tokio::join!(from_sandbox(joined, network, others), answers);
    let (found, state) = (found?, joined.state());
    let pair = |(other, gossip_ms): (&NodeId, Option<f64>)| {
        let found = found.iter().find(|found| found.name == name_of(*other));
        let mut pair = Pair {
            from: state.node_name(joined.id),
            to: state.node_name(*other),
            gossip_ms,
            named: found.is_some_and(|found| found.named),
            ipv4: found.and_then(|found| found.ipv4).map(through),
            ipv6: found.and_then(|found| found.ipv6).map(through),
            path_mtu: joined.path_mtus.borrow().peers.get(other).map(|path| path.mtu),
            wrong: None,
        };
        pair.wrong = wrong(&pair, *other, &state);
        pair
    };
    Ok(others.iter().zip(answers).map(pair).collect())
}

async fn by_gossip(joined: &Joined, other: NodeId) -> Option<f64> {
    // the first exchange may have to make the connection
    ECHO.ask(joined, other, &()).await.ok()?;
    let begun = Instant::now();
    ECHO.ask(joined, other, &()).await.ok()?;
    Some(begun.elapsed().as_secs_f64() * 1e3)
}

async fn from_sandbox(
    joined: &Joined,
    network: NetworkId,
    others: &[NodeId],
) -> Result<Vec<ProbeResult>, Failure> {
    let failed = |why: &str| {
        Failure::unavailable(
            ErrorCode::NoSandbox,
            format!("cannot start the test sandbox: {}", why.trim()),
        )
    };
    let program = std::env::current_exe().map_err(|error| failed(&error.to_string()))?;
    let mut run = Command::new(&program);
    run.arg("--socket").arg(&joined.host.api_socket).args([
        "run",
        "--network",
        &network.to_string(),
    ]);
    run.args(["--name", &name_of(joined.id), "--"]).arg(&program).arg("sandbox-try");
    run.args(others.iter().map(|other| name_of(*other)));
    run.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut run = run.spawn().map_err(|error| failed(&error.to_string()))?;
    let (out, err) = (run.stdout.take(), run.stderr.take());
    let mut line = String::new();
    if let Some(out) = out {
        let mut out = BufReader::new(out.take(MAX_FOUND));
        // an empty line says that it failed
        drop(timeout(TIMEOUT, out.read_line(&mut line)).await);
    }
    if let Ok(found) = serde_json::from_str(&line) {
        let mut states = joined.gossip.state();
        tokio::spawn(async move {
            let is_over = |state: &ClusterState| {
                state.networks.get(&network).is_none_or(|network| network.removing)
            };
            // The timeout covers a manager that died during the test.
            drop(timeout(LIFETIME, states.wait_for(|state| is_over(state))).await.map(drop));
            end(run).await;
        });
        return Ok(found);
    }
    end(run).await;
    let mut why = String::new();
    if let Some(err) = err {
        drop(timeout(GRACE, err.take(MAX_FOUND).read_to_string(&mut why)).await);
    }
    Err(failed(why.lines().next().unwrap_or("it printed no result before the timeout")))
}

/// Stops the sandbox's command by closing its stdin, and kills it if it does not exit.
async fn end(mut run: Child) {
    drop(run.stdin.take());
    if timeout(GRACE, run.wait()).await.is_err() {
        // it may have ended just now
        let _ = run.kill().await;
    }
}

fn through(way: RoundTrip) -> Through {
    Through { ms: way.ms, mtu: way.mtu, whole: way.whole }
}

/// The most fundamental failure of a pair, if it has one.
fn wrong(pair: &Pair, other: NodeId, state: &ClusterState) -> Option<String> {
    let at = state.nodes.get(&other).and_then(|node| node.facts.as_ref()).map(|f| f.advertise);
    let at = at.map_or_else(|| "its address".into(), |at| at.to_string());
    let vxlan = state.genesis.vxlan_port;
    let cut = |way: Option<Through>| way.filter(|way| !way.whole).map(|way| way.mtu);
    match (pair.gossip_ms, pair.ipv4, pair.ipv6) {
        (None, _, _) => Some(format!("no response from {at} (UDP)")),
        // DNS stops returning an unreachable host's addresses after a few seconds.
        _ if !pair.named => Some(format!("its DNS name does not resolve in the sandbox; check that UDP port {vxlan} is open")),
        (_, None, None) => Some(format!("no reply through the tunnel (UDP {vxlan})")),
        (_, None, _) => Some("no reply over IPv4".into()),
        (_, _, None) => Some("no reply over IPv6".into()),
        (_, ipv4, ipv6) => cut(ipv4).or(cut(ipv6)).map(|mtu| {
            format!("packets of {mtu} bytes are lost: the tunnel's path MTU is lower than the measured one; if that persists, set the network's --mtu")
        }),
    }
}

fn name_of(node: NodeId) -> String {
    format!("try-{}", node.short())
}

/// How long the sandbox may take to start and probe all others.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The longest time that a sandbox keeps echoing.
const LIFETIME: Duration = Duration::from_secs(40);
const GRACE: Duration = Duration::from_secs(2);
const MAX_FOUND: u64 = 64 * 1024;
