//! Judges the tunnel and the MTU between the path's origin and each other host.

use gossip::{Network, NodeId};

use super::Judge;
use crate::cluster::tunnels::Transport;
use crate::diagnostics::why::facts::{HostFacts, TunnelFacts};
use crate::diagnostics::why::finding::{Finding, Stage, millis, untrusted};
use crate::host::echo::LOSS_HINT;

impl Judge<'_> {
    pub(super) fn tunnels(&self) -> Vec<Finding> {
        let Some(network) = self.overlay_network() else { return Vec::new() };
        let peers = self.path.peers();
        if peers.is_empty() && !self.path.servers.is_empty() {
            let host = self.state.node_name(self.path.origin);
            return vec![Stage::Tunnel.ok(format!("not needed, the path stays on {host}"))];
        }
        let judge =
            |peer| self.tunnel(network, peer).map(|finding| finding.unless(self.is_bypassed(peer)));
        peers.into_iter().flat_map(judge).collect()
    }

    /// The path's network, unless it is a physical one, which has no tunnels.
    pub(super) fn overlay_network(&self) -> Option<&Network> {
        self.state.networks.get(&self.path.network?).filter(|network| !network.body.is_physical())
    }

    /// What `from` saw of its tunnel to `to`.
    pub(super) fn probe(&self, from: NodeId, to: NodeId) -> Option<TunnelFacts> {
        let tunnels = &self.facts.host(from).ok()?.tunnels;
        tunnels.iter().find(|(node, _)| *node == to).map(|(_, facts)| *facts)
    }

    /// Whether the origin has already moved all new connections from `node` to other servers.
    pub(super) fn is_bypassed(&self, node: NodeId) -> bool {
        self.facts.host(self.path.origin).is_ok_and(|origin| {
            origin.avoided.contains(&node)
                && self.path.servers.iter().any(|server| !origin.avoided.contains(&server.node))
        })
    }

    /// The transport on which the origin sends the network's frames to `peer`.
    pub(super) fn transport(&self, network: &Network, peer: NodeId) -> Transport {
        let origin = self.facts.host(self.path.origin);
        let is_untrusted = origin.is_ok_and(|origin| origin.untrusted.contains(&peer));
        Transport::new(network.is_encrypted() || is_untrusted)
    }

    fn tunnel(&self, network: &Network, peer: NodeId) -> [Finding; 2] {
        let origin = self.path.origin;
        let here = self.state.node_name(origin);
        let there = self.state.node_name(peer);
        let without_mtu = |tunnel| [tunnel, Stage::Mtu.not_checked("it needs a working tunnel")];
        let not_programmed = |host: &str| {
            without_mtu(Stage::Tunnel.fail(
                format!("network {} is not programmed on {host}", network.settings.name),
                format!("On {host}, run overlayd status."),
            ))
        };
        let (near, far) = match (self.facts.host(origin), self.probe(origin, peer)) {
            (Err(missing), _) => {
                return [Stage::Tunnel, Stage::Mtu].map(|stage| stage.not_checked(&missing.reason));
            }
            (Ok(HostFacts { probe_error: Some(error), .. }), None) => {
                let reason = format!("{here} cannot send probes: {}", untrusted(error));
                return without_mtu(Stage::Tunnel.not_checked(reason));
            }
            (Ok(_), None) => return not_programmed(&here),
            (Ok(_), Some(near)) => (near, self.probe(peer, origin)),
        };
        let transport = self.transport(network, peer);
        let port = transport.port(self.state);
        let direction = |received: fn(&TunnelFacts) -> bool| match (
            received(&near),
            far.as_ref().map(received),
        ) {
            (true, Some(false)) => format!("from {here} to {there}"),
            (false, Some(true)) => format!("from {there} to {here}"),
            (false, Some(false)) => format!("in both directions between {here} and {there}"),
            _ => format!("between {here} and {there}"),
        };
        let is_relayed = self.facts.host(origin).is_ok_and(|host| host.relayed.contains(&peer));
        // The tunnel follows a peer that sends directly from behind NAT.
        let is_direct = transport == Transport::Wireguard
            && self.facts.host(peer).is_ok_and(|host| !host.relayed.contains(&origin));
        let hub = self.state.hub.as_ref().filter(|_| is_relayed && !is_direct);
        let hub = hub.zip(self.facts.host(origin).ok()).map(|(hub, host)| {
            (self.state.node_name(hub.between([origin, peer], &host.down_hubs)), hub.port)
        });
        let via = hub.as_ref().map_or_else(String::new, |(name, _)| format!(" via {name}"));
        let Some(micros) = near.micros else {
            let is_stopped =
                |node: &NodeId| self.facts.host(*node).is_ok_and(|host| host.wireguard_is_stopped);
            if let Some(node) = [origin, peer].into_iter().find(is_stopped) {
                let host = self.state.node_name(node);
                return without_mtu(Stage::Tunnel.fail(
                    format!("the keeper on {host}, which runs WireGuard, is stopped or hangs"),
                    format!("On {host}, run systemctl restart overlayd-keeper."),
                ));
            }
            let lost = direction(|facts| facts.received_small);
            let message = format!("packets to UDP port {port} are lost {lost}{via}");
            let hint = match hub {
                Some((hub, port)) => format!(
                    "Check that {hub} is up, and that both hosts can reach its UDP port {port}."
                ),
                None => format!(
                    "Allow UDP port {port} {lost}, in the hosts' firewalls and any between them."
                ),
            };
            return without_mtu(match self.facts.host(peer) {
                Err(missing) if missing.agent_is_down => Stage::Tunnel.fail(
                    format!("{there} is unreachable from {here}, and its agent does not respond"),
                    format!("Check that {there} is up and connected."),
                ),
                Err(missing) => Stage::Tunnel
                    .fail(format!("{message} (direction unknown: {})", missing.reason), hint),
                Ok(facts) if far.is_none() && facts.probe_error.is_none() => {
                    return not_programmed(&there);
                }
                Ok(_) => Stage::Tunnel.fail(message, hint),
            });
        };
        let encryption =
            if transport == Transport::Wireguard { "encrypted" } else { "unencrypted" };
        let measured = near.quality.map_or_else(|| millis(micros), |quality| quality.to_string());
        let works = format!("{here} to {there} and back{via}, {encryption}, {measured}");
        let is_mild = near.quality.is_some_and(|quality| quality.lost < quality.sent / 10);
        let is_avoided = self.facts.host(origin).is_ok_and(|host| host.avoided.contains(&peer));
        let tunnel = if near.quality.is_some_and(|quality| quality.is_lossy()) {
            Stage::Tunnel.fail(works, LOSS_HINT).unless(is_mild)
        } else if is_avoided {
            Stage::Tunnel.warn(
                format!("{works}, but {there} was unreachable recently and is not used yet"),
                "Try again shortly. If this recurs, check the link between the hosts.",
            )
        } else {
            Stage::Tunnel.ok(works)
        };
        let mtu = if near.large_answered {
            Stage::Mtu.ok(format!("{}-byte packets pass", near.mtu))
        } else if near.large_is_unclear {
            Stage::Mtu.not_checked("too many small packets are lost")
        } else {
            Stage::Mtu.fail(
                format!(
                    "small packets pass, but {}-byte packets are lost {}",
                    near.mtu,
                    direction(|facts| facts.received_large)
                ),
                format!(
                    "Let full-size packets pass on UDP port {port}, or lower the MTU of network {}.",
                    network.settings.name
                ),
            )
        };
        [tunnel, mtu]
    }
}
