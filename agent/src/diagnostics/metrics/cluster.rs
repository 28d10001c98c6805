//! Metrics about the whole cluster as this host sees it: backends, what operators have set, and the
//! problems of other hosts.

use std::collections::{BTreeMap, BTreeSet};

use api::types::ClusterProblems;
use codes::ProblemCode;
use gossip::{ClusterState, Members};

use super::Family;
use crate::diagnostics::status::backends::{ServiceHealth, State};
use crate::diagnostics::status::{compaction, maintenance};

/// The backend metrics of each service. States without backends are omitted, except `ready`, so a
/// healthy service has two series.
pub(super) fn of_backends(services: &[ServiceHealth]) -> [Family; 2] {
    // Aggregate by name, because two services can have the same name after a partition.
    let (mut backends, mut available) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
    for service in services {
        let name = service.name.as_str();
        backends.entry([name, State::Ready.as_str()]).or_default();
        for backend in &service.backends {
            *backends.entry([name, backend.state.as_str()]).or_default() += 1;
        }
        if service.is_down() || service.has(State::Ready) {
            *available.entry(name).or_default() |= u64::from(!service.is_down());
        }
    }
    [
        Family::gauge(
            "service_backends",
            "Backends as seen from this host, by state: `ready`, `starting`, `unhealthy`, `unreachable`, `drained`, `zero_weight` or `excluded`",
        )
        .by_two("service", "state", backends),
        Family::gauge(
            "service_available",
            "1 if the service has a ready backend, 0 if it is down; absent while it is new or starting",
        )
        .by("service", available),
    ]
}

pub(super) fn of_settings(state: &ClusterState) -> [Family; 4] {
    let named = state.networks.values().filter(|network| network.conflict.is_none());
    let isolated: BTreeMap<_, _> =
        named.map(|it| (&it.settings.name, u64::from(it.settings.isolated))).collect();
    let pins = maintenance::pins(state);
    let pins = pins.iter().map(|(service, node)| ([service.as_str(), node.as_str()], 1));
    let settings = [
        ("encrypted", state.settings.encrypted.to_string()),
        ("level", state.level().to_string()),
        ("workers-may", state.settings.workers_may.to_string()),
    ];
    let settings = settings.iter().map(|(name, value)| ([*name, value.as_str()], 1));
    [
        Family::gauge("network_isolated", "1 if the network denies traffic that no policy allows")
            .by("network", isolated),
        Family::gauge(
            "network_policies",
            "Policies on the network; each `allow_from` counts as one",
        )
        .by("network", maintenance::policy_counts(state)),
        Family::gauge(
            "service_pinned",
            "1 for the node to which a single-replica service is pinned",
        )
        .by_two("service", "node", pins),
        Family::gauge("cluster_setting_info", "1 for the current value of each cluster setting")
            .by_two("setting", "value", settings),
    ]
}

pub(super) fn of_compaction(state: &ClusterState, members: &Members) -> Family {
    Family::gauge("compaction_blocking_members", "Unreachable members that compaction waits for")
        .is(compaction::blockers(state, members).len())
}

pub(super) fn of_peers(others: &ClusterProblems) -> [Family; 2] {
    let mut hosts = BTreeMap::<_, BTreeSet<_>>::new();
    for shared in &others.problems {
        // Unknown codes become `other`, so that another node cannot choose label values.
        let code = shared.problem.code.parse().map_or("other", ProblemCode::as_str);
        let severity = shared.problem.effective_severity().as_str();
        hosts.entry([code, severity]).or_default().extend(&shared.nodes);
    }
    let hosts = hosts.into_iter().map(|(labels, nodes)| (labels, nodes.len() as u64));
    let missing = [
        ("unreachable", &others.unreachable),
        ("not_asked", &others.not_asked),
        ("unsupported", &others.unsupported),
    ];
    [
        Family::gauge(
            "cluster_problem_hosts",
            "Other hosts that report a problem; on managers only",
        )
        .by_two("code", "severity", hosts),
        Family::gauge(
            "cluster_reports_missing",
            "Other hosts whose problems are unknown; on managers only",
        )
        .by("reason", missing.map(|(reason, nodes)| (reason, nodes.len() as u64))),
    ]
}

#[cfg(test)]
mod tests {
    use api::types::{Problem, SharedProblem};

    use super::super::{Families, written};
    use super::*;

    #[test]
    fn unknown_codes_share_a_label_and_a_host_counts_once() {
        let shared = |code: &str| SharedProblem {
            problem: Problem { code: code.into(), ..Problem::default() },
            nodes: vec!["h2".into()],
        };
        let others =
            ClusterProblems { problems: vec![shared("x"), shared("y")], ..Default::default() };
        let text = written(Families(of_peers(&others).into()));
        assert!(text.contains("{code=\"other\",severity=\"warning\"} 1\n"), "{text}");
    }
}
