//! Judges the state of the hosts: the published port and other firewalls.

use std::net::IpAddr;

use gossip::NodeId;

use super::Judge;
use crate::diagnostics::why::facts::{Direction, ForwardDrop, InputDrop};
use crate::diagnostics::why::finding::{Finding, Stage, untrusted};

impl Judge<'_> {
    /// Whether the published port is bound. The records only say that it should be.
    pub(super) fn port(&self) -> Option<Finding> {
        let host = self.path.is_published.then(|| self.state.node_name(self.path.origin))?;
        match self.facts.host(self.path.origin) {
            Err(missing) if missing.agent_is_down && !self.has_connected() => {
                Some(Stage::Port.fail(
                    format!("{host} does not respond"),
                    format!("Check that {host} is up and connected."),
                ))
            }
            Err(missing) => Some(Stage::Port.not_checked(&missing.reason)),
            Ok(facts) if facts.is_off_interface && !self.has_connected() => {
                let interface = self.path.interface.as_ref()?;
                let address = self.path.address?;
                Some(Stage::Port.fail(
                    format!("{host} publishes the port on interface {interface} only, which does not have {address}"),
                    format!("Connect to an address of {interface}, from that link."),
                ))
            }
            Ok(facts) => Some(Stage::Port.fail(
                format!("{host} cannot bind the port: {}", untrusted(facts.port_error.as_ref()?)),
                "Stop that process, or publish another port.",
            )),
        }
    }

    /// Judges the input chains that the tunnels pass, the forward chains of the host that does NAT,
    /// and the rules that the probes met.
    pub(super) fn firewall(&self) -> Finding {
        let findings =
            self.input_chains().into_iter().chain(self.forward_chains()).chain(self.traced_rules());
        let is_physical = self.path.network.is_some() && self.overlay_network().is_none();
        Finding::worst(findings).unwrap_or_else(|| {
            if is_physical || self.path.servers.is_empty() {
                Stage::Firewall.not_checked("overlayd does not forward this path")
            } else {
                Stage::Firewall.ok("no host's firewall is on this path")
            }
        })
    }

    pub(super) fn input_chains(&self) -> Vec<Finding> {
        let Some(network) = self.overlay_network() else { return Vec::new() };
        let origin = self.path.origin;
        let drops = |node, port: u16| {
            let InputDrop { chain, command } = self.facts.host(node).ok()?.input_drop.as_ref()?;
            Some(self.blocked(node, chain, &format!("UDP port {port}"), command))
        };
        let judge = |peer| {
            let port = self.transport(network, peer).port(self.state);
            match self.probe(origin, peer).map(|probe| probe.micros) {
                Some(Some(_)) => {
                    Stage::Firewall.ok(format!("UDP port {port} is open between the hosts"))
                }
                Some(None) => {
                    drops(peer, port).or_else(|| drops(origin, port)).unwrap_or_else(|| {
                        Stage::Firewall.not_checked(format!(
                    "no rule was found that closes UDP port {port}, but the tunnel does not work"
                ))
                    })
                }
                None => Stage::Firewall.not_checked("the tunnel was not probed"),
            }
        };
        self.path.peers().into_iter().filter(|peer| !self.is_bypassed(*peer)).map(judge).collect()
    }

    fn forward_chains(&self) -> Option<Finding> {
        let (node, direction) = self.path.forwarder?;
        let (host, facts) = match self.facts.host(node) {
            Ok(facts) => (self.state.node_name(node), facts),
            Err(missing) => return Some(Stage::Firewall.not_checked(&missing.reason)),
        };
        let applies = |drop: &&ForwardDrop| {
            let in_direction =
                if direction == Direction::Inbound { drop.inbound } else { drop.outbound };
            let in_family = |ip: IpAddr| if ip.is_ipv4() { drop.ipv4 } else { drop.ipv6 };
            in_direction
                && self.path.address.is_none_or(in_family)
                && !self.is_cleared(node, &drop.chain)
        };
        let traffic = match direction {
            Direction::Inbound => "traffic to published ports",
            Direction::Outbound => "outbound traffic",
        };
        match facts.forward_drops.iter().find(applies) {
            Some(drop) => Some(self.blocked(node, &drop.chain, traffic, &drop.command)),
            None if self.has_connected() => {
                Some(Stage::Firewall.ok(format!("{host} forwarded the probe")))
            }
            None if self.is_self_test() || self.facts.connection(0).is_none() => {
                Some(Stage::Firewall.not_checked(format!("no probe was sent through {host}")))
            }
            None => None,
        }
    }

    fn blocked(&self, node: NodeId, chain: &str, traffic: &str, command: &str) -> Finding {
        let host = self.state.node_name(node);
        let command = untrusted(command);
        // If a worker supplied the command, the hint says so, because the operator would run it as
        // root.
        let hint = if self.state.is_manager(node) {
            format!("On {host}: {command}")
        } else {
            format!("The worker {host} suggests for itself: {command}")
        };
        Stage::Firewall.fail(format!("{} on {host} drops {traffic}", untrusted(chain)), hint)
    }
}
