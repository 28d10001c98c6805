//! Forwards queries for external names. All sandboxes of a host share the upstream servers and
//! their caches.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{
    ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts,
};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::system_conf::parse_resolv_conf;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::SharedZones;
use super::health::{self, UpstreamFailure};
use super::upstream::{Upstream, ask};
use crate::packet::Outcome;
use crate::zone::Upstreams;

/// Forwards questions to the configured upstreams, or to those of the host.
#[derive(Debug)]
pub struct Forwarder {
    resolv_conf: PathBuf,
    room: Arc<Semaphore>,
    /// One entry per upstream configuration, most recently used last.
    current: Mutex<Vec<UpstreamSet>>,
}

/// The servers in use for one upstream configuration.
struct UpstreamSet {
    upstreams: Upstreams,
    stamp: Option<Stamp>,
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
        Self::with_resolv_conf("/etc/resolv.conf".into())
    }

    /// Creates a forwarder that uses another `resolv.conf`.
    pub fn with_resolv_conf(resolv_conf: PathBuf) -> Self {
        Self { resolv_conf, room: Arc::new(Semaphore::new(FORWARDS)), current: Mutex::default() }
    }

    /// Whether a sandbox with `own` queries in flight may send another. Its quota shrinks as the
    /// shared capacity fills.
    pub(super) fn has_room_beside(&self, own: usize) -> bool {
        own <= self.room.available_permits() / LEFT_TO_OTHERS
    }

    /// Resolves a question upstream. Any failure gives SERVFAIL within 4.5 s, before a stub
    /// resolver times out.
    pub async fn ask(&self, question: &Query, upstreams: &Upstreams) -> Outcome {
        let Ok(permit) = self.room.clone().try_acquire_owned() else {
            return Outcome::code(ResponseCode::ServFail);
        };
        let servers = self.servers(upstreams, Instant::now());
        timeout(DEADLINE, ask(&servers, question, permit)).await.unwrap_or_else(|_| {
            debug!(name = %question.name(), "upstream DNS query timed out");
            Outcome::code(ResponseCode::ServFail)
        })
    }

    /// Resolves the IPv4 and IPv6 addresses of an external name, as a sandbox would. `None` for a
    /// family whose lookup fails.
    pub async fn addresses(&self, name: &str, upstreams: &Upstreams) -> [Option<Vec<IpAddr>>; 2] {
        let Ok(mut name) = Name::from_ascii(name) else { return [None, None] };
        name.set_fqdn(true);
        let of = async |kind| {
            let answer = self.ask(&Query::query(name.clone(), kind), upstreams).await;
            let found = answer.answers.iter().filter_map(|record| record.data.ip_addr()).collect();
            (answer.code == ResponseCode::NoError).then_some(found)
        };
        tokio::join!(of(RecordType::A), of(RecordType::AAAA)).into()
    }

    /// Checks each list of upstream servers in `zones`, and returns the failures. A list that no
    /// query has used yet is not checked.
    pub async fn failures(&self, zones: &SharedZones) -> Vec<UpstreamFailure> {
        let used: Vec<_> = {
            let known = self.current.lock().unwrap_or_else(PoisonError::into_inner);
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
            let failure = health::check(&self.servers(upstreams, Instant::now())).await?;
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
        let mut known = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let at = known.iter().position(|held| held.upstreams == *upstreams);
        let held = at.map(|at| known.remove(at)).and_then(|held| self.revalidate(held, now));
        let held = held.unwrap_or_else(|| {
            // Take the stamp before reading the file, so that a change in between causes another
            // read.
            let stamp = self.stamp();
            let servers = self.build(upstreams).unwrap_or_default().into();
            UpstreamSet { upstreams: upstreams.clone(), stamp, checked: now, servers }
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
        (held.stamp == self.stamp()).then_some(UpstreamSet { checked: now, ..held })
    }

    fn stamp(&self) -> Option<Stamp> {
        let meta = fs::metadata(&self.resolv_conf).ok()?;
        Some((meta.dev(), meta.ino(), meta.size(), meta.ctime(), meta.ctime_nsec()))
    }

    fn build(&self, upstreams: &Upstreams) -> Option<Vec<Arc<Upstream>>> {
        let mut options = ResolverOpts::default();
        let servers = if upstreams.servers.is_empty() {
            let text = fs::read(&self.resolv_conf)
                .inspect_err(|error| warn!(file = %self.resolv_conf.display(), %error, "cannot read the list of upstream DNS servers"))
                .ok()?;
            let (config, host) = parse_resolv_conf(text)
                .inspect_err(
                    |error| warn!(file = %self.resolv_conf.display(), %error, "cannot parse the list of upstream DNS servers"),
                )
                .ok()?;
            options.edns0 = host.edns0;
            config.name_servers().iter().filter(|s| s.ip != OURSELVES).cloned().collect()
        } else {
            let server = |server: &std::net::SocketAddr| {
                let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
                connections.iter_mut().for_each(|connection| connection.port = server.port());
                NameServerConfig::new(server.ip(), true, connections)
            };
            upstreams.servers.iter().filter(|s| s.ip() != OURSELVES).map(server).collect::<Vec<_>>()
        };
        if servers.is_empty() {
            warn!(
                "no usable upstream DNS server, so external names will not resolve; set dns.upstreams"
            );
            return None;
        }
        info!(upstreams = ?servers.iter().map(|s| s.ip).collect::<Vec<_>>(), "forwarding external DNS queries");
        options.timeout = DEADLINE;
        options.attempts = 0; // lost queries are still retransmitted
        options.cache_size = CACHE;
        options.use_hosts_file = ResolveHosts::Never;
        // One resolver per server: a shared one would query several at once, and accept REFUSED as
        // the answer.
        let upstream = |server: NameServerConfig| {
            let address = server.ip;
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
                .with_options(options.clone())
                .build()
                .inspect_err(
                    |error| warn!(%error, "cannot create a resolver for an upstream DNS server"),
                )
                .ok()
                .map(|resolver| Arc::new(Upstream::new(address, resolver)))
        };
        Some(servers.into_iter().filter_map(upstream).collect())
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

/// The DNS server address in every sandbox. It is ignored in `resolv.conf`, because forwarding to
/// it would loop.
const OURSELVES: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
/// The limit on forwarded queries in flight across all sandboxes. Each uses a descriptor.
const FORWARDS: usize = 1024;
/// For each query that a sandbox has in flight, this many permits must remain for other sandboxes.
const LEFT_TO_OTHERS: usize = 4;
/// The number of cached replies per server.
const CACHE: u64 = 4096;
/// The most server sets that are kept, with their caches. Each sandbox may have its own upstreams.
const SETS: usize = 32;
/// How often `resolv.conf` is checked for changes.
const RECHECK: Duration = Duration::from_secs(1);
/// The timeout of a query. glibc gives up on a server after 5 s.
pub(super) const DEADLINE: Duration = Duration::from_millis(4500);

#[cfg(test)]
mod tests {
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
        assert!(servers(&forwarder, start).is_empty(), "there is no file");

        fs::write(&file, "nameserver 127.0.0.11\n").unwrap();
        assert!(servers(&forwarder, start + RECHECK).is_empty(), "127.0.0.11 is ourselves");

        fs::write(&file, "search lab\nnameserver 127.0.0.11\nnameserver 192.0.2.1\n").unwrap();
        let found = servers(&forwarder, start + 2 * RECHECK);
        assert_eq!(found.len(), 1);
        let again = servers(&forwarder, start + 3 * RECHECK);
        assert!(Arc::ptr_eq(&found, &again), "and so the cache is kept");
    }

    #[tokio::test]
    async fn configured_upstreams_come_instead_of_the_hosts() {
        let forwarder = Forwarder::with_resolv_conf("/nonexistent/resolv.conf".into());
        let fixed = Upstreams { servers: vec![([192, 0, 2, 1], 5300).into()] };
        assert_eq!(forwarder.servers(&fixed, Instant::now()).len(), 1);
        let ourselves = Upstreams { servers: vec![(OURSELVES, 53).into()] };
        assert!(forwarder.servers(&ourselves, Instant::now()).is_empty());
    }
}
