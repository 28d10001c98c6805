//! Judges what the traces saw: the rules that dropped a probe, and the data path that lost one.

use api::text::some_of;
use gossip::NodeId;

use super::Judge;
use crate::diagnostics::why::facts::{Outcome, RuleDrop, Table, TraceFacts};
use crate::diagnostics::why::finding::{Finding, Stage, untrusted};
use crate::diagnostics::why::path::ListCheck;

impl Judge<'_> {
    /// The drops by rules other than overlayd's, which also drop packets of working connections.
    pub(super) fn foreign_drops(&self) -> impl Iterator<Item = &RuleDrop> {
        let traces = self.facts.traces.iter().flat_map(|(_, _, trace)| trace);
        traces.flat_map(|trace| &trace.drops).filter(|drop| !drop.is_ours)
    }

    /// Whether a trace shows that a suspected chain of a host did not drop the probe.
    pub(super) fn is_cleared(&self, node: NodeId, chain: &str) -> bool {
        // The rule may be in a chain that the suspected one jumps to.
        let is_in_table = |drop: &RuleDrop| {
            drop.chain
                .split_once(" of table ")
                .is_some_and(|(_, table)| chain.contains(&format!(" of table {table} ")))
        };
        let trace = self.trace(node, Table::Host).filter(|_| !self.is_self_test());
        trace.is_some_and(|trace| {
            trace.is_complete && trace.saw_request && !trace.drops.iter().any(is_in_table)
        })
    }

    /// Chooses the verdict on an `allow_to` or `sources` list.
    pub(super) fn list<'l>(&self, list: &'l ListCheck) -> &'l Finding {
        let (node, table) = list.place;
        let chain = format!("chain {}", list.chain);
        let mut drops = self.trace(node, table).into_iter().flat_map(|trace| &trace.drops);
        if drops.any(|drop| drop.is_ours && drop.chain.starts_with(&chain)) {
            &list.if_denied
        } else if self.has_connected() || (self.has_passed(node, table) && !self.is_self_test()) {
            &list.if_passed
        } else {
            &list.if_unknown
        }
    }

    /// After a failed probe, only a trace can blame or clear a firewall.
    pub(super) fn traced_rules(&self) -> Vec<Finding> {
        let stage = Stage::Firewall;
        if self.facts.traces.is_empty() && self.failures().next().is_some() {
            return vec![stage.not_checked("the probe was not traced")];
        }
        let judge = |(node, table, trace): &(NodeId, Table, Result<TraceFacts, String>)| {
            let host = self.state.node_name(*node);
            let place = match table {
                Table::Host => format!("on {host}"),
                Table::Network => format!("in the network on {host}"),
                Table::Sandbox(_) => format!("in {}", self.owner(*table)),
            };
            let trace = match trace {
                Ok(trace) => trace,
                Err(error) => {
                    return stage.not_checked(format!("no trace {place}: {}", untrusted(error)));
                }
            };
            match trace.drops.iter().min_by_key(|drop| drop.is_ours) {
                Some(drop) if drop.is_ours => {
                    stage.not_checked(format!("overlayd's own {}", describe(drop, &place)))
                }
                Some(drop) => stage.fail(
                    describe(drop, &place),
                    format!("Allow the connection in {} {place}.", untrusted(&drop.chain)),
                ),
                None if !trace.is_complete => stage.not_checked(format!(
                    "the trace {place} lost events, or cannot see iptables-legacy rules"
                )),
                None if self.facts.has_recovered => {
                    stage.not_checked("the failure did not recur under tracing")
                }
                // The fast path skips the network's namespace.
                None if !trace.saw_request && *table != Table::Network => {
                    stage.not_checked(format!("the probe was not seen {place}"))
                }
                None => stage.ok("no rule dropped the traced probe"),
            }
        };
        self.facts.traces.iter().map(judge).collect()
    }

    /// Says which hosts forward the connection on the fast path, and whether it is lost between the
    /// two sandboxes.
    pub(super) fn data_path(&self) -> Option<Finding> {
        self.overlay_network()?;
        if self.path.port.is_none() {
            return Some(Stage::Path.ok("ping takes the ordinary path; TCP and UDP may not"));
        }
        let mut fast = Vec::new();
        let mut ordinary = Vec::new();
        for node in self.hosts_in_use() {
            let host = self.state.node_name(node);
            let flows = match self.facts.host(node) {
                Ok(facts) => facts.fast_flows,
                Err(missing) => return Some(Stage::Path.not_checked(&missing.reason)),
            };
            let all = self.path.flows(self.state, node).len().max(1);
            if flows > 0 {
                fast.push(host.clone());
            }
            if flows < all {
                ordinary.push(host);
            }
        }
        let paths = [("fast", &fast), ("ordinary", &ordinary)]
            .into_iter()
            .filter(|path| !path.1.is_empty());
        let paths: Vec<_> =
            paths.map(|(path, hosts)| format!("the {path} path on {}", some_of(hosts))).collect();
        let paths = paths.join(", and ");
        let Some(lost) = self.lost_in_transit() else { return Some(Stage::Path.ok(paths)) };
        let mut hint = "Check the routes, neighbours and tc filters of both containers, and run overlayd verify.".to_owned();
        if !fast.is_empty() {
            hint += " To rule out the fast path, set fast_path: off.";
        }
        Some(Stage::Path.fail(format!("{lost}; it takes {paths}"), hint))
    }

    /// Describes a packet that passed one sandbox's firewall and never arrived in the other.
    fn lost_in_transit(&self) -> Option<String> {
        let is_clean = |trace: &TraceFacts| trace.is_complete && trace.drops.is_empty();
        if self.path.is_published
            || !self.facts.traces.iter().all(|trace| trace.2.as_ref().is_ok_and(is_clean))
        {
            return None;
        }
        let client = Table::Sandbox(self.path.client?);
        let near = self.trace(self.path.prober, client).filter(|trace| trace.saw_request)?;
        let mut lost =
            self.servers_in_use().filter(|(_, outcome)| *outcome == Some(&Outcome::TimedOut));
        lost.find_map(|(server, _)| {
            let far = self.trace(server.node, Table::Sandbox(server.id))?;
            let client = self.owner(client);
            let server = &server.name;
            if !far.saw_request {
                return Some(format!("{client} sends the probe, but it does not reach {server}"));
            }
            (far.saw_reply && !near.saw_reply)
                .then(|| format!("{server} sends a reply, but it does not reach {client}"))
        })
    }

    /// Whether a probe that failed again has reached a namespace, and no rule there dropped it.
    pub(super) fn has_passed(&self, node: NodeId, table: Table) -> bool {
        let trace = self.trace(node, table).filter(|_| !self.facts.has_recovered);
        trace.is_some_and(|trace| trace.is_complete && trace.saw_request && trace.drops.is_empty())
    }

    fn trace(&self, node: NodeId, table: Table) -> Option<&TraceFacts> {
        self.facts.traces.iter().find(|trace| (trace.0, trace.1) == (node, table))?.2.as_ref().ok()
    }
}

fn describe(drop: &RuleDrop, place: &str) -> String {
    let rule = drop.rule.as_deref().map(untrusted);
    let rejects = rule.as_ref().is_some_and(|rule| rule.to_ascii_lowercase().contains("reject"));
    format!(
        "{} {place} {} the {} by {}",
        untrusted(&drop.chain),
        if rejects { "rejects" } else { "drops" },
        if drop.is_reply { "reply" } else { "probe" },
        rule.map_or_else(|| "its policy".into(), |rule| format!("the rule `{rule}`")),
    )
}
