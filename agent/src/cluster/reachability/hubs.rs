//! Finds which of two hubs are down, by pinging their relay addresses.
//!
//! The hub's kernel replies through the link that relayed traffic uses. So a stopped keeper or a
//! blocked port causes a takeover, and a restart of the hub's agent does not.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use gossip::{ClusterState, NodeId};
use overlay::HUB_LINK;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::host::echo::{ECHO_LEN, Echo};

/// Runs for the life of a membership, and passes the hubs that are down to `publish`.
pub(super) async fn run(joined: &Joined, publish: impl Fn(BTreeSet<NodeId>)) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let recalled = joined.host.unreachable.borrow().hubs.clone();
    let is_down = |node| (node, Health { is_down: true, contrary: 0 });
    let mut hubs: BTreeMap<_, _> = recalled.into_iter().map(is_down).collect();
    loop {
        let state = states.borrow_and_update().clone();
        let targets = targets(&state, joined.id);
        hubs.retain(|node, _| targets.contains_key(node));
        let unresponsive = hubs.iter().filter(|(_, health)| health.is_down);
        let mut down: BTreeSet<_> = unresponsive.map(|(node, _)| *node).collect();
        // Hubs may ignore pings. If neither replies, the state of their agents decides.
        if down.len() > 1 {
            let members = joined.members();
            down.retain(|node| !members.is_alive(*node));
        }
        publish(down);
        if targets.is_empty() {
            states.changed().await?;
            continue;
        }
        let deadline = Instant::now() + INTERVAL;
        let pings = targets.values().map(|address| timeout_at(deadline, ping(*address)));
        for (node, result) in targets.keys().zip(join_all(pings).await) {
            let health = hubs.entry(*node).or_default();
            let was_down = health.is_down;
            health.record(matches!(result, Ok(Ok(()))));
            if health.is_down && !was_down {
                warn!(hub = %state.node_name(*node), "hub is unreachable");
            } else if was_down && !health.is_down {
                info!(hub = %state.node_name(*node), "hub is reachable again");
            }
        }
        sleep_until(deadline).await;
    }
}

/// The relay addresses of the other hubs. With one hub there is no choice, and none is probed.
fn targets(state: &ClusterState, own: NodeId) -> BTreeMap<NodeId, IpAddr> {
    let Some(hub) = state.hub.as_ref().filter(|hub| hub.nodes.len() > 1) else {
        return BTreeMap::new();
    };
    let others = hub.nodes.iter().filter(|node| **node != own);
    others.filter_map(|node| Some((*node, *hub.addresses.get(node)?))).collect()
}

/// Returns once `address` has replied.
async fn ping(address: IpAddr) -> io::Result<()> {
    let peer = SocketAddr::new(address, 0);
    let protocol = if address.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket = Socket::new(Domain::for_address(peer), Type::RAW.nonblocking(), Some(protocol))?;
    // Without the link, the request would follow the default route.
    socket.bind_device(Some(HUB_LINK.as_bytes()))?;
    socket.connect(&peer.into())?;
    let socket = UdpSocket::from_std(socket.into())?;
    let echo = Echo::icmp(address);
    let nonce = rand::random();
    socket.send(&echo.request(0, nonce, ECHO_LEN)).await?;
    let mut packet = [0; 128];
    loop {
        let length = socket.recv(&mut packet).await?;
        if echo.reply(&packet[..length], nonce).is_some() {
            return Ok(());
        }
    }
}

/// The state of one hub.
#[derive(Debug, Default)]
struct Health {
    is_down: bool,
    /// The number of consecutive probes that contradict `is_down`.
    contrary: u8,
}

impl Health {
    fn record(&mut self, has_replied: bool) {
        self.contrary = if has_replied == self.is_down { self.contrary + 1 } else { 0 };
        if self.contrary == THRESHOLD {
            *self = Self { is_down: !has_replied, contrary: 0 };
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive probes that change a hub's state.
const THRESHOLD: u8 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_consecutive_probes_change_the_state() {
        let mut health = Health::default();
        let mut states = String::new();
        for probe in "--+---++-+++-".chars() {
            health.record(probe == '+');
            states.push(if health.is_down { 'd' } else { 'u' });
        }
        assert_eq!(states, "uuuuudddddduu");
    }
}
