//! Resolves and probes the external backends of services, from this host.
//!
//! A backend that a network reaches through an egress host or a routed endpoint is only resolved
//! here. The node that forwards its traffic probes it ([`forwarded`]).
//!
//! The last results are stored in `<run-dir>/outside`, so that a restarted agent has them even if
//! DNS is unavailable.

mod forwarded;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use desired::Unreachable;
use dns::Upstreams;
use dns::server::{StubResolver, Timers};
use futures_util::StreamExt as _;
use futures_util::stream;
use gossip::service::{External, Service};
use gossip::{ClusterState, NodeId, wire};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::storage::data_dir::write_whole;

/// For each address, the number of consecutive failed probes and the last error.
type AddressHealth = BTreeMap<IpAddr, (u32, String)>;

/// Resolves and probes external backends, and publishes the results.
#[derive(Debug)]
pub(crate) struct ExternalProber {
    known: BTreeMap<External, AddressHealth>,
    unreachable: watch::Sender<Arc<Unreachable>>,
    /// The file that passes the results on to the next agent.
    file: PathBuf,
}

impl ExternalProber {
    /// Loads the results of the previous agent.
    pub(crate) fn recall(run_dir: &Path, unreachable: watch::Sender<Arc<Unreachable>>) -> Self {
        let file = run_dir.join(FILE);
        let bytes = fs::read(&file).unwrap_or_default();
        let known = wire::decode::<_, MOST>(&bytes).unwrap_or_default();
        let recalled = Self { known, unreachable, file };
        recalled.publish();
        recalled
    }

    /// Runs for the life of a membership.
    pub(crate) async fn run(self, joined: Arc<Joined>) -> anyhow::Result<()> {
        let forwarded = forwarded::run(joined.clone(), self.unreachable.subscribe());
        tokio::try_join!(self.resolve_and_probe(joined), forwarded).map(drop)
    }

    async fn resolve_and_probe(mut self, joined: Arc<Joined>) -> anyhow::Result<()> {
        let mut states = joined.gossip.state();
        let upstreams = Upstreams { servers: joined.host.dns_upstreams.clone() };
        let resolver = StubResolver::new(upstreams, Timers::default());
        loop {
            let wanted = backends_to_probe(&states.borrow_and_update(), joined.id);
            self.round(&joined.state(), &wanted, &resolver).await;
            let others_wanted =
                states.wait_for(|state| backends_to_probe(state, joined.id) != wanted);
            tokio::select! {
                // cancel-safe: the next round reads the current state
                others = others_wanted => drop(others?),
                () = sleep(RETRY_DELAY), if !wanted.is_empty() => {}
            }
        }
    }

    /// Resolves and probes each wanted backend once, and forgets the others.
    async fn round(
        &mut self,
        state: &ClusterState,
        wanted: &BTreeSet<External>,
        resolver: &StubResolver,
    ) {
        let unreachable = self.unreachable.borrow().clone();
        let unreachable = &*unreachable;
        let before =
            wanted.iter().map(|e| (e.clone(), self.known.get(e).cloned().unwrap_or_default()));
        let lookups = before.collect::<Vec<_>>().into_iter().map(|(external, before)| async move {
            let is_direct = |address| is_direct(state, unreachable, &external, address);
            let found = check_backend(&external, before, resolver, &is_direct).await;
            (external, found)
        });
        let before = self.known.clone();
        self.known.retain(|external, _| wanted.contains(external));
        self.publish();
        let mut pending_lookups = pin!(stream::iter(lookups).buffer_unordered(AT_ONCE));
        while let Some((external, found)) = pending_lookups.next().await {
            self.known.insert(external, found);
            // Publish each result at once, so that a slow backend delays no other.
            self.publish();
        }
        if self.known != before
            && let Err(error) = write_whole(&self.file, &wire::encode(&self.known))
        {
            warn!(%error, "cannot save the state of external backends");
        }
    }

    fn publish(&self) {
        let shown = |known: &AddressHealth| {
            let wrong = known.iter().map(|(address, (misses, wrong))| {
                (*address, (*misses >= MISSES).then(|| wrong.clone()))
            });
            wrong.collect()
        };
        let outside =
            self.known.iter().map(|(external, known)| (external.clone(), shown(known))).collect();
        self.unreachable.send_if_modified(|current| {
            let differs = current.outside != outside;
            if differs {
                info!(?outside, "external backends changed");
                Arc::make_mut(current).outside = outside;
            }
            differs
        });
    }
}

/// The external backends of the services on this node's networks. Others are not probed from here.
fn backends_to_probe(state: &ClusterState, own: NodeId) -> BTreeSet<External> {
    let Some(node) = state.nodes.get(&own) else { return BTreeSet::new() };
    let is_here = |s: &&Service| s.body.networks.keys().any(|n| node.participations.contains(n));
    state.services.values().filter(is_here).flat_map(Service::external).cloned().collect()
}

/// Whether this host's own probe of a backend's address decides its health on any network.
fn is_direct(
    state: &ClusterState,
    unreachable: &Unreachable,
    external: &External,
    address: IpAddr,
) -> bool {
    let services = state
        .services
        .values()
        .filter(|service| service.external().any(|listed| listed == external));
    let address = SocketAddr::new(address, external.port);
    let mut networks = services.flat_map(|service| service.body.networks.keys());
    networks.any(|id| desired::external::reported(state, unreachable, *id, address).is_none())
}

/// Resolves one backend, and probes the addresses that `is_direct` accepts. A name that fails to
/// resolve keeps its previous addresses.
async fn check_backend(
    external: &External,
    before: AddressHealth,
    resolver: &StubResolver,
    is_direct: &(dyn Fn(IpAddr) -> bool + Sync),
) -> AddressHealth {
    let addresses = match external.address() {
        Some(address) => vec![address],
        None => {
            let [v4, v6] = resolver.addresses(&external.host).await;
            let known = |v4| before.keys().copied().filter(|a| a.is_ipv4() == v4).collect();
            let found = [v4.unwrap_or_else(|| known(true)), v6.unwrap_or_else(|| known(false))];
            match found.concat() {
                none if none.is_empty() => before.keys().copied().collect(),
                found => found,
            }
        }
    };
    // The zone's owner controls these addresses, so they are untrusted.
    let addresses: BTreeSet<_> =
        addresses.into_iter().filter(|address| External::may_be_at(*address)).collect();
    let port = external.port;
    let before = addresses.into_iter().take(ADDRESSES).map(|at| (at, before.get(&at).map(|b| b.0)));
    let tries = before.collect::<Vec<_>>().into_iter().map(|(address, misses)| async move {
        if !is_direct(address) {
            return (address, (0, String::new()));
        }
        let wrong = match timeout(TIMEOUT, TcpStream::connect((address, port))).await {
            Ok(Ok(_)) => return (address, (0, String::new())),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "connection timed out".to_owned(),
        };
        // A healthy address tolerates one failed probe. A new one is marked down at once.
        (address, (misses.map_or(MISSES, |misses| MISSES.min(misses + 1)), wrong))
    });
    stream::iter(tries).buffer_unordered(ADDRESSES).collect().await
}

const FILE: &str = "outside";
/// The decoding limit for the results file, in bytes.
const MOST: usize = 1 << 20;
/// The connect timeout.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between probes.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Consecutive failures before an address gets no new connections.
const MISSES: u32 = 2;
/// The most addresses used per name.
const ADDRESSES: usize = 16;
/// The most backends probed concurrently.
const AT_ONCE: usize = 32;
