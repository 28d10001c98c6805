//! Sends the content of the discovery sockets to the keeper. This task is separate from the
//! reconciler, so that a large list of containers does not slow its passes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::discovery::SnapshotCache;
use gossip::OwnLog;
use keeper::client::KeeperIntent;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::joined::Joined;
use crate::dataplane::reconcile::Handle;

/// Runs for the life of a membership. `trusts_disk` says whether the stored records were complete
/// when the previous agent stopped.
pub(crate) async fn run(
    joined: Arc<Joined>,
    reconcile: Handle,
    keeper: watch::Sender<Option<Arc<KeeperIntent>>>,
    trusts_disk: bool,
) -> anyhow::Result<()> {
    // A partial list would delete routes. The keeper serves its last snapshot during this wait.
    if !trusts_disk {
        joined.gossip.own_log().wait_for(|own_log| *own_log != OwnLog::Asking).await?;
    }
    let _ = timeout(if trusts_disk { CATCH_UP } else { FULL_SYNC }, joined.synced()).await;
    // After this pass, the target has the fetched records and the keeper's intent exists.
    reconcile.settled(Duration::MAX).await;
    let mut targets = reconcile.targets();
    let mut passes = reconcile.statuses();
    let mut cache = SnapshotCache::default();
    let mut sent = None;
    loop {
        let described = targets.wait_for(|latest| {
            latest.as_ref().is_none_or(|target| !cache.awaits_details(&target.inputs))
        });
        let _ = timeout(DETAILS, described).await;
        let target = targets.borrow_and_update().clone();
        let pass = reconcile.status().begun;
        let begun = Instant::now();
        let snapshot = target.map(|target| cache.compute(&target.inputs));
        let pause = (begun.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
        if snapshot.is_some() && snapshot != sent {
            // A proxy must not dial a container before this host can forward frames to it.
            let _ = timeout(PASS, passes.wait_for(|status| status.ended >= pass)).await;
            keeper.send_modify(|intent| {
                if let Some(intent) = intent {
                    Arc::make_mut(intent).discovery.clone_from(&snapshot);
                }
            });
            sent = snapshot;
        }
        sleep(pause).await;
        targets.changed().await?;
    }
}

/// How long a restarted agent waits for the records that it missed.
const CATCH_UP: Duration = Duration::from_secs(2);
/// How long a new or restored member waits until its records equal those of a peer. Under constant
/// writes they may never be equal.
const FULL_SYNC: Duration = Duration::from_secs(30);
/// How long a new socket waits for hosts to describe their containers. Changes to the other sockets
/// wait too, so this is short.
const DETAILS: Duration = Duration::from_millis(1500);
/// How long a slow reconcile pass may delay a snapshot.
const PASS: Duration = Duration::from_secs(1);
/// The pause after a computation, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 5;
const MAX_PAUSE: Duration = Duration::from_millis(250);
