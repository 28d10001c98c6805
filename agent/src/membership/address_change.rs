//! Handles a change of this host's address, for example by DHCP. The membership is paused and resumed from the new address, and
//! the data plane stays in place meanwhile.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{resume, underlay};
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Watches the advertised addresses for the life of the agent.
pub(crate) async fn run(agent: Arc<Agent>) -> anyhow::Result<()> {
    let mut notices = agent.dataplane.kernel.notices().await;
    loop {
        // cancel-safe: a notice, and a point in time
        tokio::select! {
            () = notices.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
        sleep(PAUSE).await;
        let Some(addresses) = elsewhere(&agent).await else { continue };
        // one that is renewed may be back in a moment
        sleep(PAUSE).await;
        if elsewhere(&agent).await.as_ref() != Some(&addresses) {
            continue;
        }
        info!(now = ?addresses, "this host's address has changed");
        let peer = agent.joined().ok().and_then(|joined| a_peer(&joined));
        // it may have left the cluster meanwhile
        let Ok(passport) = resume::pause(&agent).await else { continue };
        while let Err(error) = resume(&agent, passport.clone(), peer).await {
            warn!(error = %Chain(&error), "cannot resume from the new address; retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The addresses to advertise now, if they or their interfaces have changed.
async fn elsewhere(agent: &Agent) -> Option<Vec<IpAddr>> {
    let joined = agent.joined().ok()?;
    let today = resume::reached_today(agent, a_peer(&joined)).ok()?.addresses();
    let known = [joined.advertise].into_iter().chain(joined.other_addresses.iter().copied());
    if !known.map(|known| known.ip()).eq(today.iter().copied()) {
        return Some(today);
    }
    // An interface may have gained an address since the start, or the route to the NAT gateway may have moved.
    let may_change = today != [joined.underlay.address];
    let now = underlay::detect(&agent.dataplane.kernel, &today).await.ok();
    (may_change && now.is_some_and(|now| now != joined.underlay)).then_some(today)
}

/// The address of any other member.
fn a_peer(joined: &Joined) -> Option<SocketAddr> {
    let state = joined.state();
    let mut others = state.nodes.values().filter(|node| node.id != joined.id);
    others.find_map(|node| Some(node.facts.as_ref()?.advertise))
}

/// The polling interval, for changes that cause no kernel notification.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_secs(1);
