//! Forwards queries for external names. All sandboxes of a host share the upstream servers and
//! their caches.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hickory_proto::op::{Query, ResponseCode};
use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::health::UpstreamFailure;
use super::quota::{Pool, Slot};
use super::resolv_conf::ResolvConf;
use super::upstream::{Timers, Upstream, ask};
use super::{SharedZones, health_check, special};
use crate::packet::{Outcome, UpstreamQuery};
use crate::zone::Upstreams;

/// Forwards questions to the configured upstreams, or to those of the host.
#[derive(Debug)]
pub struct Forwarder {
    resolv_conf: PathBuf,
    pub(super) timers: Timers,
    /// The slots for unanswered queries, whether queued or in flight.
    pub(super) pending: Pool,
    /// The slots for queries in flight, which use sockets.
    pub(super) in_flight: Pool,
    /// The slots for the sandboxes' TCP connections.
    pub(super) connections: Pool,
    /// One entry per upstream configuration, most recently used last.
    current: Mutex<Vec<UpstreamSet>>,
}

/// The servers in use for one upstream configuration.
struct UpstreamSet {
    upstreams: Upstreams,
    stamp: Option<Stamp>,
    conf: ResolvConf,
    checked: Instant,
    servers: Servers,
}

/// Upstream servers, in query order.
type Servers = Arc<[Arc<Upstream>]>;

/// Identifies a version of `resolv.conf`: device, inode, size and change time.
type Stamp = (u64, u64, u64, i64, i64);

impl Forwarder {
    /// Creates a forwarder that uses `/etc/resolv.conf` if no upstreams are configured.
    pub fn new() -> Self {
        Self::with_resolv_conf(ResolvConf::PATH.into())
    }

    /// Creates a forwarder that uses another `resolv.conf`.
    pub fn with_resolv_conf(resolv_conf: PathBuf) -> Self {
        Self {
            resolv_conf,
            timers: Timers::default(),
            pending: Pool::new(PENDING_PER_SANDBOX),
            in_flight: Pool::new(IN_FLIGHT_PER_SANDBOX),
            connections: Pool::new(CONNECTIONS_PER_SANDBOX),
            current: Mutex::default(),
        }
    }

    /// Creates a forwarder with other timers.
    pub fn with_timers(timers: Timers) -> Self {
        Self { timers, ..Self::new() }
    }

    /// Resolves a query upstream. The result is SERVFAIL if no answer arrives within `time_left`.
    pub(super) async fn ask(
        &self,
        query: &UpstreamQuery,
        upstreams: &Upstreams,
        slot: Option<Slot>,
        time_left: Duration,
    ) -> Outcome {
        if let Some(outcome) = special::answer(&query.question) {
            return outcome;
        }
        let servers = self.servers(upstreams, Instant::now());
        timeout(time_left, ask(&servers, query, slot)).await.unwrap_or_else(|_| {
            debug!(name = %query.question.name(), "upstream DNS query timed out");
            Outcome::code(ResponseCode::ServFail)
        })
    }

    /// Checks each list of upstream servers in `zones`, and returns the failures. A list that no
    /// query has used yet is not checked.
    pub async fn failures(&self, zones: &SharedZones) -> Vec<UpstreamFailure> {
        let used: Vec<_> = {
            let known = self.current.lock();
            known.iter().map(|set| set.upstreams.clone()).collect()
        };
        let checks = used.iter().map(|upstreams| async move {
            let sandbox = match &*zones.read() {
                zones if zones.upstreams == *upstreams => None,
                _ if upstreams.servers.is_empty() => return None,
                zones => {
                    let mut views = zones.sandboxes.iter();
                    Some(views.find(|(_, view)| view.upstreams == *upstreams)?.0.clone())
                }
            };
            let failure = health_check::check(&self.servers(upstreams, Instant::now())).await?;
            Some(UpstreamFailure { sandbox, ..failure })
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Makes [`Self::failures`] probe these servers, after a query that went to them through
    /// another forwarder failed.
    pub(super) fn suspect(&self, question: &Query, upstreams: &Upstreams) {
        self.servers(upstreams, Instant::now())
            .iter()
            .for_each(|server| server.health.suspect(question));
    }

    /// The servers for these upstreams. They are rebuilt, with empty caches, when the configuration
    /// or `resolv.conf` changes.
    fn servers(&self, upstreams: &Upstreams, now: Instant) -> Servers {
        let mut known = self.current.lock();
        let at = known.iter().position(|held| held.upstreams == *upstreams);
        let held = at.map(|at| known.remove(at)).and_then(|held| self.revalidate(held, now));
        let held = held.unwrap_or_else(|| {
            // Take the stamp before reading the file, so that a change in between causes another
            // read.
            let stamp = self.stamp();
            let conf = self.conf(upstreams);
            let servers = self.build(&conf);
            UpstreamSet { upstreams: upstreams.clone(), stamp, conf, checked: now, servers }
        });
        let servers = held.servers.clone();
        known.push(held);
        if known.len() > SETS {
            known.remove(0);
        }
        servers
    }

    /// Returns `held`, unless it came from a `resolv.conf` that has since changed.
    fn revalidate(&self, held: UpstreamSet, now: Instant) -> Option<UpstreamSet> {
        let is_fixed = !held.upstreams.servers.is_empty();
        if is_fixed || now.duration_since(held.checked) < RECHECK {
            return Some(held);
        }
        // The file is read again, because an interface that it names may have a new index.
        let is_current = held.stamp == self.stamp() && held.conf == self.conf(&held.upstreams);
        is_current.then_some(UpstreamSet { checked: now, ..held })
    }

    fn stamp(&self) -> Option<Stamp> {
        let meta = fs::metadata(&self.resolv_conf).ok()?;
        Some((meta.dev(), meta.ino(), meta.size(), meta.ctime(), meta.ctime_nsec()))
    }

    fn conf(&self, upstreams: &Upstreams) -> ResolvConf {
        ResolvConf::for_upstreams(upstreams, &self.resolv_conf)
    }

    fn build(&self, conf: &ResolvConf) -> Servers {
        let servers: Vec<_> = conf.usable_servers().collect();
        if servers.is_empty() {
            warn!(
                "no usable upstream DNS server, so external names will not resolve; set dns.upstreams"
            );
        } else {
            info!(upstreams = ?servers, "forwarding external DNS queries");
        }
        servers
            .into_iter()
            .map(|at| Arc::new(Upstream::new(at, conf.options, self.timers)))
            .collect()
    }
}

impl Default for Forwarder {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for UpstreamSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { upstreams, stamp, .. } = self;
        f.debug_struct("Current").field("upstreams", upstreams).field("stamp", stamp).finish()
    }
}

/// The limit on a sandbox's queries in flight, which equals Docker's. Further queries wait.
const IN_FLIGHT_PER_SANDBOX: usize = 1024;
/// The limit on a sandbox's unanswered queries. Further queries get SERVFAIL.
const PENDING_PER_SANDBOX: usize = 4096;
/// The limit on a sandbox's TCP connections. Further connections wait.
const CONNECTIONS_PER_SANDBOX: usize = 1024;
/// The most server sets that are kept, with their caches. Each sandbox may have its own upstreams.
const SETS: usize = 32;
/// How often `resolv.conf` is checked for changes.
const RECHECK: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    fn servers(forwarder: &Forwarder, now: Instant) -> Servers {
        forwarder.servers(&Upstreams::default(), now)
    }

    #[tokio::test]
    async fn resolv_conf_is_reloaded_and_our_own_address_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("resolv.conf");
        let forwarder = Forwarder::with_resolv_conf(file.clone());
        let start = Instant::now();
        assert!(servers(&forwarder, start)[0].address.is_loopback(), "there is no file");

        fs::write(&file, "nameserver 127.0.0.11\n").unwrap();
        assert!(servers(&forwarder, start + RECHECK).is_empty(), "127.0.0.11 is ourselves");

        fs::write(&file, "search ~.\nnameserver 127.0.0.11\nnameserver 192.0.2.1\n").unwrap();
        let found = servers(&forwarder, start + 2 * RECHECK);
        assert_eq!(found.len(), 1);
        let again = servers(&forwarder, start + 3 * RECHECK);
        assert!(Arc::ptr_eq(&found, &again), "and so the cache is kept");
    }

    #[test]
    fn queries_in_flight_and_connections_are_limited_per_sandbox_and_per_host() {
        let forwarder = Forwarder::with_resolv_conf("/nonexistent/resolv.conf".into());
        for pool in [&forwarder.in_flight, &forwarder.connections] {
            let mut held = Vec::new();
            // The first four use their 16 reserved slots, and so leave 64 of the host's to the fifth.
            for limit in [1024, 1024, 1024, 1024, 64 + 16, 16] {
                let quota = pool.quota();
                let before = held.len();
                held.extend(from_fn(|| quota.try_acquire()));
                assert_eq!(held.len() - before, limit);
            }
        }
    }

    #[tokio::test]
    async fn configured_upstreams_come_instead_of_the_hosts() {
        let forwarder = Forwarder::with_resolv_conf("/nonexistent/resolv.conf".into());
        let fixed = Upstreams { servers: vec![([192, 0, 2, 1], 5300).into()] };
        assert_eq!(forwarder.servers(&fixed, Instant::now()).len(), 1);
        let ourselves = Upstreams { servers: vec![([127, 0, 0, 11], 53).into()] };
        assert!(forwarder.servers(&ourselves, Instant::now()).is_empty());
    }
}
