//! Waits until a new endpoint can carry traffic.

use std::time::Duration;

use api::error::Failure;
use codes::ErrorCode;
use gossip::EndpointId;
use keeper::client::KeeperStatus;
use requests::names::own_name;
use tokio::time::timeout;

use crate::state::Agent;

/// Waits until the endpoint is programmed in the kernel and its network's tunnel is set up. With `sandbox`, it also waits for
/// that sandbox's DNS server.
///
/// # Errors
/// The endpoint is not ready after `max_wait`. The error names the step that did not finish.
pub(crate) async fn wait_until_ready(
    agent: &Agent,
    id: EndpointId,
    sandbox: Option<&str>,
    max_wait: Duration,
) -> Result<(), Failure> {
    let (mut passes, mut keeper) =
        (agent.dataplane.reconcile.statuses(), agent.keeper.status.subscribe());
    let serves_dns =
        |status: &KeeperStatus| sandbox.is_none_or(|sandbox| status.serving.contains_key(sandbox));
    let mut pending = "its interfaces are not programmed in the kernel";
    let ready = async {
        // These waits fail only when the agent shuts down.
        passes.wait_for(|status| status.ready.contains(&id)).await.ok()?;
        pending = "the keeper has not started its DNS server";
        keeper.wait_for(|status| serves_dns(status)).await.ok()?;
        pending = "the WireGuard tunnel of its network is not set up";
        wait_for_tunnel(agent, id).await
    };
    if matches!(timeout(max_wait, ready).await, Ok(Some(()))) {
        return Ok(());
    }

    let name =
        agent.joined().ok().and_then(|joined| joined.state().endpoints.get(&id).map(own_name));
    let name = name.unwrap_or_else(|| id.short());
    let message = format!("endpoint {name} was not ready after {} s", max_wait.as_secs());
    let mut failure = Failure::unavailable(ErrorCode::DataPlane, message)
        .because_of(pending)
        .hint("overlayd status; overlayd plan");
    let (pass, keeper) = (agent.dataplane.reconcile.status(), agent.keeper.status.borrow().clone());
    let in_sandbox = sandbox.and_then(|sandbox| pass.troubled.get(sandbox)).into_iter().flatten();
    for cause in pass.failed.iter().chain(in_sandbox).chain(&keeper.error) {
        failure = failure.because_of(cause);
    }
    Err(failure)
}

/// Waits until the keeper carries the endpoint's network, if that uses userspace WireGuard. Returns `None` if the membership is
/// over.
async fn wait_for_tunnel(agent: &Agent, id: EndpointId) -> Option<()> {
    let state = agent.joined().ok()?.state();
    let network = state.endpoints.get(&id).and_then(|on| state.networks.get(&on.body.network));
    let network =
        network.filter(|network| network.body.encrypted && !agent.dataplane.wireguard_in_kernel);
    let Some(network) = network else { return Some(()) };
    let mut keeper = agent.keeper.status.subscribe();
    keeper.wait_for(|status| status.carried.contains(&network.body.vni)).await.ok().map(drop)
}
