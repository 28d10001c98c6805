//! The gate for features that need a higher protocol level than the lowest.

use api::error::Failure;
use api::types::ApplyRequest;
use codes::ErrorCode;
use gossip::{ClusterState, Level, LevelError};

/// Checks that the cluster is at level `needed` or above. `gossip` refuses a record above the
/// cluster's level too, so call this only to fail before other work, or for a feature without such
/// a record.
///
/// # Errors
/// The cluster's level is lower. The error names the hosts to upgrade.
pub fn require(state: &ClusterState, needed: Level) -> Result<(), Failure> {
    state.require_level(needed).map_err(|error| upgrade_required(&error))
}

/// Checks the level that the services of a request need. A worker checks it too, because a manager
/// of level 6 would take a label's ports for a part of its value.
///
/// # Errors
/// A service has ports in `allow_from`, and the cluster is below level 7.
pub fn check_apply(state: &ClusterState, request: &ApplyRequest) -> Result<(), Failure> {
    let Some(service) = request.services.iter().find(|service| service.has_allowed_ports()) else {
        return Ok(());
    };
    let what = format!("service {}_{} has ports in allow_from", request.project, service.name);
    require(state, Level::PATHS).map_err(|failure| failure.within(what))
}

/// The error for a change that needs an upgrade or a higher cluster level.
pub fn upgrade_required(error: &LevelError) -> Failure {
    let hint = if error.hosts.is_empty() {
        "run overlayd cluster raise-level on a manager"
    } else {
        "upgrade overlayd on those hosts, or remove them with overlayd node rm; overlayd node ls shows each host's level"
    };
    Failure::conflict(ErrorCode::UpgradeRequired, error).hint(hint)
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    fn announce(cluster: &mut Cluster, host: usize, level: Level) {
        let id = cluster.node(host);
        let node = cluster.state.nodes.get_mut(&id).expect("a member");
        node.facts.as_mut().expect("it has facts").level = Some(level);
    }

    #[test]
    fn only_ports_in_allow_from_need_level_7() {
        let mut cluster = Cluster::new(1);
        for (entry, has_ports) in [("a=b:80", false), ("web:80", true), ("a=b:80/tcp", true)] {
            let allow_from = Some([entry.to_owned()].into());
            let services = vec![api::types::ServiceRequest { allow_from, ..Default::default() }];
            let request = ApplyRequest { services, ..ApplyRequest::default() };
            cluster.state.compatibility.level = Level::HISTORY;
            let refusal = check_apply(&cluster.state, &request).err();
            let is_refused =
                refusal.is_some_and(|failure| failure.code == ErrorCode::UpgradeRequired);
            assert_eq!(is_refused, has_ports, "{entry}");
            cluster.state.compatibility.level = Level::PATHS;
            check_apply(&cluster.state, &request).expect("it is raised");
        }
    }

    #[test]
    fn a_refusal_names_the_next_step_until_the_level_is_raised() {
        let mut cluster = Cluster::new(2);
        announce(&mut cluster, 1, Level::LOWEST);
        let refusal = require(&cluster.state, Level::PATHS).expect_err("host1 lacks the level");
        assert_eq!(refusal.code, ErrorCode::UpgradeRequired);
        assert!(refusal.message.ends_with("do not support: host1"), "{refusal:?}");
        assert!(refusal.hint.expect("a hint").starts_with("upgrade overlayd"));

        announce(&mut cluster, 1, Level::PATHS);
        let refusal = require(&cluster.state, Level::PATHS).expect_err("it is not raised");
        assert!(refusal.hint.expect("a hint").contains("raise-level"));

        cluster.state.compatibility.level = Level::PATHS;
        require(&cluster.state, Level::PATHS).expect("it is raised");
    }
}
