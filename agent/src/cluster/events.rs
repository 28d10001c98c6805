//! This host's events: the live stream and the log behind `overlayd events`.
//!
//! `event_sources` derives events from the cluster state, and `event_history` merges the logs of
//! all hosts.

pub(super) mod changes;
pub(crate) mod entry;
mod log;
pub(super) mod requests;
pub(super) mod retention;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::types::{Event, EventQuery};
use tokio::sync::{Notify, broadcast};
use tracing::warn;

use entry::Entry;
use log::Log;
use requests::Requests;

/// A handle to this host's events. Cheap to clone. Recording and reading events never wait for the
/// disk.
#[derive(Clone, Debug)]
pub(crate) struct Events(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    live: broadcast::Sender<Event>,
    log: Log,
    log_changed: Notify,
    requests: Requests,
}

/// Creates an event log that is kept in memory only.
impl Default for Events {
    fn default() -> Self {
        Self::with(Log::default())
    }
}

impl Events {
    /// Loads what is readable of the log at `path`.
    pub(crate) fn open(path: PathBuf) -> Self {
        Self::with(Log::open(path))
    }

    fn with(log: Log) -> Self {
        let live = broadcast::Sender::new(MAX_LAG);
        Self(Arc::new(Shared {
            live,
            log,
            log_changed: Notify::new(),
            requests: Requests::default(),
        }))
    }

    /// Subscribes to future events.
    pub(crate) fn listen(&self) -> broadcast::Receiver<Event> {
        self.0.live.subscribe()
    }

    /// Logs and streams something that this host observed.
    pub(crate) fn announce(
        &self,
        subject: &str,
        name: impl Into<String>,
        action: &str,
        detail: Option<String>,
    ) {
        self.record(Entry::new(subject, name, action).detail(detail.unwrap_or_default()));
    }

    /// This host's log from `unix_ms` on, oldest first.
    pub(crate) fn since(&self, unix_ms: u64) -> Vec<Event> {
        let query = EventQuery { since_unix_ms: Some(unix_ms), ..EventQuery::default() };
        let mut events: Vec<_> =
            self.select(&query).iter().map(|entry| entry.event.clone()).collect();
        events.sort_by_key(|event| event.at_unix_ms);
        events
    }

    /// Empties the log and deletes its file.
    pub(crate) async fn clear(&self) {
        self.0.log.clear();
        if let Err(error) = self.flush().await {
            warn!(%error, "cannot delete the event log");
        }
    }

    /// Writes new events to the file for as long as the agent runs. While that fails, they stay in
    /// memory.
    pub(crate) async fn persist(self) -> anyhow::Result<()> {
        let mut is_failing = false;
        loop {
            match self.flush().await {
                Ok(()) => {
                    is_failing = false;
                    self.0.log_changed.notified().await;
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        warn!(%error, "cannot write the event log; new events are kept in memory");
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Brings the file up to date.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) async fn flush(&self) -> std::io::Result<()> {
        let shared = self.0.clone();
        tokio::task::spawn_blocking(move || shared.log.flush()).await?
    }

    /// Streams an entry, and logs it unless the log already has that change.
    pub(crate) fn record(&self, entry: Entry) {
        let entry = Arc::new(entry.bounded());
        if self.0.log.push(entry.clone()) {
            self.0.log_changed.notify_one();
        }
        // Stream the event even if the log already has it, because subscribers use the events to
        // track the current state.
        self.stream(entry.event.clone());
    }

    /// Sends an event to the subscribers only.
    pub(super) fn stream(&self, event: Event) {
        // Having no subscribers is not an error.
        let _ = self.0.live.send(event);
    }

    /// The matching entries, in the order in which they were logged.
    pub(super) fn select(&self, query: &EventQuery) -> Vec<Arc<Entry>> {
        let mut entries = self.0.log.entries();
        entries.retain(|entry| query.matches(&entry.event));
        entries
    }

    pub(super) fn requests(&self) -> &Requests {
        &self.0.requests
    }
}

/// How many events a slow subscriber may lag behind.
const MAX_LAG: usize = 256;
const RETRY: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_change_is_streamed_again_but_logged_once() {
        let events = Events::default();
        let live = events.listen();
        for _ in 0..2 {
            events.record(Entry::new("network", "app", "created").unique("id"));
        }
        assert_eq!((live.len(), events.since(0).len()), (2, 1));
    }

    #[test]
    fn since_sorts_by_time_after_the_clock_stepped_back() {
        let events = Events::default();
        for at in [30, 10, 20] {
            let mut entry = Entry::new("port", "80/tcp", "held");
            entry.event.at_unix_ms = at;
            events.record(entry);
        }
        let times: Vec<_> = events.since(20).iter().map(|event| event.at_unix_ms).collect();
        assert_eq!(times, [20, 30]);
    }
}
