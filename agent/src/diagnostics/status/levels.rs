//! Notices and problems about protocol levels and mixed versions.

use std::collections::BTreeMap;

use api::text::some_of;
use api::types::Problem;
use codes::ProblemCode;
use gossip::{ClusterState, Level, Members};

use super::problem::problem;
use crate::cluster::levels::{UPGRADE_THIS, supported_by_all};

/// Reports mixed versions, and a protocol level that can be raised. Both are normal during an
/// upgrade.
pub(super) fn notices(state: &ClusterState) -> Vec<String> {
    let mut builds = BTreeMap::<_, Vec<_>>::new();
    for node in state.nodes.values() {
        if let Some((facts, level)) = node.facts.as_ref().zip(node.level()) {
            builds.entry((level, &facts.version)).or_default().push(node.id);
        }
    }
    let mut notices = Vec::new();
    if builds.len() > 1 {
        let describe = |((level, version), nodes): ((Level, &String), Vec<_>)| {
            format!("{version} (level {level}) on {}", some_of(&state.node_names(nodes)))
        };
        let builds: Vec<_> = builds.into_iter().map(describe).collect();
        notices.push(format!("the cluster runs mixed versions: {}", builds.join("; ")));
    }
    let level = state.level();
    let supported = supported_by_all(state);
    if supported > level {
        notices.push(format!(
            "every host supports protocol level {supported}, and the cluster is at level {level}; once you no longer need to roll back, run `overlayd cluster raise-level` on a manager"
        ));
    }
    notices
}

/// Members that are too old for the cluster, and records that are too new for this host.
pub(super) fn problems(state: &ClusterState, members: &Members) -> Vec<Problem> {
    let mut problems = Vec::new();
    let level = state.level();
    let refused = members.0.iter().filter(|(_, member)| member.outdated.is_some());
    let refused = state.node_names(refused.map(|(id, _)| *id));
    if !refused.is_empty() {
        let message = format!(
            "overlayd on {} is below the cluster's protocol level {level}, so this host exchanges neither records nor traffic with it",
            some_of(&refused)
        );
        problems.push(problem(ProblemCode::MemberOutdated, message, UPGRADE_THEM));
    }
    // Only its facts show a member that is down, or to which this host has no direct path.
    let is_refused = |id| members.0.get(id).is_some_and(|member| member.outdated.is_some());
    let unsupported = state.members_below(Level::LOWEST);
    let unsupported = unsupported.filter(|node| node.facts.is_some() && !is_refused(&node.id));
    let unsupported = state.node_names(unsupported.map(|node| node.id));
    if !unsupported.is_empty() {
        let message = format!(
            "overlayd on {} is below protocol level {}, so this host cannot connect to it",
            some_of(&unsupported),
            Level::LOWEST
        );
        problems.push(problem(ProblemCode::MemberOutdated, message, UPGRADE_THEM));
    }
    if level > Level::CURRENT {
        let message = format!(
            "the cluster is at protocol level {level}, and this overlayd supports only level {}: other hosts refuse it",
            Level::CURRENT
        );
        problems.push(problem(ProblemCode::UpgradeRequired, message, UPGRADE_THIS));
    }
    let suspended = state.vni_holders().filter(|network| state.is_suspended(network.id));
    let suspended: Vec<_> = suspended.map(|network| network.settings.name.clone()).collect();
    if let Some(first) = state.compatibility.unsupported.first() {
        let message = format!(
            "{} wrote a restriction that this overlayd does not understand (record kind {}); networks suspended on this host: {}",
            state.node_name(first.record.origin),
            first.record.kind,
            if suspended.is_empty() { "none".into() } else { some_of(&suspended) }
        );
        problems.push(problem(ProblemCode::UpgradeRequired, message, UPGRADE_THIS));
    }
    problems
}

const UPGRADE_THEM: &str = "upgrade overlayd there, or remove the host: overlayd node rm NAME";

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    fn runs(cluster: &mut Cluster, n: usize, version: &str, level: Level) {
        let id = cluster.node(n);
        let node = cluster.state.nodes.get_mut(&id).expect("a member");
        let facts = node.facts.as_mut().expect("facts");
        facts.version = version.into();
        facts.level = Some(level);
    }

    #[test]
    fn status_follows_an_upgrade() {
        let mut cluster = Cluster::new(3);
        let codes = |cluster: &Cluster| -> Vec<_> {
            problems(&cluster.state, &Members::default()).into_iter().map(|p| p.code).collect()
        };
        runs(&mut cluster, 0, "0.6.0", Level::PATHS);
        runs(&mut cluster, 1, "0.5.0", Level::LOWEST);
        runs(&mut cluster, 2, "0.4.0", Level(5));
        assert_eq!(codes(&cluster), ["member_outdated"]);
        let mixed = "the cluster runs mixed versions: 0.4.0 (level 5) on host2; 0.5.0 (level 6) on host1; 0.6.0 (level 7) on host0";
        assert_eq!(notices(&cluster.state), [mixed]);

        runs(&mut cluster, 1, "0.6.0", Level::PATHS);
        runs(&mut cluster, 2, "0.6.0", Level::PATHS);
        assert!(codes(&cluster).is_empty());
        assert!(matches!(&notices(&cluster.state)[..], [only] if only.contains("raise-level")));

        cluster.state.compatibility.level = Level::PATHS;
        assert!(notices(&cluster.state).is_empty());
        cluster.state.compatibility.level = Level(Level::CURRENT.0 + 1);
        assert_eq!(codes(&cluster), ["upgrade_required"]);
    }

    #[test]
    fn a_long_list_of_hosts_is_abridged() {
        let names: Vec<_> = (0..12).map(|n| n.to_string()).collect();
        assert_eq!(some_of(&names[..10]), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9");
        assert_eq!(some_of(&names), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 2 more");
    }
}
