//! The gate for features that need a higher protocol level than the lowest.

use api::error::Failure;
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
