//! One host's part of a connectivity test: starts the sandbox, collects its results, and opens
//! sockets in it.

use std::io;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use api::error::Failure;
use api::types::Pair;
use codes::ErrorCode;
use desired::test_networks::is_test_network;
use futures_util::future::join_all;
use gossip::{ClusterState, Endpoint, NetworkId, NodeId, Tag};
use overlay::NetnsKey;
use overlay::kernel::netns::Netns;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::probe::ProbeResult;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::{self, Call};

/// A call that does nothing, to measure the round trip.
pub(crate) const ECHO: Call<(), ()> = Call::new("echo");
/// Runs [`probe_peers`] on another node.
pub(crate) const TRY: Call<(NetworkId, Vec<NodeId>), Vec<Pair>> =
    Call::new("try").within(Duration::from_secs(25));

/// Probes `others` from a sandbox on this host, and over gossip. The sandbox keeps echoing until
/// the network is removed.
///
/// # Errors
/// The sandbox cannot be started.
pub(crate) async fn probe_peers(
    joined: &Joined,
    network: NetworkId,
    others: &[NodeId],
) -> Result<Vec<Pair>, Failure> {
    rpc::until_seen(joined, |state| state.networks.contains_key(&network)).await;
    let answers = join_all(others.iter().map(|other| by_gossip(joined, *other)));
    let (found, answers) = tokio::join!(from_sandbox(joined, network, others), answers);
    let found = found?;
    let state = joined.state();
    let pair = |(other, gossip_ms): (&NodeId, Option<f64>)| {
        let found = found.iter().find(|found| found.name == name_of(*other));
        Pair {
            from: state.node_name(joined.id),
            to: state.node_name(*other),
            gossip_ms,
            named: found.is_some_and(|found| found.named),
            ipv4: found.and_then(|found| found.ipv4),
            ipv6: found.and_then(|found| found.ipv6),
            path_mtu: joined.path_mtus.borrow().peers.get(other).map(|path| path.mtu),
            ..Pair::default()
        }
    };
    Ok(others.iter().zip(answers).map(pair).collect())
}

async fn by_gossip(joined: &Joined, other: NodeId) -> Option<f64> {
    // The first call is not timed, because it may include the connection setup.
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
    // Shorten the DNS timeout. A query for a sandbox that has not started yet is forwarded
    // upstream, and would take 5 s if that server is unreachable.
    run.env("RES_OPTIONS", "timeout:1 attempts:1");
    run.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut run = run.spawn().map_err(|error| failed(&error.to_string()))?;
    let out = run.stdout.take();
    let err = run.stderr.take();
    let mut line = String::new();
    if let Some(out) = out {
        let mut out = BufReader::new(out.take(MAX_FOUND));
        // After an error or a timeout, `line` fails to parse below.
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
    Err(failed(&summarize_report(&why)))
}

/// The first line of a command's error report, and its last cause.
fn summarize_report(report: &str) -> String {
    let first = report.lines().next().unwrap_or("it printed no result before the timeout");
    let message = first.strip_prefix("error: ").unwrap_or(first);
    match report.lines().rev().find_map(|line| line.strip_prefix("  why: ")) {
        Some(cause) => format!("{message}: {cause}"),
        None => message.to_owned(),
    }
}

/// Stops the sandbox's command by closing its stdin, and kills it if it does not exit.
async fn end(mut run: Child) {
    drop(run.stdin.take());
    if timeout(GRACE, run.wait()).await.is_err() {
        // The process may have just exited.
        let _ = run.kill().await;
    }
}

/// The network namespace of this host's sandbox on a test network.
pub(super) struct TestSandbox(Netns);

impl TestSandbox {
    pub(super) fn open(joined: &Joined, network: NetworkId) -> Result<Self, Failure> {
        let (state, local) = (joined.state(), joined.host.local.borrow().clone());
        let netns = endpoint(&state, network, joined.id).and_then(|endpoint| {
            let key = NetnsKey::Sandbox(local.endpoints.get(&endpoint.body.id)?.sandbox.clone());
            Netns::open(&joined.host.kernel.mounts().path(&key).ok()?).ok()
        });
        netns.map(Self).ok_or_else(|| {
            Failure::unavailable(ErrorCode::NoSandbox, "the test sandbox is not running")
        })
    }

    /// Calls `open` in the namespace. The sockets that it returns stay there.
    pub(super) async fn enter<T: Send + 'static>(
        &self,
        open: fn() -> io::Result<T>,
    ) -> io::Result<T> {
        self.0.spawn(open).await?
    }
}

/// The IPv4 address of a host's test sandbox, with [`DISCARD_PORT`]. It comes from the records,
/// because DNS omits unreachable hosts.
pub(super) fn sandbox_address(
    state: &ClusterState,
    network: NetworkId,
    host: NodeId,
) -> Option<SocketAddr> {
    Some((endpoint(state, network, host)?.body.ipv4?, DISCARD_PORT).into())
}

fn endpoint(state: &ClusterState, network: NetworkId, host: NodeId) -> Option<&Endpoint> {
    state.networks.get(&network).filter(|network| is_test_network(network))?;
    let name = Some(name_of(host));
    state.endpoints.with(Tag::Node(network, host)).find(|endpoint| endpoint.body.name == name)
}

pub(super) fn socket_failure(error: io::Error) -> Failure {
    Failure::unavailable(ErrorCode::NoSandbox, "cannot open a test socket").because(&error)
}

fn name_of(node: NodeId) -> String {
    format!("try-{}", node.short())
}

/// The port of the discard protocol (RFC 863).
pub(super) const DISCARD_PORT: u16 = 9;
/// How long the sandbox may take to start and probe all others.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The longest time that a sandbox keeps echoing. It covers the throughput measurements of both
/// transports.
const LIFETIME: Duration = Duration::from_secs(80);
const GRACE: Duration = Duration::from_secs(2);
const MAX_FOUND: u64 = 64 * 1024;
