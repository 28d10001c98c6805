//! Whether a release may be installed into a running cluster.
//!
//! `deploy/check-upgrade.sh` applies the same rules on each host. Here they stop a command before it
//! has changed the first host.

use api::error::Failure;
use api::types::{Cluster, Status};
use codes::{ErrorCode, ProblemCode};
use gossip::Level;

use super::version::Version;

/// The oldest release that later ones upgrade. Its own installation is the remedy for an older one,
/// and is never refused.
const OLDEST_SERIES: (u64, u64) = (0, 5);
const RAISE_LEVEL: &str =
    "upgrade every host to 0.5.0, then run `overlayd cluster raise-level` on a manager";

/// Checks that this release supports the cluster's protocol level.
///
/// # Errors
/// The level is below [`Level::LOWEST`]. The error names the remedy.
pub fn require_lowest_level(cluster: &Cluster) -> Result<(), Failure> {
    if cluster.level >= Some(Level::LOWEST.0) {
        return Ok(());
    }
    let message = format!("the cluster is below protocol level {}", Level::LOWEST);
    Err(Failure::conflict(ErrorCode::UpgradeRequired, message).hint(RAISE_LEVEL))
}

/// Fails unless `target` supports the cluster's protocol level.
pub(super) fn check_cluster(target: &Version, cluster: &Cluster) -> Result<(), Failure> {
    if target.series() <= OLDEST_SERIES {
        return Ok(());
    }
    require_lowest_level(cluster)
        .map_err(|failure| failure.within(format!("cannot install {target}")))
}

/// Fails unless `target` can replace the agent that reports `status`.
pub(super) fn check_agent(target: &Version, host: &str, status: &Status) -> Result<(), Failure> {
    if target.series() <= OLDEST_SERIES {
        return Ok(());
    }
    if let Some(cluster) = &status.cluster {
        check_cluster(target, cluster)?;
    }
    let Some(running) = Version::parse(&status.version) else { return Ok(()) };
    let refusal = Failure::new(format!("cannot upgrade {host} to {target}"));
    if running.series() < OLDEST_SERIES {
        return Err(refusal.because_of(format!("its agent runs {running}")).hint(RAISE_LEVEL));
    }
    // The problem does not name the keeper's version. Beside a later agent, it is recent enough.
    let has_other_keeper =
        status.problems.iter().any(|problem| problem.code == ProblemCode::KeeperVersion.as_str());
    if running.series() == OLDEST_SERIES && has_other_keeper {
        return Err(refusal
            .because_of("it reports keeper_version, so its keeper may be from before 0.5.0")
            .hint(format!("run `systemctl restart overlayd-keeper` on {host}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::types::Problem;
    use serde_json::json;

    use super::*;

    fn agent(version: &str, level: Option<u16>) -> Status {
        let cluster = level.map(|level| json!({"id": "c", "name": "test", "level": level}));
        let cluster = cluster.map(|cluster| serde_json::from_value(cluster).expect("a cluster"));
        Status { version: version.into(), cluster, ..Status::default() }
    }

    fn with_other_keeper(status: Status) -> Status {
        Status { problems: vec![Problem::new(ProblemCode::KeeperVersion, "other")], ..status }
    }

    fn remedy(target: &str, status: &Status) -> Option<String> {
        let target = Version::parse(target).expect("a version");
        check_agent(&target, "h2", status).err().map(|failure| failure.hint.expect("a remedy"))
    }

    #[test]
    fn old_agent_level_or_keeper_admits_only_the_release_of_the_remedy() {
        for (status, command) in [
            (agent("0.4.0", None), "cluster raise-level"),
            (agent("0.5.0", Some(5)), "cluster raise-level"),
            (with_other_keeper(agent("0.5.0", Some(6))), "restart overlayd-keeper` on h2"),
        ] {
            let remedy_for_later = remedy("0.6.0-rc.1", &status);
            assert!(remedy_for_later.is_some_and(|hint| hint.contains(command)), "{status:?}");
            assert_eq!(remedy("0.5.0", &status), None);
        }
    }

    #[test]
    fn unjoined_or_current_agent_is_upgraded() {
        for status in [
            agent("0.5.0", None),
            agent("0.5.0", Some(6)),
            with_other_keeper(agent("0.6.0", Some(6))),
        ] {
            assert_eq!(remedy("0.6.0", &status), None, "{status:?}");
        }
    }
}
