//! Corrects the lines for a container's own host name in its `/etc/hosts`.
//!
//! Docker lists each address of an endpoint there. The agent removes the IPv6 address, unless the
//! network asks for it. Docker 28 and 29.0 also write a plugin's IPv4 address as `::ffff:10.0.0.3`,
//! which the agent rewrites on every network. Hiding the IPv6 address from Docker is no
//! alternative: Docker then disables IPv6 on the interface, and an existing network cannot change.
//!
//! | Docker | Writes the lines | The correction |
//! |---|---|---|
//! | All | After `Join` | In `EndpointOperInfo`, which Docker waits for before it starts the process |
//! | 26 and 27 | Again after it has created the sandbox, with no call to the plugin | By the [`Gate`], when the process opens the file |
//!
//! Before version 28, Docker skips `EndpointOperInfo` if another network has the container's ports.
//! The gate covers that too. On a kernel without fanotify's permission events, and after
//! [`MAX_HOLD`], the agent polls the file instead, which races with the process.
//!
//! Only a joining endpoint is corrected. A server that already runs may have bound the address that
//! its host name had at its start.

use std::future::pending;
use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use desired::local::PersistentState;
use gossip::EndpointId;
use keeper::process::Process;
use overlay::kernel::netns::Netns;
use requests::networks::has_ipv4_only_hostname;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::docker_engine::Containers;
use crate::docker_engine::hosts_file::{self, Edit, Gate, Hold, HostsFile};
use crate::state::Agent;

/// Corrects a joining endpoint's lines from now until Docker lists its container as running.
pub(super) async fn begin(agent: &Arc<Agent>, id: EndpointId, sandbox_key: &str) {
    agent.docker.joining.lock().await.insert(id, Vec::new());
    let has_sandbox = Netns::open(Path::new(sandbox_key)).is_ok();
    let hold = if has_sandbox { None } else { hold_gate(agent, id).await };
    tokio::spawn(follow_start(agent.clone(), id, has_sandbox, hold));
}

/// Makes every `open` of the joining container's file wait for the correction.
async fn hold_gate(agent: &Agent, id: EndpointId) -> Option<Hold> {
    let edit = correction(agent, id)?;
    let log = |error: &io::Error| debug!(%error, "/etc/hosts is corrected by polling");
    let gate =
        agent.docker.hosts_gate.get_or_init(|| Gate::start().inspect_err(log).ok()).clone()?;
    let mut exempt_pids = vec![std::process::id()];
    exempt_pids.extend(daemon(agent, id).map(|daemon| daemon.pid));
    let held = in_root_dir(agent, id, move |root_dir| gate.hold(root_dir, &exempt_pids, edit));
    held.await.inspect_err(log).ok()
}

/// Corrects an endpoint's lines, if it is joining.
pub(super) async fn correct(agent: &Agent, id: EndpointId) {
    let mut joining = agent.docker.joining.lock().await;
    let (Some(files), Some(edit)) = (joining.get_mut(&id), correction(agent, id)) else { return };
    let known = files.clone();
    let found = apply(agent, id, edit, known).await;
    // A file that Docker is rewriting lists nothing for a moment.
    if !found.is_empty() {
        *files = found;
    }
}

/// Removes a leaving endpoint's IPv4 address. Docker 28 removes only the form that it wrote.
pub(super) async fn remove_address(agent: &Agent, id: EndpointId) {
    let mut joining = agent.docker.joining.lock().await;
    joining.remove(&id);
    let Some(Edit::Correct { ipv4, .. }) = correction(agent, id) else { return };
    apply(agent, id, Edit::Remove(ipv4), Vec::new()).await;
}

async fn follow_start(
    agent: Arc<Agent>,
    id: EndpointId,
    has_sandbox: bool,
    mut hold: Option<Hold>,
) {
    let mut containers = agent.docker.containers.subscribe();
    let is_listed = |all: &Option<Containers>| all.iter().any(|all| all.contains_key(&id));
    let listed = async { containers.wait_for(is_listed).await.is_ok() };
    let mut local = agent.local.watch();
    let deleted = async { local.wait_for(|local| !local.engines.contains_key(&id)).await.is_ok() };
    let correcting = async {
        if hold.is_some() {
            sleep(MAX_HOLD).await;
            correct(&agent, id).await;
            hold.take();
        }
        if !has_sandbox {
            until_mounted(&agent, id).await;
            let _ = timeout(POLL_DURATION, correct_rewrites(&agent, id)).await;
        }
        pending().await
    };
    tokio::select! {
        // cancel-safe: watches
        _ = listed => {}
        _ = deleted => {}
        // cancel-safe: an edit that has begun runs to its end
        () = correcting => {}
    }
    // The last correction ignores the known files, because they may be other containers'.
    let known = agent.docker.joining.lock().await.get_mut(&id).map(take).unwrap_or_default();
    // The keeper of 0.5.0 does not forward `EndpointOperInfo`. From Docker 28, this edit would
    // then be the first, and the process may already have bound the IPv6 address.
    if !has_sandbox || !known.is_empty() {
        correct(&agent, id).await;
    }
    agent.docker.joining.lock().await.remove(&id);
}

async fn until_mounted(agent: &Agent, id: EndpointId) {
    let is_mounted =
        |local: &Arc<PersistentState>| local.engines.get(&id).is_some_and(|engine| engine.mounted);
    let _ = agent.local.watch().wait_for(is_mounted).await;
}

/// Corrects the lines whenever Docker has rewritten the file. A rewrite takes several writes, so
/// the size must be the same in two polls.
async fn correct_rewrites(agent: &Agent, id: EndpointId) {
    correct(agent, id).await;
    let mut last_sizes = Vec::new();
    let mut rescan_delay = POLL_INTERVAL;
    loop {
        sleep(POLL_INTERVAL).await;
        let files = agent.docker.joining.lock().await.get(&id).cloned().unwrap_or_default();
        if files.is_empty() {
            // A scan reads every container's file, so it backs off.
            sleep(rescan_delay).await;
            rescan_delay *= 2;
            correct(agent, id).await;
            continue;
        }
        let sizes: Vec<_> = files.iter().map(HostsFile::size).collect();
        let is_rewritten = files.iter().zip(&sizes).any(|(file, size)| file.edited_size != *size);
        if is_rewritten && sizes == last_sizes {
            correct(agent, id).await;
        }
        last_sizes = sizes;
    }
}

/// The edit that an endpoint's lines need. An endpoint without IPv4 needs none.
fn correction(agent: &Agent, id: EndpointId) -> Option<Edit> {
    let state = agent.joined().ok()?.state();
    let body = &state.endpoints.get(&id)?.body;
    let network = state.networks.get(&body.network)?;
    let omitted = body.ipv6.filter(|_| has_ipv4_only_hostname(network, &state));
    Some(Edit::Correct { ipv4: body.ipv4?, omitted })
}

/// Edits the `known` files, or else the file of the endpoint's container, and returns those that
/// listed the endpoint. Until Docker lists the container, that takes a scan of all files. A failure
/// is only logged, because most containers work without the edit.
async fn apply(agent: &Agent, id: EndpointId, edit: Edit, known: Vec<HostsFile>) -> Vec<HostsFile> {
    let container = agent.docker.containers.borrow().as_ref().and_then(|all| all.get(&id).cloned());
    let edited = in_root_dir(agent, id, move |root_dir| {
        let candidates = match container {
            _ if !known.is_empty() => known,
            Some(container) => vec![HostsFile::for_container(root_dir, &container.id)],
            None => HostsFile::all(root_dir)?,
        };
        Ok(edit.apply_to_all(candidates))
    });
    edited.await.unwrap_or_else(|error| {
        let endpoint = id.short();
        warn!(%endpoint, %error, "cannot edit a container's /etc/hosts in Docker's data directory");
        Vec::new()
    })
}

fn daemon(agent: &Agent, id: EndpointId) -> Option<Process> {
    agent.local.state().engines.get(&id)?.daemon
}

/// Runs blocking `work` in the data directory of an endpoint's Docker daemon.
async fn in_root_dir<T: Send + 'static>(
    agent: &Agent,
    id: EndpointId,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let daemon = daemon(agent, id);
    let reported: Option<PathBuf> = agent.docker.root_dir.lock().clone();
    let done = spawn_blocking(move || {
        let root_dir = daemon.and_then(hosts_file::root_dir).or(reported);
        work(&root_dir.ok_or_else(|| io::Error::other("its location is unknown"))?)
    });
    done.await?
}

/// Docker takes longer than two polls from its last write to the start of the process.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Bounds the polling after a boot, when Docker lists no container until it has started all.
const POLL_DURATION: Duration = Duration::from_secs(10);
/// Bounds a hold likewise. It also ends one whose container never starts.
const MAX_HOLD: Duration = Duration::from_secs(30);
