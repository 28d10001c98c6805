//! Replaces this host's WireGuard keys after its clock was set back.
//!
//! A handshake initiation carries the wall-clock time. To stop replays, a peer rejects one that is
//! not later than the last from the same key (WireGuard's protocol paper, section 5.1). The peer
//! can still initiate, but not to a host whose NAT mapping has changed. Neither the kernel nor
//! boringtun can offset that time. A new key has no history at any peer, and the old key stops
//! being valid, so replays stay impossible.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use api::error::{Chain, Failure};
use gossip::{Member, MemberState, Node};
use keeper::client;
use overlay::PublicKey;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::cluster::joined::Joined;
use crate::dataplane::tunnel_key;
use crate::state::Agent;

/// The user of a WireGuard key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Link {
    /// The tunnels between hosts.
    Tunnels,
    /// The link to the hub.
    Hub,
}

impl Link {
    /// The file in the data directory whose modification time is the key's latest timestamp.
    fn file(self) -> &'static str {
        match self {
            Self::Tunnels => "tunnel.time",
            Self::Hub => "hub.time",
        }
    }

    fn key_of(self, node: &Node) -> Option<PublicKey> {
        match self {
            Self::Tunnels => Some(node.tunnel?.0),
            Self::Hub => Some(node.facts.as_ref()?.hub_link?.key.0),
        }
    }

    /// Whether a member learns a new key promptly, even if the link then stops working.
    fn can_learn_key(self, member: &Member) -> bool {
        let has_other_path = matches!(self, Self::Tunnels) || member.direct.is_some();
        member.state == MemberState::Alive && has_other_path
    }
}

/// Watches the clock for the key of `link`, for the life of a membership.
pub(super) async fn run(agent: Arc<Agent>, joined: Arc<Joined>, link: Link) -> anyhow::Result<()> {
    let mut saved = agent.data_dir.saved_time(link.file());
    let mut latest = LatestTimestamp::new(saved.unwrap_or_else(SystemTime::now), Instant::now());
    let mut has_warned = false;
    loop {
        let is_behind = latest.advance(SystemTime::now(), Instant::now());
        if saved.is_none_or(|saved| latest.time >= saved + SAVE_INTERVAL) {
            match agent.data_dir.save_time(link.file(), latest.time) {
                Ok(()) => saved = Some(latest.time),
                Err(error) => debug!(error = %Chain(&error), "cannot save the time yet"),
            }
        }
        sleep(POLL_INTERVAL).await;
        // Check twice, because a clock that is behind at boot is often corrected within seconds.
        if !is_behind || !latest.advance(SystemTime::now(), Instant::now()) {
            has_warned = false;
            continue;
        }
        let peers = peers(&agent, &joined, link, latest.behind_for()).await;
        if !is_safe_to_rotate(&peers) {
            if !has_warned && !peers.is_empty() {
                warn!(
                    ?link,
                    "the clock was set back, so peers reject handshakes; the key rotation waits until a peer and every host with a working tunnel can learn the new key; check `overlayd node ls`"
                );
                has_warned = true;
            }
            continue;
        }
        info!(?link, "the clock was set back, so peers reject handshakes; rotating the key");
        let for_new_key = LatestTimestamp::new(SystemTime::now(), Instant::now());
        match rotate(&agent, &joined, link).await {
            Ok(()) => {
                latest = for_new_key;
                saved = None;
            }
            Err(error) => {
                warn!(?link, error = %Chain(&error), "cannot rotate the WireGuard key; retrying");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn rotate(agent: &Agent, joined: &Joined, link: Link) -> Result<(), Failure> {
    let reconcile = &agent.dataplane.reconcile;
    match link {
        Link::Tunnels => tunnel_key::rotate(&agent.data_dir, reconcile, joined).await,
        Link::Hub => tunnel_key::rotate_hub_key(&agent.data_dir, reconcile, joined).await,
    }
}

/// The latest time that a handshake with the current key can have carried.
#[derive(Debug)]
struct LatestTimestamp {
    time: SystemTime,
    at: Instant,
    /// The first reading since which the wall clock has been behind.
    behind_since: Option<Instant>,
}

impl LatestTimestamp {
    fn new(time: SystemTime, at: Instant) -> Self {
        Self { time, at, behind_since: None }
    }

    /// Takes a reading of both clocks, and returns whether the wall clock is behind. The time keeps
    /// running after a step, because boringtun reads the wall clock only once for each tunnel.
    fn advance(&mut self, wall: SystemTime, now: Instant) -> bool {
        self.time = wall.max(self.time + now.duration_since(self.at));
        self.at = now;
        let is_behind = wall + TOLERANCE < self.time;
        self.behind_since = if is_behind { self.behind_since.or(Some(now)) } else { None };
        is_behind
    }

    /// How long the wall clock had been behind at the last reading.
    fn behind_for(&self) -> Duration {
        self.behind_since.map_or(Duration::ZERO, |since| self.at.duration_since(since))
    }
}

/// What a rotation would do to the tunnel to one peer.
#[derive(Clone, Copy, Debug)]
struct PeerState {
    has_session: bool,
    can_learn_key: bool,
}

/// Whether a new key reaches some peer, and breaks no working tunnel, such as one to a host whose
/// agent is down.
fn is_safe_to_rotate(peers: &[PeerState]) -> bool {
    peers.iter().any(|peer| peer.can_learn_key)
        && peers.iter().all(|peer| peer.can_learn_key || !peer.has_session)
}

/// The peers that this host must be able to initiate a handshake with.
async fn peers(agent: &Agent, joined: &Joined, link: Link, behind_for: Duration) -> Vec<PeerState> {
    let state = joined.state();
    let is_hub = state.hub.as_ref().is_some_and(|hub| hub.includes(joined.id));
    if matches!(link, Link::Hub) && is_hub {
        return Vec::new();
    }
    let sessions = sessions(agent, link, behind_for).await.unwrap_or_default();
    let members = joined.members();
    let peer = |node: &Node| {
        let has_session = *sessions.get(&link.key_of(node)?)?;
        let can_learn_key = link.can_learn_key(members.0.get(&node.id)?);
        Some(PeerState { has_session, can_learn_key })
    };
    state.nodes.values().filter_map(peer).collect()
}

/// Whether each peer has a session, by its key; `None` if the link is not running.
async fn sessions(
    agent: &Agent,
    link: Link,
    behind_for: Duration,
) -> Option<BTreeMap<PublicKey, bool>> {
    if agent.dataplane.wireguard_in_kernel {
        let kernel = &agent.dataplane.kernel;
        let tunnels = match link {
            Link::Tunnels => kernel.tunnels().await.ok()??,
            Link::Hub => kernel.hub_peers().await?,
        };
        let sessions = tunnels
            .into_iter()
            .map(|(key, tunnel)| (key, has_kernel_session(tunnel.handshake, behind_for)));
        return Some(sessions.collect());
    }
    let keeper = client::ask(agent.run_dir()).await.ok()??;
    let status = match link {
        Link::Tunnels => keeper.tunnels?,
        Link::Hub => keeper.hub,
    };
    Some(status.peers.iter().map(|peer| (peer.key.0, peer.handshake_seconds.is_some())).collect())
}

/// Whether a kernel tunnel has a session. The kernel dates handshakes by the wall clock, so one from
/// before the step lies in the future and keeps the age zero after its session has expired.
fn has_kernel_session(handshake_age: Option<Duration>, behind_for: Duration) -> bool {
    handshake_age.is_some_and(|age| !age.is_zero() || behind_for < SESSION_LIFETIME)
}

/// REJECT_AFTER_TIME in WireGuard's protocol paper, section 6.1.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A step of this size costs at most one retry of a handshake.
const TOLERANCE: Duration = Duration::from_secs(5);
/// How often the time is saved. A smaller step during a reboot can delay handshakes by as much.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_stays_behind_after_it_passes_the_time_of_the_step() {
        let start = Instant::now();
        let wall = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut latest = LatestTimestamp::new(wall(1000), start);
        assert!(!latest.advance(wall(5000), after(10)), "a step forward");
        assert!(!latest.advance(wall(5008), after(20)), "a small step back");
        assert!(latest.advance(wall(4000), after(30)));
        assert!(latest.advance(wall(6000), after(2030)), "a running keeper is still ahead");
        assert_eq!(latest.behind_for(), Duration::from_secs(2000));
        assert!(!latest.advance(wall(7030), after(2040)), "the step was undone");
        assert_eq!(latest.behind_for(), Duration::ZERO);
    }

    #[test]
    fn kernel_session_from_before_the_step_expires() {
        let seconds = Duration::from_secs;
        assert!(has_kernel_session(Some(Duration::ZERO), seconds(179)));
        assert!(!has_kernel_session(Some(Duration::ZERO), seconds(180)));
        assert!(
            has_kernel_session(Some(seconds(20)), seconds(180)),
            "the peer has initiated since"
        );
        assert!(!has_kernel_session(None, seconds(5)));
    }

    #[test]
    fn rotation_waits_while_it_would_break_a_working_tunnel() {
        let peer = |has_session, can_learn_key| PeerState { has_session, can_learn_key };
        let (cut_off, dead, without_agent) =
            (peer(false, true), peer(false, false), peer(true, false));
        assert!(is_safe_to_rotate(&[cut_off, dead]));
        assert!(!is_safe_to_rotate(&[cut_off, without_agent]));
        assert!(!is_safe_to_rotate(&[dead]));
        assert!(!is_safe_to_rotate(&[]));
    }
}
