//! Judges the conntrack tables on the path. A full table also drops the DNS queries of an earlier
//! stage.

use api::conntrack::{is_full, is_nearly_full};
use gossip::NodeId;

use super::Judge;
use crate::diagnostics::why::facts::{ConntrackUsage, Outcome, Table};
use crate::diagnostics::why::finding::{Finding, Stage, untrusted};

impl Judge<'_> {
    pub(super) fn conntrack(&self) -> Vec<Finding> {
        let judge = |node| match self.facts.host(node) {
            Err(missing) => vec![Stage::Conntrack.not_checked(&missing.reason)],
            Ok(facts) => {
                // Tunnel packets are untracked, so the host's own table matters only where it does
                // NAT.
                let forwards = self.path.forwarder.is_some_and(|(host, _)| host == node);
                let tables =
                    facts.conntrack.iter().filter(|(table, _)| forwards || *table != Table::Host);
                tables.map(|(table, usage)| self.table(node, *table, usage.as_ref())).collect()
            }
        };
        self.hosts_in_use().flat_map(judge).collect()
    }

    fn is_full(&self, node: NodeId, table: Table) -> bool {
        let mut tables = self.facts.host(node).into_iter().flat_map(|facts| &facts.conntrack);
        tables.any(|(listed, usage)| {
            *listed == table && usage.as_ref().is_ok_and(|usage| is_full(usage.count, usage.max))
        })
    }

    /// Whether the client's own full table explains why its resolver does not answer.
    pub(super) fn conntrack_drops_dns(&self) -> bool {
        let is_full = |id| self.is_full(self.path.prober, Table::Sandbox(id));
        self.path.resolver_timed_out && self.path.client.is_some_and(is_full)
    }

    fn table(
        &self,
        node: NodeId,
        table: Table,
        usage: Result<&ConntrackUsage, &String>,
    ) -> Finding {
        let owner = self.owner(table);
        let stage = Stage::Conntrack;
        let host = self.state.node_name(node);
        match usage {
            Err(error) => stage.not_checked(format!(
                "cannot read the table of {owner} on {host}: {}",
                untrusted(error)
            )),
            Ok(usage) if !is_nearly_full(usage.count, usage.max) => {
                stage.ok("the tables have room")
            }
            Ok(ConntrackUsage { count, max }) => {
                let message =
                    format!("the table of {owner} on {host} has {count} of at most {max} entries");
                let is_harmless = !is_full(*count, *max) || !self.may_have_dropped(table);
                stage.fail(message, full_table_hint(&host)).unless(is_harmless)
            }
        }
    }

    /// Whether any probe that passes through a table was lost. A full table drops packets, and
    /// never refuses a connection.
    fn may_have_dropped(&self, table: Table) -> bool {
        let mut outcomes = self.facts.connections.iter().flatten();
        if outcomes.any(|outcome| matches!(outcome, Outcome::TimedOut | Outcome::Error(_))) {
            return true;
        }
        self.path.resolver_timed_out && self.path.client.map(Table::Sandbox) == Some(table)
    }
}

fn full_table_hint(host: &str) -> String {
    format!(
        "Find the source of the connections, or raise net.netfilter.nf_conntrack_max on {host}."
    )
}
