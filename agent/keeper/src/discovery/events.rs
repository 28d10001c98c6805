//! The event stream. A subscriber is only a position in the catalog's history, so a slow reader
//! queues nothing. Its stream ends if events expire before it has read them.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use futures_util::stream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::catalog::{Catalog, Event};
use super::documents;
use super::followers::ReadPosition;
use super::peers::Peer;
use super::query::Query;
use super::viewer::Viewer;

/// The state of one response to `GET /events`.
pub(super) struct Subscription {
    pub(super) catalog: watch::Receiver<Arc<Catalog>>,
    pub(super) peer: Peer,
    pub(super) viewer: Viewer,
    pub(super) query: Query,
    /// The number of the next event to consider.
    pub(super) position: usize,
    /// When the next batch may start, if the client gets only one event of each batch. Such a
    /// client reads all containers again after every event.
    pub(super) next_batch: Option<Instant>,
    /// Keeps such a client among the catalog's followers.
    pub(super) _tracked: Option<Arc<ReadPosition>>,
}

impl Subscription {
    pub(super) fn into_body(self) -> Body {
        Body::from_stream(stream::unfold(self, |mut subscription| async move {
            let line = documents::encode(&documents::event(&subscription.next().await?));
            Some((Ok::<_, !>(line), subscription))
        }))
    }

    /// Waits for the next event to send. Returns `None` at the end of the stream.
    async fn next(&mut self) -> Option<Event> {
        if let Some(at) = self.next_batch {
            sleep_until(at).await;
        }
        loop {
            self.peer.turn().await;
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            let (event, end) = {
                let catalog = self.catalog.borrow_and_update();
                (catalog.events_from(self.position)?.first().cloned(), catalog.next_event())
            };
            let Some(event) = event else {
                let left = self.query.until.unwrap_or(Duration::MAX).checked_sub(now)?;
                if let Ok(changed) = timeout(left.min(LONGEST_WAIT), self.catalog.changed()).await {
                    changed.ok()?;
                }
                continue;
            };
            self.position += 1;
            if !self.viewer.gets(&event) || !self.query.matches_event(&event) {
                continue;
            }
            if let Some(at) = &mut self.next_batch {
                // An event that Traefik ignores cannot stand for a batch.
                if !event.reloads_traefik() {
                    continue;
                }
                self.position = end;
                *at = Instant::now() + BATCH_INTERVAL;
            }
            return Some(event);
        }
    }
}

/// The shortest time between two batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// How often `until` is compared with the system clock, which may be set meanwhile.
const LONGEST_WAIT: Duration = Duration::from_secs(60);
