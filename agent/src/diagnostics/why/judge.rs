//! Turns a path and the facts about it into a verdict on each stage. Everything here is pure.

mod conntrack;
mod families;
mod hosts;
mod listener;
mod server;
mod traces;
mod tunnel;

use std::net::SocketAddr;

use api::text::some_of;
use api::types::{Protocol, StageResult};
use gossip::{ClusterState, NodeId};
use requests::names;

pub(super) use families::both_families;

use super::facts::{Facts, Outcome, Table};
use super::finding::{Finding, Stage, millis, untrusted};
use super::path::{Path, Server};

struct Judge<'a> {
    state: &'a ClusterState,
    path: &'a Path,
    facts: &'a Facts,
}

/// The verdict on a connection in one IP family.
pub(super) struct Diagnosis {
    pub(super) works: bool,
    /// One finding for each stage, in order.
    pub(super) stages: Vec<Finding>,
    /// Whether a probe failed for a reason that a trace may find.
    pub(super) needs_trace: bool,
    /// Whether the probes failed in a way that makes a client use the other IP family.
    falls_back: bool,
}

pub(super) fn all(state: &ClusterState, path: &Path, facts: &Facts) -> Diagnosis {
    let judge = Judge { state, path, facts };
    let mut findings = path.findings.clone();
    findings.extend(path.lists.iter().map(|list| judge.list(list).clone()));
    if !path.is_incomplete {
        findings.extend(judge.port());
        findings.extend(judge.tunnels());
        findings.extend(judge.data_path());
        findings.push(judge.firewall());
        findings.extend(judge.servers());
        findings.extend(judge.listeners());
    }
    let conntrack_drops_dns = judge.conntrack_drops_dns();
    if !path.is_incomplete || conntrack_drops_dns {
        findings.extend(judge.conntrack());
    }
    findings.push(judge.connection());
    findings.sort_by_key(|finding| finding.stage);
    let stages = findings.chunk_by(|a, b| a.stage == b.stage);
    let stages = stages.filter_map(|findings| Finding::worst(findings.iter().cloned()));
    // These stages only predict a failure, and a real connection overrules them.
    let predicts = |stage| {
        use Stage::{Backends, Dns, Egress, Firewall, Network, Source, Vip};
        matches!(stage, Source | Dns | Network | Vip | Backends | Egress)
            || (stage == Firewall && judge.foreign_drops().next().is_none())
    };
    let overrule = |finding: Finding| {
        let is_overruled = predicts(finding.stage) && judge.has_connected();
        let is_consequence = finding.stage == Stage::Dns && conntrack_drops_dns;
        finding.unless(is_overruled || is_consequence)
    };
    let mut stages: Vec<_> = stages.map(overrule).collect();
    let port_is_closed = judge.input_chains().iter().any(Finding::has_failed);
    link_causes(path, &mut stages, port_is_closed);
    if path.is_incomplete {
        add_unchecked(path, &mut stages);
    }
    let is_confirmed = stages.last().is_some_and(|last| last.result != StageResult::NotChecked);
    let cause = stages.iter().find(|finding| finding.has_failed()).map(|finding| finding.stage);
    let is_unexplained = matches!(cause, None | Some(Stage::Firewall | Stage::Connection));
    let has_failures = judge.failures().next().is_some();
    // A client with a private IPv6 address prefers IPv4 for external hosts (RFC 6724).
    let is_last_choice =
        path.servers.is_empty() && path.address.is_some_and(|address| address.is_ipv6());
    // The load balancer delays the refusal of several backends, possibly beyond the timeout.
    let all_refuse = path.probes_each_server()
        && judge.servers_in_use().all(|(_, outcome)| outcome == Some(&Outcome::Refused));
    Diagnosis {
        works: is_confirmed && cause.is_none(),
        stages,
        needs_trace: has_failures && is_unexplained && !path.is_incomplete,
        falls_back: has_failures
            && (is_last_choice || all_refuse || !judge.failures().any(Outcome::hangs)),
    }
}

/// Adjusts the verdicts and hints of earlier stages, using the causes that later stages found.
fn link_causes(path: &Path, stages: &mut [Finding], port_is_closed: bool) {
    let is_explained = stages.iter().any(Finding::has_failed);
    let [server_hint, listener_hint, firewall_hint] =
        [Stage::Server, Stage::Listener, Stage::Firewall].map(|stage| {
            stages
                .iter()
                .find(|finding| finding.stage == stage && finding.has_failed())
                .and_then(|finding| finding.hint.clone())
        });
    let listener_hint = server_hint.or(listener_hint);
    for finding in stages {
        match (finding.stage, finding.result) {
            // An empty answer is a DNS failure, unless the backends or their hosts explain it.
            (Stage::Dns, StageResult::Warning) if path.address.is_none() && !is_explained => {
                finding.result = StageResult::Failed;
            }
            // Use the listener's hint, because a health check fails as long as the server does not
            // listen.
            (Stage::Backends, StageResult::Failed) if listener_hint.is_some() => {
                finding.hint.clone_from(&listener_hint);
            }
            // The firewall stage has the command that opens the tunnel's port.
            (Stage::Tunnel, StageResult::Failed) if port_is_closed && firewall_hint.is_some() => {
                finding.hint.clone_from(&firewall_hint);
            }
            _ => {}
        }
    }
}

/// Adds the stages beyond the known part of the path, marked as not checked.
fn add_unchecked(path: &Path, stages: &mut Vec<Finding>) {
    use Stage::{Backends, Conntrack, Firewall, Listener, Mtu, Network, Policy, Tunnel, Vip};
    let last = path.findings.iter().map(|finding| finding.stage).max();
    let later = [Network, Vip, Backends, Policy, Tunnel, Mtu, Firewall, Conntrack, Listener];
    for stage in later
        .into_iter()
        .filter(|stage| Some(*stage) > last && !(*stage == Vip && path.is_published))
    {
        if stages.iter().all(|finding| finding.stage != stage) {
            stages.push(stage.not_checked("the rest of the path is unknown"));
        }
    }
    stages.sort_by_key(|finding| finding.stage);
}

impl Judge<'_> {
    /// Whether a real client's connection succeeded. A host that connects to its own port bypasses
    /// most of the path.
    fn has_connected(&self) -> bool {
        matches!(self.facts.connection(0), Some(Outcome::Connected { .. })) && !self.is_self_test()
    }

    fn is_self_test(&self) -> bool {
        self.path.client.is_none() && self.path.prober == self.path.origin
    }

    /// The servers that get connections, each with the outcome of the connection that is known to
    /// have gone to it.
    fn servers_in_use(&self) -> impl Iterator<Item = (&Server, Option<&Outcome>)> {
        let servers = self.path.servers.iter().enumerate();
        servers.filter(|(_, server)| !self.is_bypassed(server.node)).map(|(index, server)| {
            let outcome = match self.path.servers.len() {
                1 => self.facts.connection(0),
                _ => self.facts.connection(1 + index),
            };
            (server, outcome)
        })
    }

    /// The outcomes of the probes that got no answer, except those to bypassed hosts.
    fn failures(&self) -> impl Iterator<Item = &Outcome> {
        let direct = self.servers_in_use().filter_map(|(_, outcome)| outcome);
        direct.chain(self.facts.connection(0)).filter(|outcome| !outcome.is_connected())
    }

    /// The hosts that get connections.
    fn hosts_in_use(&self) -> impl Iterator<Item = NodeId> {
        self.path.hosts().into_iter().filter(|node| !self.is_bypassed(*node))
    }

    fn owner(&self, table: Table) -> String {
        match table {
            Table::Host => "the host".to_owned(),
            Table::Network => "the network".to_owned(),
            Table::Sandbox(id) => {
                let endpoint = self.state.endpoints.get(&id);
                endpoint.map_or_else(|| id.short(), |own| names::display_name(own, self.state))
            }
        }
    }

    /// Whether an outcome shows a fault. A UDP server need not reply to an empty datagram.
    fn is_fault(&self, outcome: &Outcome) -> bool {
        match outcome {
            Outcome::Connected { .. } => false,
            Outcome::TimedOut => self.path.protocol != Protocol::Udp || self.path.port.is_none(),
            Outcome::Refused | Outcome::Error(_) => true,
        }
    }

    fn connection(&self) -> Finding {
        let path = self.path;
        let stage = Stage::Connection;
        let (address, outcome) = match (path.address, &self.facts.connections) {
            (None, _) => return stage.not_checked("there is no address to connect to"),
            (_, Err(missing)) => return stage.not_checked(&missing.reason),
            (Some(address), Ok(outcomes)) => match outcomes.first() {
                Some(outcome) => (address, outcome),
                None => return stage.not_checked("the client's host returned no result"),
            },
        };
        let mut what = match path.port {
            Some(port) => format!("{}/{}", SocketAddr::new(address, port), path.protocol),
            None => format!("ping to {address}"),
        };
        if path.client.is_none() {
            what += &format!(" from {}", self.state.node_name(path.prober));
        }
        let mut message = format!("{what} {}", describe(outcome));
        if self.is_fault(outcome) {
            return stage.fail(message, self.connection_hint(outcome));
        }
        let servers: Vec<_> = self.servers_in_use().filter(|_| path.servers.len() > 1).collect();
        let faults = servers.iter().filter_map(|(server, outcome)| {
            let fault = outcome.filter(|outcome| self.is_fault(outcome))?;
            Some(format!("{} {}", server.name, describe(fault)))
        });
        let faults: Vec<_> = faults.collect();
        if !faults.is_empty() {
            let bad = faults.len();
            let all = servers.len();
            let message = format!("{bad} of {all} backends fail: {}", some_of(&faults));
            return stage.fail(message, "Repair or stop those backends, and add a health check.");
        }
        if *outcome == Outcome::TimedOut {
            return stage.not_checked(format!(
                "{what} returned neither a reply nor an error, which proves nothing for UDP"
            ));
        }
        if self.is_self_test() {
            return stage.not_checked(format!("{message}, but that is not from outside"));
        }
        if path.servers.len() > 1 {
            let reached = servers
                .iter()
                .filter(|(_, outcome)| matches!(outcome, Some(Outcome::Connected { .. })));
            let all = path.servers.len() + path.unprobed;
            message += &format!("; reached {} of {all} backends", reached.count().max(1));
        }
        match outcome {
            // TCP retransmits a SYN after 1 s.
            Outcome::Connected { micros: 1_000_000.. } => {
                stage.warn(message, "It is slow: look for packet loss or an overloaded server.")
            }
            _ => stage.ok(message),
        }
    }

    fn connection_hint(&self, outcome: &Outcome) -> &'static str {
        match (self.path, outcome) {
            _ if self.facts.has_recovered => "A second attempt succeeded. Run this command again.",
            (Path { port: None, .. }, _) => "The destination may ignore ping: name a port.",
            (Path { is_published: true, .. }, _) => {
                "No cause was found. Check the firewalls in front of the host, such as a security group."
            }
            (path, Outcome::Refused) if path.servers.is_empty() => {
                "Check that the server runs and listens on that port."
            }
            (path, _) if path.servers.is_empty() => {
                "Check that the destination is up, and the routes and firewalls between the host and it."
            }
            _ => {
                "No cause was found. Check the routes in both containers, and any stage that was not checked."
            }
        }
    }
}

fn describe(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Connected { micros } => format!("answered in {}", millis(*micros)),
        Outcome::Refused => "refused the connection".into(),
        Outcome::TimedOut => "timed out".into(),
        Outcome::Error(error) => format!("failed: {}", untrusted(error)),
    }
}
