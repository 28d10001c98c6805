//! Measures the path MTU to every member, and passes it to the reconciler and to the kernel's path
//! MTU cache.
//!
//! Members that share no network with this host are measured too, so that the first packet of a new
//! endpoint already fits. A peer that does not reply keeps its last result. `docs/concepts/mtu.md`
//! describes the effects.

mod flush;
mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io, mem};

use desired::local::{PathMtu, PathMtus};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use gossip::{MemberState, Members, NodeId};
use imbl::ordset::DiffItem;
use overlay::kernel::PathMtuCache;
use reachability::{MtuSchedule, ProbeReport, Tunnel};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use tokio::time::sleep_until;
use tracing::{debug, info};
use types::Diff;

use super::reconcile;
use crate::cluster::joined::{Joined, Underlay};
use crate::storage::data_dir::write_whole;
use flush::CacheFlusher;
use search::Search;

/// Loads the results of the previous agent. Otherwise a restart would lift the limits until each
/// peer has replied again.
pub(crate) fn recall(run_dir: &Path) -> PathMtus {
    let saved = fs::read(run_dir.join(FILE)).unwrap_or_default();
    let peers: Vec<(NodeId, PathMtu)> = serde_json::from_slice(&saved).unwrap_or_default();
    let small_ipv6_routes =
        has_small_ipv6_routes(&rustix::system::uname().release().to_string_lossy());
    PathMtus { peers: peers.into_iter().collect(), small_ipv6_routes }
}

/// Whether a kernel release sends UDP on an IPv6 route with an MTU below 1,280. Older ones fail
/// with `EINVAL`.
fn has_small_ipv6_routes(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse::<u32>().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|version| version >= (5, 18))
}

/// Runs for the life of a membership.
pub(crate) async fn run(
    joined: Arc<Joined>,
    reconcile: reconcile::Handle,
    run_dir: PathBuf,
) -> anyhow::Result<()> {
    let mut members = joined.gossip.members();
    let mut probes = joined.probes.subscribe();
    let mut all = Arc::<Members>::default();
    let mut report = Arc::<ProbeReport>::default();
    // What the probes last found. The published MTU is lower if the host's own route has a lower
    // one.
    let mut probed: BTreeMap<NodeId, u32> =
        joined.path_mtus.borrow().peers.iter().map(|(peer, path)| (*peer, path.mtu)).collect();
    let mut schedule = MtuSchedule::default();
    let flusher = CacheFlusher::default();
    let mut running = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut measured = None;
    loop {
        joined.gossip.reply_to_path_probes(joined.underlay.for_tunnels(&joined.state()).mtu);
        let now = Instant::now();
        let last_all = mem::replace(&mut all, members.borrow_and_update().clone());
        let last_report = mem::replace(&mut report, probes.borrow_and_update().clone());
        let tunnels = last_report.active.diff(&report.active);
        let changed = tunnels.map(|(DiffItem::Add(tunnel) | DiffItem::Remove(tunnel))| tunnel.peer);
        let changed = changed.chain(last_all.0.changed(&all.0).map(|(peer, _)| *peer));
        for peer in changed.chain(measured.take()) {
            match all.0.get(&peer).map(|member| member.state) {
                None => {
                    schedule.remove(peer);
                    probed.remove(&peer);
                }
                Some(MemberState::Down) => schedule.remove(peer),
                Some(_) => {
                    let is_active =
                        Tunnel::all_to(peer).iter().any(|tunnel| report.active.contains(tunnel));
                    // A path with a reduced MTU must be measured again before its entry in the
                    // kernel's cache expires.
                    let is_narrow = joined.path_mtus.borrow().peers.contains_key(&peer);
                    schedule.set(now, peer, is_active || is_narrow);
                }
            }
        }
        while busy.len() < MAX_RUNNING
            && let Some(peer) = schedule.start(now)
        {
            // A peer that was down for a moment may still have its earlier measurement running.
            if busy.insert(peer) {
                let measurement = measure(&joined, &flusher, peer, probed.get(&peer).copied());
                running.push(async move { (peer, measurement.await) });
            }
        }
        let next = schedule.next_due().filter(|_| busy.len() < MAX_RUNNING);
        let (peer, found) = tokio::select! {
            // cancel-safe: watches
            changed = members.changed() => { changed?; continue }
            changed = probes.changed() => { changed?; continue }
            // cancel-safe: a timer
            () = sleep_until(next.unwrap_or(now).into()), if next.is_some() => continue,
            // cancel-safe: the measurements stay in the set
            Some(finished) = running.next() => finished,
        };
        busy.remove(&peer);
        schedule.finished(Instant::now(), peer, found.is_some(), rand::random());
        measured = Some(peer);
        let Some(found) = found else { continue };
        if found.flushed_cache {
            joined.path_mtus.borrow().peers.keys().for_each(|peer| schedule.advance(*peer, now));
        }
        probed.insert(peer, found.probed);
        if publish(&joined, &run_dir, peer, found.narrow) {
            reconcile.change();
        }
    }
}

/// The result of measuring one path.
struct Measurement {
    /// The largest probe that passed.
    probed: u32,
    /// `None` for an ordinary path.
    narrow: Option<PathMtu>,
    /// Whether other peers may have lost their entries in the kernel's cache.
    flushed_cache: bool,
}

async fn measure(
    joined: &Joined,
    flusher: &CacheFlusher,
    peer: NodeId,
    previous: Option<u32>,
) -> Option<Measurement> {
    let probe = joined.gossip.probe_path(peer, rand::random())?;
    let to = probe.peer();
    let mut search = Search::new(probe);
    let underlay = joined.underlay.for_tunnels(&joined.state());
    let probed = search.path_mtu(underlay.mtu, previous.map(|mtu| mtu.min(underlay.mtu))).await?;
    let log = |error: &io::Error| debug!(%to, %error, "cannot use the kernel's path MTU cache");
    let socket = connect(underlay, to).inspect_err(log).ok()?;
    let cache = PathMtuCache(&socket);
    let flush = || cache.forget().inspect_err(log).is_ok() && to.is_ipv4();
    let flushed_cache = flusher.flush_if_stale(to, probed, || cache.get().ok(), flush);
    let mtu = cache.get().map_or(probed, |cached| cached.min(probed));
    if probed < underlay.mtu {
        // Send a packet first, so that conntrack knows the flow. It classifies an ICMP error for an
        // unknown flow as invalid, and many firewalls drop invalid packets.
        let _ = socket.send(&[0]);
        let _ = cache.lower(probed).inspect_err(log);
    }
    // Check whether the path drops fragments. These probes come from another port, so they do not
    // reach a peer behind NAT. Such a peer checks the path from its own side.
    let drops_fragments = mtu < LONGEST_FRAGMENTED
        && search.transport.send_from(socket).is_ok()
        && search.is_dropped(LONGEST_FRAGMENTED).await;
    let is_narrow = mtu < underlay.mtu || drops_fragments;
    let narrow = is_narrow.then_some(PathMtu { mtu, drops_fragments });
    Some(Measurement { probed, narrow, flushed_cache })
}

/// A socket that is routed like the tunnels, and fragments like them.
fn connect(underlay: Underlay, to: SocketAddr) -> io::Result<UdpSocket> {
    let source: IpAddr = match to {
        _ if !underlay.by_route && underlay.address.is_ipv4() == to.is_ipv4() => underlay.address,
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(source, 0))?;
    if to.is_ipv4() {
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
    }
    socket.connect(to)?;
    Ok(socket)
}

/// Publishes and saves a result, and returns whether anything changed. An ordinary path has no
/// entry.
fn publish(joined: &Joined, run_dir: &Path, peer: NodeId, entry: Option<PathMtu>) -> bool {
    let (state, before) = (joined.state(), joined.path_mtus.borrow().clone());
    if before.peers.get(&peer) == entry.as_ref() {
        return false;
    }
    let mtu = joined.underlay.for_tunnels(&state).mtu;
    let path = entry.unwrap_or(PathMtu { mtu, drops_fragments: false });
    info!(peer = %state.node_name(peer), mtu = path.mtu, path.drops_fragments, "path MTU changed");
    let mut current = PathMtus::clone(&before);
    current.peers.retain(|other, _| *other != peer && state.nodes.contains_key(other));
    current.peers.extend(entry.map(|path| (peer, path)));
    let saved =
        serde_json::to_vec(&Vec::from_iter(&current.peers)).expect("a list of plain values");
    if let Err(error) = write_whole(&run_dir.join(FILE), &saved) {
        debug!(%error, "cannot save the path MTUs");
    }
    joined.path_mtus.send_replace(Arc::new(current));
    true
}

/// The file in the run directory that passes the results to the next agent.
const FILE: &str = "path-mtus";
const MAX_RUNNING: usize = 16;
/// The longest outer packet that is ever fragmented on purpose: 1,280 bytes, encrypted, on an IPv6
/// underlay.
const LONGEST_FRAGMENTED: u32 = 1280 + 150;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_kernels_get_small_ipv6_routes() {
        let releases = ["6.1.0-18-amd64", "5.18-rc1", "5.14.0-427.el9", "4.19.0", "6", ""];
        assert_eq!(releases.map(has_small_ipv6_routes), [true, true, false, false, false, false]);
    }
}
