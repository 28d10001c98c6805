//! Resumes an existing membership after a restart, and pauses one for an address change.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use codes::ErrorCode;
use config::Advertise;
use futures_util::future::join_all;
use gossip::{AdmissionChain, Family};
use tokio::time::timeout;
use tracing::warn;

use super::last_known::LastKnown;
use super::shutdown;
use super::start::{MemberSetup, keep_and_start};
use super::underlay::{self, AdvertisedAddresses, identity, reached_at};
use crate::cluster::joined::{Joined, Underlay};
use crate::host::advertise;
use crate::host::resolve::resolve;
use crate::state::{Agent, Phase};
use crate::storage::data_dir::AdvertiseSetting;

/// Resumes the membership after a restart or a [`pause`]. `peer` is a member's last known address.
///
/// # Errors
/// The admission chain is not this node's, there is no address to advertise, the port is taken, or
/// the disk fails.
pub(crate) async fn resume(
    agent: &Arc<Agent>,
    admission_chain: AdmissionChain,
    peer: Option<SocketAddr>,
) -> Result<Arc<Joined>, Failure> {
    let _exclusive = agent.membership_lock.write().await;
    let identity = identity(agent)?;
    let family = admission_chain.verify().ok().map(|chain| chain.genesis.underlay);
    let contacts = resolve_all(agent, family).await;
    let (reached, underlay) =
        current_or_last_known(agent, family, peer.or(contacts.first().copied())).await?;
    let socket = underlay::bind(agent, reached.address.ip(), &identity).await?;
    let records = Vec::new();
    let setup = MemberSetup { socket, admission_chain, records, reached, contacts, fresh: false };
    keep_and_start(agent, setup, underlay).await
}

/// This host's addresses, or the last known ones while it has none.
async fn current_or_last_known(
    agent: &Agent,
    family: Option<Family>,
    peer: Option<SocketAddr>,
) -> Result<(AdvertisedAddresses, Underlay), Failure> {
    let current = async {
        let reached = current_addresses(agent, family, peer)?;
        let underlay = underlay::detect(&agent.dataplane.kernel, &reached.addresses()).await?;
        Ok::<_, Failure>((reached, underlay))
    };
    match current.await {
        Err(error) if error.code == ErrorCode::NoAddress.as_ref() => {
            let last =
                LastKnown::load(agent).and_then(|last| last.reuse(agent, advertise_setting(agent)));
            if let Some((reached, _)) = &last {
                warn!(%error, address = %reached.address, "resuming with the last known address");
            }
            last.ok_or(error)
        }
        current => current,
    }
}

/// Stops the membership until it is [resumed](resume). Endpoints and their connections are not
/// affected.
///
/// # Errors
/// There is no membership, or the admission chain cannot be read.
pub(crate) async fn pause(agent: &Agent) -> Result<AdmissionChain, Failure> {
    let _exclusive = agent.membership_lock.write().await;
    let joined = agent.joined()?;
    let disk = |error| Failure::internal(ErrorCode::Disk, &error);
    let admission_chain = agent.data_dir.admission_chain().map_err(disk)?;
    let admission_chain = admission_chain.ok_or_else(|| {
        Failure::conflict(ErrorCode::NotJoined, "this node's admission chain is missing")
    })?;
    agent.phase.send_replace(Phase::Starting);
    shutdown::pause(agent, &joined).await;
    drop(joined);
    underlay::renew(agent).await?;
    Ok(admission_chain)
}

/// The addresses to advertise now, from the configuration or the setting saved at join. `family` is
/// that of the cluster's underlay, and `peer` is a member's address.
///
/// # Errors
/// There is no such address.
pub(crate) fn current_addresses(
    agent: &Agent,
    family: Option<Family>,
    peer: Option<SocketAddr>,
) -> Result<AdvertisedAddresses, Failure> {
    let found = match agent.data_dir.advertised() {
        Some(AdvertiseSetting::Found(address)) => Some(address),
        Some(AdvertiseSetting::Given(_)) | None => None,
    };
    let origin = LastKnown::load(agent).and_then(|last| last.origin);
    let detect = |port| advertise::after_restart(found, origin.as_ref(), peer, port);
    reached_at(agent, advertise_setting(agent), family, detect)
}

/// The `advertise` setting, from the configuration or from the command that made this host a
/// member.
fn advertise_setting(agent: &Agent) -> Option<Advertise> {
    agent.config.advertise.clone().or_else(|| match agent.data_dir.advertised()? {
        AdvertiseSetting::Given(given) => Some(given),
        AdvertiseSetting::Found(_) => None,
    })
}

/// The addresses of the configured peers that resolve in time. The `reconnect` task retries the
/// others.
async fn resolve_all(agent: &Agent, family: Option<Family>) -> Vec<SocketAddr> {
    let found = join_all(agent.config.join.iter().map(|peer| resolve_in_time(peer, family))).await;
    found.into_iter().flatten().collect()
}

async fn resolve_in_time(peer: &str, family: Option<Family>) -> Option<SocketAddr> {
    let found = timeout(RESOLVE_TIMEOUT, resolve(peer, family))
        .await
        .unwrap_or_else(|late| Err(late.into()));
    found.inspect_err(|error| warn!(%peer, %error, "cannot resolve a configured peer")).ok()
}

/// The timeout for resolving the peers. It is short because DNS may not work yet at boot, and local
/// endpoints wait for the resume.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
