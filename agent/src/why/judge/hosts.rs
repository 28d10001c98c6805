//! Judges the state of the hosts: the published port, other firewalls and conntrack.

use gossip::NodeId;
use requests::names;

use super::Judge;
use crate::why::facts::{ConntrackUsage, Direction, Outcome, Table};
use crate::why::finding::{Finding, Stage, untrusted};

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
            Ok(facts) => Some(Stage::Port.fail(
                format!("{host} cannot bind the port: {}", untrusted(facts.port_error.as_ref()?)),
                "Stop that process, or publish another port.",
            )),
        }
    }

    pub(super) fn firewall(&self) -> Finding {
        let Some((node, direction)) = self.path.forwarder else {
            return match self.path.servers.is_empty() {
                true => Stage::Firewall.not_checked("overlayd does not forward this path"),
                false => Stage::Firewall.ok("no host's forward chain is on this path"),
            };
        };
        let (host, facts) = match self.facts.host(node) {
            Ok(facts) => (self.state.node_name(node), facts),
            Err(missing) => return Stage::Firewall.not_checked(&missing.reason),
        };
        let traffic = match direction {
            Direction::Inbound => "traffic to published ports",
            Direction::Outbound => "outbound traffic",
        };
        let Some(drop) = facts.forward_drops.iter().find(|it| it.directions.contains(&direction))
        else {
            return Stage::Firewall.ok(format!("no forward chain on {host} drops {traffic}"));
        };
        // The operator would run this command as root, so its origin is stated if that is a worker.
        let command = untrusted(&drop.command);
        let hint = match self.state.is_manager(node) {
            true => format!("On {host}: {command}"),
            false => format!("The worker {host} suggests for itself: {command}"),
        };
        Stage::Firewall.fail(format!("{} on {host} drops {traffic}", untrusted(&drop.chain)), hint)
    }

    pub(super) fn conntrack(&self) -> Vec<Finding> {
        let hosts = self.path.hosts().into_iter().filter(|node| !self.is_bypassed(*node));
        let judge = |node| match self.facts.host(node) {
            Err(missing) => Stage::Conntrack.not_checked(&missing.reason),
            Ok(facts) => {
                // Tunnel packets are untracked, so the host's own table matters only where it does NAT.
                let forwards = self.path.forwarder.is_some_and(|(host, _)| host == node);
                let tables =
                    facts.conntrack.iter().filter(|it| forwards || it.table != Table::Host);
                match tables.max_by_key(|usage| percent(usage)) {
                    Some(usage) if percent(usage) >= NEARLY_FULL => self.full_table(node, usage),
                    _ => Stage::Conntrack.ok("the tables have room"),
                }
            }
        };
        hosts.map(judge).collect()
    }

    fn full_table(&self, node: NodeId, usage: &ConntrackUsage) -> Finding {
        let owner = match usage.table {
            Table::Host => "the host".to_owned(),
            Table::Network => "the network".to_owned(),
            Table::Sandbox(id) => {
                self.state.endpoints.get(&id).map_or_else(|| id.short(), names::own_name)
            }
        };
        let (host, ConntrackUsage { count, max, .. }) = (self.state.node_name(node), usage);
        // A full table drops packets. It never refuses a connection.
        let is_dropped =
            matches!(self.facts.connection(0), Some(Outcome::TimedOut | Outcome::Error(_)));
        Stage::Conntrack
            .fail(
                format!("the table of {owner} on {host} has {count} of at most {max} entries"),
                format!("Find the source of the connections, or raise net.netfilter.nf_conntrack_max on {host}."),
            )
            .unless(!is_dropped || percent(usage) < FULL)
    }
}

/// A limit of 0 means that there is none.
fn percent(usage: &ConntrackUsage) -> u64 {
    usage.count.saturating_mul(100).checked_div(usage.max).unwrap_or(0)
}

const NEARLY_FULL: u64 = 90;
/// Entries expire all the time, so a full table is rarely at exactly its limit.
const FULL: u64 = 99;
