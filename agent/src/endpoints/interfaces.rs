//! Finds the endpoints of this host that have lost their interface: it was deleted, moved to
//! another namespace or set down. The health task reports them to the cluster.
//!
//! The reconciler restores the interfaces that overlayd manages, so those are lost only while their
//! sandbox is in backoff. It cannot restore an interface that Docker manages.
//!
//! A sandbox is checked after the reconciler has read it, and then until all its interfaces are
//! there. An idle host therefore reads nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::{EndpointBody, EndpointId};
use overlay::kernel::Interface;
use overlay::kernel::engine_settings::keep_ipv6_addresses;
use tokio::sync::watch;
use tracing::debug;

use crate::cluster::joined::Joined;
use crate::host::netns;
use crate::runtime::watches::publish;
use crate::state::Agent;

/// The endpoints that have lost their interface. `None` until the task has started.
pub(crate) type LostInterfaces = Option<BTreeSet<EndpointId>>;

/// Runs for the life of a membership.
pub(crate) async fn run(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    lost: watch::Sender<LostInterfaces>,
) -> anyhow::Result<()> {
    // How many checks in a row have missed each interface. The previous agent's findings hold until
    // the interface is seen.
    let mut misses: BTreeMap<EndpointId, u32> = {
        let persisted = agent.local.state();
        let state = joined.state();
        let recorded = persisted.endpoints.keys().filter(|id| state.has_lost_interface(**id));
        recorded.map(|id| (*id, LOST_AFTER)).collect()
    };
    loop {
        let confirmed = misses.iter().filter(|(_, misses)| **misses >= LOST_AFTER);
        publish(&lost, Some(confirmed.map(|(id, _)| *id).collect()));
        tokio::time::sleep(INTERVAL).await;

        let persisted = agent.local.state();
        let state = joined.state();
        misses.retain(|id, _| persisted.endpoints.contains_key(id));
        let mut sandboxes = agent.dataplane.reconcile.take_read_sandboxes();
        sandboxes.extend(agent.dataplane.reconcile.status().failing_sandboxes.keys().cloned());
        let suspects = misses.keys().filter_map(|id| persisted.endpoints.get(id));
        sandboxes.extend(suspects.map(|place| place.sandbox.clone()));
        for sandbox in &sandboxes {
            // The sandbox is being removed, or the reconciler reports that it cannot be read.
            let Ok(interfaces) = agent.dataplane.kernel.interfaces(sandbox).await else { continue };
            for (id, _) in persisted.endpoints.inside(sandbox) {
                let Some(endpoint) = state.endpoints.get(id) else { continue };
                if let Some(interface) = find(&interfaces, &endpoint.body) {
                    misses.remove(id);
                    if persisted.engines.contains_key(id) && endpoint.body.ipv6.is_some() {
                        keep_addresses(&agent, sandbox, interface.name.clone()).await;
                    }
                    continue;
                }
                let misses = misses.entry(*id).or_default();
                if *misses < LOST_AFTER {
                    *misses = if is_expected(&agent, *id, sandbox) { *misses + 1 } else { 0 };
                }
            }
        }
    }
}

/// The endpoint's interface, if it is up. Its name proves nothing, because a container can rename
/// it. An ipvlan interface has its parent's MAC, and a runtime such as gVisor takes the addresses
/// off the interface, so either one suffices.
fn find<'a>(interfaces: &'a [Interface], endpoint: &EndpointBody) -> Option<&'a Interface> {
    let has_address = |interface: &Interface| {
        endpoint.addresses().any(|own| interface.addresses.iter().any(|net| net.addr() == own))
    };
    let mut up = interfaces.iter().filter(|interface| interface.up);
    up.find(|interface| interface.mac == Some(endpoint.mac) || has_address(interface))
}

/// Whether a missing interface is a fault. It is not while Docker or the reconciler is adding or
/// removing it.
fn is_expected(agent: &Agent, id: EndpointId, sandbox: &str) -> bool {
    let persisted = agent.local.state();
    let pass = agent.dataplane.reconcile.status();
    // Such an endpoint is reported with a better reason.
    if pass.left_out.contains_key(&id) {
        return false;
    }
    if !persisted.engines.contains_key(&id) {
        return pass.failing_sandboxes.contains_key(sandbox);
    }
    let is_attached = match &*agent.docker.containers.borrow() {
        Some(running) => running.contains_key(&id),
        // Docker has not responded yet. An interface's name is recorded once it has been seen.
        None => persisted.endpoints.get(&id).is_some_and(|place| !place.ifname.is_empty()),
    };
    is_attached && !agent.docker.left.borrow().contains(&id)
}

/// Makes a Docker container's interface keep its IPv6 address while it is down. Nothing would add
/// that address again, and the endpoint would return to its services without it.
async fn keep_addresses(agent: &Agent, sandbox: &str, ifname: String) {
    let Ok(netns) = netns::open(&agent.dataplane.kernel, sandbox) else { return };
    if let Ok(Err(error)) = netns.spawn(move || keep_ipv6_addresses(&ifname)).await {
        debug!(sandbox, %error, "cannot make an interface keep its IPv6 addresses");
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
/// An interface is lost once this many checks in a row have missed it. A container may set it down
/// briefly, for example to rename it.
const LOST_AFTER: u32 = 3;
