//! Resumes an existing membership after a restart, and pauses one for an address change.

use std::net::SocketAddr;
use std::sync::Arc;

use api::error::Failure;
use codes::ErrorCode;
use gossip::AdmissionChain;
use tracing::warn;

use super::shutdown;
use super::start::{MemberSetup, enter};
use super::underlay::{self, AdvertisedAddresses, identity, reached_at};
use crate::cluster::joined::Joined;
use crate::host::advertise;
use crate::host::resolve::resolve;
use crate::state::{Agent, Phase};
use crate::storage::data_dir::AdvertiseSetting;

/// Resumes the membership after a restart or a [`pause`]. `peer` is a member's last known address.
///
/// # Errors
/// The admission chain is not this node's, there is no address to advertise, the port is taken, or the disk fails.
pub(crate) async fn resume(
    agent: &Arc<Agent>,
    passport: AdmissionChain,
    peer: Option<SocketAddr>,
) -> Result<Arc<Joined>, Failure> {
    let _changing = agent.changing.lock().await;
    let identity = identity(agent)?;
    let contacts = resolve_all(agent).await;
    let reached = reached_today(agent, peer.or(contacts.first().copied()))?;
    let socket = underlay::bind(agent, reached.address.ip(), &identity).await?;
    let records = Vec::new();
    enter(agent, MemberSetup { socket, passport, records, reached, contacts, fresh: false }).await
}

/// Stops the membership until it is [resumed](resume). Endpoints and their connections are not affected.
///
/// # Errors
/// There is no membership, or the admission chain cannot be read.
pub(crate) async fn pause(agent: &Agent) -> Result<AdmissionChain, Failure> {
    let _changing = agent.changing.lock().await;
    let joined = agent.joined()?;
    let disk = |error| Failure::internal(ErrorCode::Disk, &error);
    let passport = agent.data_dir.passport().map_err(disk)?;
    let passport = passport.ok_or_else(|| {
        Failure::conflict(ErrorCode::NotJoined, "this node's admission chain is missing")
    })?;
    agent.phase.send_replace(Phase::Starting);
    shutdown::pause(&joined).await;
    drop(joined);
    underlay::renew(agent).await?;
    Ok(passport)
}

/// The addresses to advertise now, from the configuration or the setting saved at join. `peer` is a member's address.
///
/// # Errors
/// There is no such address.
pub(crate) fn reached_today(
    agent: &Agent,
    peer: Option<SocketAddr>,
) -> Result<AdvertisedAddresses, Failure> {
    let (given, found) = match agent.data_dir.advertised() {
        Some(AdvertiseSetting::Given(given)) => (Some(given), None),
        Some(AdvertiseSetting::Found(address)) => (None, Some(address)),
        None => (None, None),
    };
    let wanted = agent.config.advertise.clone().or(given);
    reached_at(agent, wanted, |port| advertise::again(found, peer, port))
}

async fn resolve_all(agent: &Agent) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for peer in &agent.config.join {
        match resolve(peer).await {
            Ok(address) => found.push(address),
            Err(error) => warn!(%peer, %error, "cannot resolve a configured peer"),
        }
    }
    found
}
