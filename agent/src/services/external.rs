//! What services lead to outside the cluster: its addresses, and whether it accepts connections, as this host finds it.
//!
//! What was found last is kept in `<run-dir>/outside`: an agent that starts goes on from there, whether a name server answers it or not.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use desired::Unreachable;
use dns::Upstreams;
use dns::server::Forwarder;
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

/// By address, how often in a row it did not answer, and why.
type AddressHealth = BTreeMap<IpAddr, (u32, String)>;

/// Looks, and tells what it finds.
#[derive(Debug)]
pub(crate) struct ExternalProber {
    known: BTreeMap<External, AddressHealth>,
    unreachable: watch::Sender<Arc<Unreachable>>,
    /// Where the next agent finds it.
    file: PathBuf,
}

impl ExternalProber {
    /// Takes up what an agent before this one has found.
    pub(crate) fn recall(run_dir: &Path, unreachable: watch::Sender<Arc<Unreachable>>) -> Self {
        let file = run_dir.join(FILE);
        let bytes = fs::read(&file).unwrap_or_default();
        let known = wire::decode::<_, MOST>(&bytes).unwrap_or_default();
        let recalled = Self { known, unreachable, file };
        recalled.publish();
        recalled
    }

    /// Looks for the life of a membership.
    pub(crate) async fn run(mut self, joined: Arc<Joined>) -> anyhow::Result<()> {
        let mut states = joined.gossip.state();
        let names = &Forwarder::new();
        let upstreams = &Upstreams { servers: joined.host.dns_upstreams.clone() };
        loop {
            let wanted = wanted(&states.borrow_and_update(), joined.id);
            let before =
                wanted.iter().map(|e| (e.clone(), self.known.get(e).cloned().unwrap_or_default()));
            let looks =
                before.collect::<Vec<_>>().into_iter().map(|(external, before)| async move {
                    let found = look(&external, before, names, upstreams).await;
                    (external, found)
                });
            let before = self.known.clone();
            self.known.retain(|external, _| wanted.contains(external));
            self.publish();
            let mut looking = pin!(stream::iter(looks).buffer_unordered(AT_ONCE));
            while let Some((external, found)) = looking.next().await {
                self.known.insert(external, found);
                // one that takes its time keeps nobody waiting
                self.publish();
            }
            if self.known != before
                && let Err(error) = write_whole(&self.file, &wire::encode(&self.known))
            {
                warn!(%error, "cannot save the state of external backends");
            }
            let others_wanted = states.wait_for(|state| self::wanted(state, joined.id) != wanted);
            tokio::select! {
                // what changes meanwhile is seen in the next turn
                others = others_wanted => drop(others?),
                () = sleep(RETRY_DELAY), if !wanted.is_empty() => {}
            }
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
        self.unreachable.send_if_modified(|now| {
            let differs = now.outside != outside;
            if differs {
                info!(?outside, "external backends changed");
                Arc::make_mut(now).outside = outside;
            }
            differs
        });
    }
}

/// What this node's endpoints may be led to: others need not ask whoever is there.
fn wanted(state: &ClusterState, own: NodeId) -> BTreeSet<External> {
    let Some(node) = state.nodes.get(&own) else { return BTreeSet::new() };
    let is_here = |s: &&Service| s.body.networks.keys().any(|n| node.participations.contains(n));
    state.services.values().filter(is_here).flat_map(Service::external).cloned().collect()
}

/// Looks once. A name that is not found keeps its addresses.
async fn look(
    external: &External,
    before: AddressHealth,
    names: &Forwarder,
    upstreams: &Upstreams,
) -> AddressHealth {
    let addresses = match external.address() {
        Some(address) => vec![address],
        None => {
            let [v4, v6] = names.addresses(&external.host, upstreams).await;
            let known = |v4| before.keys().copied().filter(|a| a.is_ipv4() == v4).collect();
            let found = [v4.unwrap_or_else(|| known(true)), v6.unwrap_or_else(|| known(false))];
            match found.concat() {
                none if none.is_empty() => before.keys().copied().collect(),
                found => found,
            }
        }
    };
    // What a name leads to is for whoever has its zone to say.
    let addresses: BTreeSet<_> =
        addresses.into_iter().filter(|address| External::may_be_at(*address)).collect();
    let port = external.port;
    let before = addresses.into_iter().take(ADDRESSES).map(|at| (at, before.get(&at).map(|b| b.0)));
    let tries = before.collect::<Vec<_>>().into_iter().map(|(address, misses)| async move {
        let wrong = match timeout(TIMEOUT, TcpStream::connect((address, port))).await {
            Ok(Ok(_)) => return (address, (0, String::new())),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "connection timed out".to_owned(),
        };
        // one that has answered may miss once
        (address, (misses.map_or(MISSES, |misses| MISSES.min(misses + 1)), wrong))
    });
    stream::iter(tries).buffer_unordered(ADDRESSES).collect().await
}

const FILE: &str = "outside";
/// Bytes of that file that are read.
const MOST: usize = 1 << 20;
/// How long one may take to be found, and to answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How often is looked.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often in a row an address misses before nothing goes there.
const MISSES: u32 = 2;
/// Addresses of one name that count.
const ADDRESSES: usize = 16;
/// So many are looked at together.
const AT_ONCE: usize = 32;
