//! Handles a change of this host's address, for example by DHCP, or of its host name. The
//! membership is paused and resumed with the new values, and the data plane stays in place
//! meanwhile.

use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use tokio::time::sleep;
use tracing::{info, warn};

use super::start::node_name;
use super::{resume, underlay};
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Watches the advertised addresses and the host name for the life of the agent.
pub(crate) async fn run(agent: Arc<Agent>) -> anyhow::Result<()> {
    let mut notices = agent.dataplane.kernel.notices().await;
    let mut name = node_name(&agent);
    loop {
        // cancel-safe: a notification, a timer, and a poll without side effects
        tokio::select! {
            () = notices.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
            () = renamed(&agent, &name) => {}
        }
        sleep(PAUSE).await;
        let before = mem::replace(&mut name, node_name(&agent));
        if name != before {
            info!(now = name, "this host's name has changed");
        } else {
            let Some(addresses) = elsewhere(&agent).await else { continue };
            // Check twice, because an address can disappear briefly while it is renewed.
            sleep(PAUSE).await;
            if elsewhere(&agent).await.as_ref() != Some(&addresses) {
                continue;
            }
            info!(now = ?addresses, "this host's address has changed");
        }
        let peer = agent.joined().ok().and_then(|joined| a_peer(&joined));
        // This host may have left the cluster meanwhile.
        let Ok(admission_chain) = resume::pause(&agent).await else { continue };
        while let Err(error) = resume(&agent, admission_chain.clone(), peer).await {
            warn!(error = %Chain(&error), "cannot resume from the new address; retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Waits until the node's name differs from `name`. A configured name never does.
async fn renamed(agent: &Agent, name: &str) {
    while node_name(agent) == name {
        sleep(NAME_POLL_INTERVAL).await;
    }
}

/// The addresses to advertise now, if they or their interfaces have changed.
async fn elsewhere(agent: &Agent) -> Option<Vec<IpAddr>> {
    let joined = agent.joined().ok()?;
    let family = Some(joined.state().genesis.underlay);
    let today = resume::current_addresses(agent, family, a_peer(&joined)).ok()?.addresses();
    let known = [joined.advertise].into_iter().chain(joined.other_addresses.iter().copied());
    if !known.map(|known| known.ip()).eq(today.iter().copied()) {
        return Some(today);
    }
    // An interface may have gained an address since the start, its MTU may have changed, or the
    // route to the NAT gateway may have moved.
    let current = underlay::detect(&agent.dataplane.kernel, &today).await.ok();
    current.is_some_and(|current| current != joined.underlay).then_some(today)
}

/// The address of any other member.
fn a_peer(joined: &Joined) -> Option<SocketAddr> {
    let state = joined.state();
    let mut others = state.nodes.values().filter(|node| node.id != joined.id);
    others.find_map(|node| Some(node.facts.as_ref()?.advertise))
}

/// The polling interval, for changes that cause no kernel notification.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const NAME_POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_secs(1);
