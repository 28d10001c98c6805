//! Reads a server's listening sockets, and the state of the process behind them.

use std::fs;
use std::time::{Duration, Instant};

use api::types::Protocol;
use gossip::EndpointId;
use overlay::kernel::netns::Netns;
use overlay::kernel::{self, PortOwner};
use tokio::sync::Semaphore;

use super::{open_sandbox, read_inside, transport};
use crate::cluster::joined::Joined;
use crate::diagnostics::why::facts::{Listener, ServerState};
use crate::state::Agent;

/// Runs after the test connection, which stays in the queue of a server that does not accept it.
pub(super) async fn inspect(
    agent: &Agent,
    joined: &Joined,
    endpoint: EndpointId,
    protocol: Protocol,
    port: u16,
) -> Result<(Vec<Listener>, ServerState), String> {
    let (_, netns) = open_sandbox(joined, endpoint).map_err(|failure| failure.message)?;
    let scan = move || {
        let deadline = Instant::now() + SCAN_TIME;
        let mut found = kernel::listeners(transport(protocol), port, MAX_LISTENERS, deadline)?;
        found.retain(|(address, _)| address.ip() != keeper::DNS_ADDRESS.ip());
        let halted = found.iter().find_map(|(address, owner)| match owner {
            PortOwner::Process { pid, .. } if address.port() == port => halted(*pid),
            _ => None,
        });
        Ok((found, halted))
    };
    let (found, halted) = read_inside(&netns, &SCANS, scan).await?;
    let is_paused = agent
        .docker
        .containers
        .borrow()
        .as_ref()
        .and_then(|all| all.get(&endpoint))
        .is_some_and(|container| container.is_paused);
    let state = if is_paused || halted == Some(ServerState::Paused) {
        Some(ServerState::Paused)
    } else if protocol == Protocol::Udp {
        halted
    } else {
        // The workers of a stopped process may still accept connections.
        let stuck = stuck_connections(&netns, port).await?;
        stuck.map(|queued| halted.unwrap_or(ServerState::NotAccepting(queued)))
    };
    let listener = |(address, owner)| match owner {
        PortOwner::Process { name, .. } => Listener { address, process: Some(name) },
        PortOwner::Kernel | PortOwner::Invisible => Listener { address, process: None },
    };
    Ok((found.into_iter().map(listener).collect(), state.unwrap_or(ServerState::Running)))
}

/// The length of the accept queue, unless it is empty or shrinks within [`ACCEPT_TIME`].
async fn stuck_connections(netns: &Netns, port: u16) -> Result<Option<u32>, String> {
    let begun = Instant::now();
    let mut longest = 1;
    loop {
        let is_last = begun.elapsed() > ACCEPT_TIME;
        let read = move || kernel::accept_queue(port, Instant::now() + SCAN_TIME);
        let queued = read_inside(netns, &SCANS, read).await?;
        if queued < longest || is_last {
            return Ok((queued >= longest).then_some(queued));
        }
        longest = queued;
        tokio::time::sleep(ACCEPT_TIME / 15).await;
    }
}

/// Whether a process is frozen, in either version of cgroups, or stopped.
fn halted(pid: u32) -> Option<ServerState> {
    let read = |path: String| fs::read_to_string(path).unwrap_or_default();
    let is_frozen = |line: &str| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "", group] => ["", "/unified"].iter().any(|mount| {
            read(format!("/sys/fs/cgroup{mount}{group}/cgroup.events")).contains("frozen 1")
        }),
        [_, "freezer", group] => {
            read(format!("/sys/fs/cgroup/freezer{group}/freezer.state")).starts_with("FROZEN")
        }
        _ => false,
    };
    if read(format!("/proc/{pid}/cgroup")).lines().any(is_frozen) {
        return Some(ServerState::Paused);
    }
    let stat = read(format!("/proc/{pid}/stat"));
    stat.rsplit_once(") ")?.1.starts_with(['T', 't']).then_some(ServerState::Stopped)
}

/// Limits the threads that read socket tables, whose size a sandbox controls.
static SCANS: Semaphore = Semaphore::const_new(4);
const SCAN_TIME: Duration = Duration::from_millis(1500);
const ACCEPT_TIME: Duration = Duration::from_millis(1500);
const MAX_LISTENERS: usize = 32;
