//! Waits until a new endpoint can carry traffic.

use std::time::Duration;

use api::error::Failure;
use codes::ErrorCode;
use firewall::Interfaces;
use gossip::EndpointId;
use keeper::client::{KeeperIntent, KeeperStatus};
use overlay::Sharing;
use requests::names::own_name;
use tokio::time::{Instant, timeout};

use crate::runtime::progress::{TimedOut, while_progressing};
use crate::state::Agent;

/// Waits until the endpoint is programmed in the kernel and its network's tunnel is set up. With
/// `sandbox`, it also waits for that sandbox's DNS server.
///
/// # Errors
/// A step makes no progress for `max_stall`, or the host is too slow. The error names that step.
pub(crate) async fn wait_until_ready(
    agent: &Agent,
    id: EndpointId,
    sandbox: Option<&str>,
    max_stall: Duration,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let failed = |step| move |timed_out| not_ready(agent, id, sandbox, step, timed_out);
    let mut passes = agent.dataplane.reconcile.statuses();
    // The agent holds the senders of these watches, so waiting for them cannot fail.
    let programmed = async { drop(passes.wait_for(|status| status.ready.contains(&id)).await) };
    let waited = while_progressing(begun, max_stall, agent.dataplane.progress(), programmed).await;
    waited.map_err(failed("its interfaces are not programmed in the kernel"))?;

    if let Some(sandbox) = sandbox {
        let is_asked = |intent: &KeeperIntent| intent.sandboxes.contains_key(sandbox);
        let has_failed = |status: &KeeperStatus| status.failed_sandboxes.contains(sandbox);
        let is_done = |status: &KeeperStatus| status.serving.contains_key(sandbox);
        let waited = wait_for_keeper(agent, begun, max_stall, is_asked, has_failed, is_done).await;
        waited.map_err(failed("the keeper has not started its DNS server"))?;
    }
    if let Some(vni) = userspace_tunnel(agent, id) {
        let is_asked = |intent: &KeeperIntent| {
            intent.tunnels.as_ref().is_some_and(|tunnels| tunnels.networks.contains_key(&vni))
        };
        let has_failed = |status: &KeeperStatus| status.tunnels_failed;
        let is_done = |status: &KeeperStatus| status.carried.contains(&vni);
        let waited = wait_for_keeper(agent, begun, max_stall, is_asked, has_failed, is_done).await;
        waited.map_err(failed("the WireGuard tunnel of its network is not set up"))?;
    }
    wait_for_firewalls(agent, id).await;
    Ok(())
}

/// Waits until the host's other firewalls accept the traffic of the endpoint's network. A timeout is
/// not an error, because most hosts need no rules.
async fn wait_for_firewalls(agent: &Agent, id: EndpointId) {
    let Some(needed) = filtered_interfaces(agent, id) else { return };
    let mut statuses = agent.dataplane.firewall.subscribe();
    let checked = statuses.wait_for(|status| !needed.exceeds(&status.checked));
    drop(timeout(FIREWALL_TIMEOUT, checked).await.map(drop));
}

/// The endpoint's uplink or its port on a host bridge, where other firewalls see its traffic.
fn filtered_interfaces(agent: &Agent, id: EndpointId) -> Option<Interfaces> {
    let target = agent.dataplane.reconcile.targets().borrow().clone()?;
    let state = &target.inputs.state;
    let intent = &target.desired.intent;
    let vni = state.networks.get(&state.endpoints.get(&id)?.body.network)?.body.vni;
    let mut needed = Interfaces::default();
    if let Some(network) = intent.physical.get(&vni) {
        needed.has_ports = network.sharing == Sharing::Bridged;
    } else if intent.networks.get(&vni)?.uplink.is_some() {
        needed.uplinks.insert(overlay::uplink_name(vni));
    }
    Some(needed)
}

/// Waits until the keeper's status satisfies `is_done`. Each request to the keeper has its own
/// timeout, so a pending request that has not failed counts as progress.
async fn wait_for_keeper(
    agent: &Agent,
    begun: Instant,
    max_stall: Duration,
    is_asked: impl Fn(&KeeperIntent) -> bool,
    has_failed: impl Fn(&KeeperStatus) -> bool,
    is_done: impl Fn(&KeeperStatus) -> bool,
) -> Result<(), TimedOut> {
    let mut statuses = agent.keeper.status.subscribe();
    let mut pass_progressed = agent.dataplane.progress();
    let has_progressed = || {
        let (intent, status) = (&agent.keeper.intent, agent.keeper.status.borrow().clone());
        if intent.borrow().as_deref().is_some_and(&is_asked) {
            status.connected && !has_failed(&status)
        } else {
            pass_progressed()
        }
    };
    let done = async { drop(statuses.wait_for(|status| is_done(status)).await) };
    while_progressing(begun, max_stall, has_progressed, done).await
}

/// The VNI of the endpoint's network, if that uses userspace WireGuard.
fn userspace_tunnel(agent: &Agent, id: EndpointId) -> Option<u32> {
    let state = agent.joined().ok()?.state();
    let network = state.networks.get(&state.endpoints.get(&id)?.body.network)?;
    let has_tap = desired::peer_paths::has_encrypted_port(&state, network)
        && !agent.dataplane.wireguard_in_kernel;
    has_tap.then_some(network.body.vni)
}

fn not_ready(
    agent: &Agent,
    id: EndpointId,
    sandbox: Option<&str>,
    step: &str,
    timed_out: TimedOut,
) -> Failure {
    let name =
        agent.joined().ok().and_then(|joined| joined.state().endpoints.get(&id).map(own_name));
    let name = name.unwrap_or_else(|| id.short());
    let message = format!("endpoint {name} was not ready after {timed_out}");
    let mut failure = Failure::unavailable(ErrorCode::DataPlane, message)
        .because_of(step)
        .hint("overlayd status; overlayd plan");
    let (pass, keeper) = (agent.dataplane.reconcile.status(), agent.keeper.status.borrow().clone());
    let in_sandbox =
        sandbox.and_then(|sandbox| pass.failing_sandboxes.get(sandbox)).into_iter().flatten();
    for cause in pass.failed.iter().chain(in_sandbox).chain(&keeper.error) {
        failure = failure.because_of(cause);
    }
    failure
}

const FIREWALL_TIMEOUT: Duration = Duration::from_secs(5);
