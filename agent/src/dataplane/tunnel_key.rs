//! The key of this node's tunnels: known to all, and replaced by a new one every month, or when somebody asks.
//!
//! ```text
//!   disk --> keeper: begins tunnels by the new key, and goes on by the old ones --> record --> others do the same
//! ```
//! Frames are sealed by keys that each handshake makes anew, every two minutes; this one says only who takes part in a handshake.

use std::sync::Arc;
use std::time::Duration;

use api::error::{Chain, Failure};
use gossip::{Body as _, TunnelKey};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::cluster::joined::Joined;
use crate::dataplane::reconcile::Handle;
use crate::storage::data_dir::DataDir;

/// Tells the others, and changes the key when it is old, for the life of a membership.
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
        if let Err(error) = tell(&joined).await {
            debug!(error = %Chain(&error), "cannot announce the WireGuard key yet");
        }
        tokio::select! {
            // cancel-safe: a watch
            changed = states.changed() => changed?,
            // cancel-safe: a point in time
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Gives this node's tunnels a new key. What is under way arrives.
///
/// # Errors
/// The disk refuses. If that was the record's, the others hear of the key later.
pub(crate) async fn rotate(
    data_dir: &DataDir,
    reconcile: &Handle,
    joined: &Joined,
) -> Result<(), Failure> {
    let mut written = Ok(());
    // one at a time: what is in use is what the disk has
    joined.tunnel_key.send_if_modified(|key| {
        written = data_dir.new_tunnel_key().map(|new| *key = new);
        written.is_ok()
    });
    written.map_err(|error| Failure::internal("disk", &error))?;
    // who hears of it begins at once
    reconcile.settled(SETTLE).await;
    tell(joined).await?;
    info!("rotated the WireGuard key");
    Ok(())
}

async fn tell(joined: &Joined) -> Result<(), Failure> {
    let own = TunnelKey { key: joined.tunnel_key.borrow().public() };
    let state = joined.state();
    match state.nodes.get(&joined.id) {
        Some(said) if said.tunnel != Some(own.key) => {
            joined.write(vec![own.draft()]).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// How old a key may become.
const LIFETIME: Duration = Duration::from_secs(30 * 86_400);
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How long the data plane may take to hear of a new one.
const SETTLE: Duration = Duration::from_secs(5);
