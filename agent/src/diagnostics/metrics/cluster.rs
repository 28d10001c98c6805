//! Metrics about the whole cluster as this host sees it: backends, what operators have set, and the
//! problems of other hosts.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{ClusterProblems, FailoverStatus, StandbyState};
use codes::ProblemCode;
use gossip::service::Service;
use gossip::{ClusterState, Members};

use super::Family;
use crate::diagnostics::status::backends::{ServiceHealth, State};
use crate::diagnostics::status::{compaction, maintenance};

/// The backend metrics of each service. States without backends are omitted, except `ready`, so a
/// healthy service has two series.
pub(super) fn of_backends(services: &[ServiceHealth]) -> [Family; 2] {
    // Aggregate by name, because two services can have the same name after a partition.
    let mut backends = BTreeMap::<_, u64>::new();
    let mut available = BTreeMap::<_, u64>::new();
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
            "1 if the service has a ready backend, 0 if it is down; absent while it is new, or starts in an update",
        )
        .by("service", available),
    ]
}

/// The metrics of each service that fails over. States without standbys are omitted, except
/// `running`, so that a failover changes an existing series.
pub(super) fn of_failover(services: &[(&Service, FailoverStatus)]) -> [Family; 2] {
    let named: Vec<_> = services.iter().map(|(service, status)| (service.name(), status)).collect();
    let mut standbys = BTreeMap::<_, u64>::new();
    for (name, status) in &named {
        standbys.entry([name.as_str(), StandbyState::Running.as_str()]).or_default();
        for standby in &status.standbys {
            *standbys.entry([name.as_str(), standby.state.as_str()]).or_default() += 1;
        }
    }
    let critical = named.iter().map(|(name, status)| (name, status.critical_nodes.len() as u64));
    [
        Family::gauge(
            "service_standbys",
            "Standbys as seen from this host, by state: `idle`, `running`, `pending`, `no_address`, `missing`, `failed` or `unavailable`",
        )
        .by_two("service", "state", standbys),
        Family::gauge(
            "service_critical_nodes",
            "Nodes whose failure the service's standbys could not cover; absent without `failover`",
        )
        .by("service", critical),
    ]
}

pub(super) fn of_settings(state: &ClusterState) -> [Family; 4] {
    let named = state.networks.values().filter(|network| network.conflict.is_none());
    let isolated: BTreeMap<_, _> = named
        .map(|network| (&network.settings.name, u64::from(network.settings.isolated)))
        .collect();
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
    use api::types::{Problem, SharedProblem, StandbyStatus};

    use super::super::{Families, written};
    use super::*;

    #[test]
    fn running_standbys_have_a_series_before_any_failover() {
        let mut cluster = desired::testing::Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        let (node, container) = ("h2".into(), "c1".into());
        let standbys = vec![StandbyStatus { node, container, state: StandbyState::Idle }; 2];
        let status = FailoverStatus { standbys, critical_nodes: vec!["h1".into()] };
        let text =
            written(Families(of_failover(&[(&cluster.state.services[&web], status)]).into()));
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                r#"overlayd_service_standbys{service="web",state="idle"} 2"#,
                r#"overlayd_service_standbys{service="web",state="running"} 0"#,
                r#"overlayd_service_critical_nodes{service="web"} 1"#,
            ]
        );
    }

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
