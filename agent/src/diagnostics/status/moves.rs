//! Moves of volumes whose command has exited without finishing them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::error::escape_untrusted;
use api::text::some_of;
use api::types::{Problem, RunHistory};
use codes::ProblemCode;
use gossip::ClusterState;
use requests::advice::Advice;

use super::problem::problem;
use crate::state::DeploymentAges;

/// How long a move's command must have stopped renewing its record.
const RENEWAL_TIMEOUT: Duration = RunHistory::MOVE_RENEWAL_INTERVAL.saturating_mul(4);

/// Reports one problem for each command that would finish a move.
pub(super) fn problems(state: &ClusterState, ages: &DeploymentAges, now: Instant) -> Vec<Problem> {
    let mut problems = Vec::new();
    for history in state.runs.values() {
        if ages.observe_runs(history, now) < RENEWAL_TIMEOUT {
            continue;
        }
        let project = &history.project;
        let mut services_by_command = BTreeMap::<_, Vec<_>>::new();
        for (service, command) in &history.unfinished_moves {
            if state.deployment(project, service).is_some_and(|record| record.replicas > 0) {
                let services = services_by_command.entry(command).or_default();
                services.push(format!("{project}_{service}"));
            }
        }
        for (command, services) in services_by_command {
            let message = format!(
                "a volume move was interrupted, and may have left {} stopped",
                some_of(&services)
            );
            let hint = format!(
                "on a manager, run `{}` to finish it; or, to run the services where their data is, \
                 deploy the project's files with `{}`",
                escape_untrusted(command),
                Advice::new(state, project).update_command()
            );
            let subject = format!("service/{}", services[0]);
            problems.push(problem(ProblemCode::MoveInterrupted, message, &hint).subject(subject));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn move_is_reported_once_its_renewals_stop_unless_its_service_is_removed() {
        let mut cluster = Cluster::new(1);
        cluster.deployment().replicas = 1;
        let command = "overlayd volume move shop_data --to h4";
        let (ages, start) = (DeploymentAges::default(), Instant::now());
        let report = |cluster: &mut Cluster, revision, seconds| {
            let history = gossip::RunHistory {
                project: "shop".into(),
                revision,
                runs: Vec::new(),
                unfinished_moves: [("web".into(), command.into())].into(),
            };
            cluster.state.runs.insert("shop".into(), history);
            let now = start + Duration::from_secs(seconds);
            ages.track(&cluster.state, now);
            problems(&cluster.state, &ages, now)
        };
        for (revision, seconds) in [(1, 0), (2, 60), (2, 79)] {
            assert!(report(&mut cluster, revision, seconds).is_empty());
        }
        let hint = report(&mut cluster, 2, 80).remove(0).hint.expect("a hint");
        assert!(hint.contains(command), "{hint}");
        cluster.deployment().replicas = 0;
        assert!(report(&mut cluster, 2, 81).is_empty());
    }
}
