//! Announces this node's WireGuard key, and rotates it every 30 days or on request.
//!
//! A new key is written to disk, applied to the tunnels, and then announced in a record. Existing
//! sessions keep working meanwhile. The key only authenticates handshakes: traffic is encrypted
//! with session keys that are renewed every two minutes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::{Chain, Failure};
use codes::ErrorCode;
use futures_util::future::join_all;
use gossip::{Body as _, ClusterState, SealPublicKey, TunnelKey};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::cluster::joined::Joined;
use crate::dataplane::reconcile::Handle;
use crate::storage::data_dir::DataDir;

/// Announces the public key and rotates an expired key, for the life of a membership.
pub(crate) async fn run(
    data_dir: Arc<DataDir>,
    reconcile: Handle,
    joined: Arc<Joined>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    loop {
        if data_dir.tunnel_key_age() > LIFETIME
            && let Err(error) = rotate(&data_dir, &reconcile, &joined).await
        {
            warn!(error = %Chain(&error), "cannot rotate the expired WireGuard key");
        }
        states.borrow_and_update();
        if let Err(error) = announce_key(&joined).await {
            debug!(error = %Chain(&error), "cannot announce the WireGuard key yet");
        }
        tokio::select! {
            // cancel-safe: a watch
            changed = states.changed() => changed?,
            // cancel-safe: a timer
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Rotates the key. Peers with kernel WireGuard lose the packets that are in flight when they
/// switch to it.
///
/// # Errors
/// The key file or the record cannot be written. If only the record fails, peers learn the new key
/// later.
pub(crate) async fn rotate(
    data_dir: &DataDir,
    reconcile: &Handle,
    joined: &Joined,
) -> Result<(), Failure> {
    let mut written = Ok(());
    // The watch's lock serializes rotations, so the key in use is always the one on disk.
    joined.tunnel_key.send_if_modified(|key| {
        written = data_dir.new_tunnel_key().map(|new| *key = new);
        written.is_ok()
    });
    written.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    // Apply the key before announcing it, because peers start using it at once.
    reconcile.settled(SETTLE).await;
    announce_key(joined).await?;
    info!("rotated the WireGuard key");
    Ok(())
}

/// Rotates the key of the link to the hub. That key is derived from `seal.key`, so the next agent
/// has it too, in any release.
///
/// # Errors
/// The key file cannot be written.
pub(crate) async fn rotate_hub_key(
    data_dir: &DataDir,
    reconcile: &Handle,
    joined: &Joined,
) -> Result<(), Failure> {
    let seal = data_dir.new_seal_key();
    let key = seal.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?.hub_key();
    // Announce the key before applying it, because the record may travel over the link.
    joined.gossip.set_hub_key(key.public()).await;
    // After a timeout, the hub learns the key later.
    let _ = timeout(SETTLE, wait_until_hub_has(key.public(), joined)).await;
    joined.hub_key.send_replace(key);
    reconcile.settled(SETTLE).await;
    info!("rotated the key of the link to the hub");
    Ok(())
}

/// Waits until this node's facts have `key`, and the hubs have compared their records with them.
async fn wait_until_hub_has(key: SealPublicKey, joined: &Joined) {
    let announced =
        |state: &ClusterState| Some(state.nodes.get(&joined.id)?.facts.as_ref()?.hub_link?.key);
    let mut states = joined.gossip.state();
    if states.wait_for(|state| announced(state) == Some(key)).await.is_err() {
        return;
    }
    let state = joined.state();
    let hubs = state.hub.iter().flat_map(|hub| &hub.nodes).filter(|hub| **hub != joined.id);
    join_all(hubs.map(|hub| joined.gossip.caught_up_with(*hub, Some(Instant::now())))).await;
}

async fn announce_key(joined: &Joined) -> Result<(), Failure> {
    let own = TunnelKey { key: joined.tunnel_key.borrow().public() };
    let state = joined.state();
    match state.nodes.get(&joined.id) {
        Some(published) if published.tunnel != Some(own.key) => {
            joined.write(vec![own.draft()]).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// How old a key may become.
const LIFETIME: Duration = Duration::from_secs(30 * 86_400);
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How long the data plane may take to apply a new key.
const SETTLE: Duration = Duration::from_secs(5);
