//! Mounts a Docker container's network namespace in the run directory as soon as it exists.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use gossip::EndpointId;
use keeper::FileId;
use overlay::kernel::netns::Netns;
use overlay::kernel::{Kernel, create_table};
use overlay::{Family, NetnsKey};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use crate::endpoints::wait_until_ready;
use crate::host::netns;
use crate::state::Agent;

/// The sandbox name for a Docker sandbox key, which is the path of its namespace.
pub(super) fn name(key: &str) -> Option<String> {
    let base = Path::new(key).file_name()?.to_str()?;
    let good = (1..=64).contains(&base.len()) && base.bytes().all(|b| b.is_ascii_alphanumeric());
    good.then(|| format!("docker-{base}"))
}

/// Starts to mount a joining endpoint's sandbox, and waits for its DNS server if the namespace
/// exists already.
///
/// Docker 28 creates the namespace before `Join`, and starts the container's process right after
/// `Join`. That process may send a DNS query at once. Older versions create the namespace only
/// after `Join` has returned.
pub(super) async fn adopt(agent: &Arc<Agent>, id: EndpointId, key: &str, sandbox: &str) {
    tokio::spawn(mount_when_there(agent.clone(), id));
    if Netns::open(Path::new(key)).is_ok()
        && let Err(error) = wait_until_ready(agent, id, Some(sandbox), DNS_WAIT).await
    {
        warn!(%error, "the container starts before its DNS server");
    }
}

/// Mounts an endpoint's sandbox once Docker has created it. Gives up when the endpoint is deleted.
pub(super) async fn mount_when_there(agent: Arc<Agent>, id: EndpointId) {
    let begun = Instant::now();
    let mut last_error = None;
    loop {
        let persisted = agent.local.state();
        let (Some(engine), Some(place)) =
            (persisted.engines.get(&id), persisted.endpoints.get(&id))
        else {
            return;
        };
        // Docker creates the file first and then bind-mounts the namespace onto it. There is no
        // event for that, so poll.
        if let Ok(netns) = Netns::open(Path::new(&engine.key)) {
            queue_queries(&agent, &place.sandbox, &netns).await;
            // The endpoint may have been deleted meanwhile, and nothing would unmount its sandbox.
            if !agent.local.state().engines.contains_key(&id) {
                return;
            }
            match mount(&agent.dataplane.kernel, Path::new(&engine.key), &place.sandbox) {
                Ok(()) => break,
                // Log a repeated error only once.
                Err(error) if last_error.as_ref() == Some(&error) => {}
                Err(error) => {
                    warn!(sandbox = place.sandbox, error, "cannot mount the sandbox's namespace");
                    last_error = Some(error);
                }
            }
        }
        let max_wait = if begun.elapsed() < SOON { OFTEN } else { SELDOM };
        sleep(max_wait).await;
    }
    let mounted = agent.local.update(|persisted| {
        if let Some(engine) = persisted.engines.get_mut(&id) {
            engine.mounted = true;
        }
    });
    if let Err(error) = mounted {
        warn!(%error, "cannot save the sandbox's mount; it has no DNS");
    }
    debug!(endpoint = %id.short(), after_ms = begun.elapsed().as_millis(), "mounted the sandbox");
    agent.dataplane.reconcile.force_pass();
}

/// Makes a new sandbox's DNS queries wait in its sockets until the keeper serves them.
///
/// Before version 28, Docker starts the container's process without waiting for overlayd, and a
/// reconcile pass can take longer than that. Docker's own resolver would answer meanwhile, although
/// it knows neither VIPs nor other hosts.
async fn queue_queries(agent: &Agent, sandbox: &str, netns: &Netns) {
    // Both steps fail for a sandbox that is set up already. The reconciler and the keeper's client
    // repeat them, and report any other failure.
    if let Err(error) = agent.keeper.early_sockets.open(sandbox, netns).await {
        debug!(sandbox, %error, "opened no early DNS sockets");
        return;
    }
    if let Err(error) = create_table(netns, Family::Inet, &desired::initial_sandbox_table()).await {
        debug!(sandbox, %error, "wrote no early DNS redirect");
    }
    let sockets = agent.keeper.early_sockets.clone();
    let sandbox = sandbox.to_owned();
    tokio::spawn(async move {
        sleep(MAX_QUEUE_TIME).await;
        sockets.close(&sandbox);
    });
}

fn mount(kernel: &Kernel, key: &Path, sandbox: &str) -> Result<(), String> {
    let path = kernel.mounts().path(&NetnsKey::Sandbox(sandbox.into()));
    let path = path.map_err(|error| Chain(&error).to_string())?;
    if netns::open(kernel, sandbox).is_ok() {
        // Already mounted, for another endpoint of the same container or by an earlier agent.
        let there = FileId::of(&path);
        let wanted = FileId::of(key);
        if matches!((there, wanted), (Ok(there), Ok(wanted)) if there == wanted) {
            return Ok(());
        }
        let unmounted = kernel.unmount_sandbox(sandbox);
        unmounted.map_err(|error| Chain(&error).to_string())?;
    }
    kernel.mount_sandbox(sandbox, key).map_err(|error| Chain(&error).to_string())?;
    Ok(())
}

const DNS_WAIT: Duration = Duration::from_secs(3);
/// Sockets that the keeper has not taken are closed after this time, as when their container exits
/// at once. glibc gives up on a query after as long.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(10);
/// A sandbox normally appears within this time. Polling slows down afterwards.
const SOON: Duration = Duration::from_secs(5);
const OFTEN: Duration = Duration::from_millis(2);
const SELDOM: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_name_comes_from_a_valid_sandbox_key() {
        assert_eq!(name("/run/docker/netns/1a2b3c").as_deref(), Some("docker-1a2b3c"));
        for bad in ["", "/", "/run/..", "/run/a b", "/run/a-b"] {
            assert_eq!(name(bad), None, "{bad:?}");
        }
    }
}
