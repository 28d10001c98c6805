//! What the recorded runs say about a project's releases, and how a run is added to them.

use api::types::{ReleaseId, Run, RunHistory, RunOperation, RunOutcome};

/// What `stack rollback` deploys without `--to`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DefaultTarget<'a> {
    /// The last run succeeded, so the release before the current one.
    Previous,
    /// The last finished release, because this run did not finish.
    Finished(&'a ReleaseId, &'a Run),
    /// The number of the release that an unfinished rollback was deploying.
    Resumed(u32),
}

/// Returns `None` if no recorded run decides it.
pub(crate) fn default_target<'a>(
    runs: &'a [Run],
    releases: &'a [ReleaseId],
) -> Option<DefaultTarget<'a>> {
    let last = &runs[deciding_run(runs)?];
    if last.outcome == RunOutcome::Succeeded {
        return Some(DefaultTarget::Previous);
    }
    let number_from_end = |index| releases.iter().nth_back(index).map(|id| id.number);
    if let Some(target) = last.target
        && last.operation == RunOperation::Rollback
        && last.source == number_from_end(0)
        && last.target == number_from_end(1)
    {
        return Some(DefaultTarget::Resumed(target));
    }
    Some(DefaultTarget::Finished(last_finished(runs, releases)?, last))
}

/// The newest release that was deployed completely, or else the current one.
pub(crate) fn last_finished<'a>(runs: &[Run], releases: &'a [ReleaseId]) -> Option<&'a ReleaseId> {
    releases.iter().rfind(|id| is_finished(runs, id)).or(releases.last())
}

/// Whether a run has deployed the release completely.
pub(crate) fn is_finished(runs: &[Run], release: &ReleaseId) -> bool {
    !runs.iter().any(|run| left_unfinished(run, release))
}

/// Whether a run that can add services was left unfinished, and no such run has succeeded since.
pub(crate) fn may_have_added_services(runs: &[Run]) -> bool {
    unfinished_deployment(runs).is_some()
}

/// Whether an edit of single services leaves the rest of a partly deployed release undeployed.
/// `staged` are the project's releases after the edit.
pub(crate) fn edit_stays_unfinished(
    runs: &[Run],
    releases: &[ReleaseId],
    staged: &[ReleaseId],
) -> bool {
    let is_partial = releases.last().is_some_and(|current| !is_finished(runs, current));
    // Only an equal release replaces the last finished one.
    let finished = releases.iter().rfind(|id| is_finished(runs, id));
    let repeats_finished = finished.is_some_and(|id| !staged.contains(id));
    is_partial && !repeats_finished && unfinished_deployment(runs).is_some()
}

fn unfinished_deployment(runs: &[Run]) -> Option<usize> {
    let last = runs.iter().rposition(|run| {
        matches!(run.operation, RunOperation::Deploy | RunOperation::Rollback)
            && matches!(
                run.outcome,
                RunOutcome::Running | RunOutcome::Failed | RunOutcome::Succeeded
            )
    });
    last.filter(|index| runs[*index].outcome != RunOutcome::Succeeded)
}

/// Adds `run` or updates its entry, and drops the oldest entries that no decision needs.
/// A success finishes the current release, unless that `stays_unfinished`.
pub(crate) fn record(
    runs: &mut Vec<Run>,
    run: &Run,
    releases: &[ReleaseId],
    stays_unfinished: bool,
) {
    // The runs that change something are in the order in which they had the lock. One that fails
    // earlier moves to the end too, or its rollback would undo a run that has succeeded meanwhile.
    if run.outcome != RunOutcome::Preparing {
        runs.retain(|entry| entry.id != run.id || entry.outcome != RunOutcome::Preparing);
    }
    match runs.iter_mut().find(|entry| entry.id == run.id) {
        Some(entry) => entry.clone_from(run),
        None => runs.push(run.clone()),
    }
    if let Some(current) = releases.last()
        && run.outcome == RunOutcome::Succeeded
        && !stays_unfinished
    {
        let deploys_release =
            matches!(run.operation, RunOperation::Deploy | RunOperation::Rollback);
        for entry in runs.iter_mut().filter(|entry| left_unfinished(entry, current)) {
            if deploys_release || entry.operation == run.operation {
                entry.unfinished_release = None;
            }
        }
    }
    while runs.len() > RunHistory::MAX_RUNS {
        let earlier = &runs[..runs.len() - 1];
        let needed = [deciding_run(earlier), unfinished_deployment(earlier)];
        let expendable = runs.iter().enumerate().position(|(index, entry)| {
            !needed.contains(&Some(index)) && !releases.iter().any(|id| left_unfinished(entry, id))
        });
        runs.remove(expendable.unwrap_or_default());
    }
}

/// The index of the last run that a rollback would undo or resume.
fn deciding_run(runs: &[Run]) -> Option<usize> {
    let mut retried = Vec::new();
    let mut has_restarted = false;
    runs.iter().rposition(|run| match (run.operation, run.outcome) {
        // These include the rollback that is choosing its target.
        (RunOperation::Rollback, RunOutcome::Preparing | RunOutcome::Aborted) => false,
        (RunOperation::Deploy | RunOperation::Rollback, _) => true,
        // An update without a target is a restart, or has changed nothing.
        (RunOperation::Update, RunOutcome::Succeeded) if run.target.is_none() => {
            has_restarted = true;
            false
        }
        (RunOperation::Update, _) if run.target.is_none() && has_restarted => false,
        // A move, or a scaling to the same count, does not finish a deployment that failed.
        (operation, RunOutcome::Succeeded) if run.source == run.target => {
            retried.push(operation);
            false
        }
        (_, RunOutcome::Succeeded) => true,
        (operation, _) => !retried.contains(&operation),
    })
}

fn left_unfinished(run: &Run, release: &ReleaseId) -> bool {
    run.unfinished_release.as_ref() == Some(&release.digest)
}

#[cfg(test)]
mod tests {
    use RunOperation::{Deploy, Move, Rollback, Scale, Update};
    use RunOutcome::{Aborted, Failed, Preparing, RolledBack, Running, Succeeded};

    use super::*;

    /// A run's operation, source, target and outcome. A target of 0 is none.
    type Entry = (RunOperation, u32, u32, RunOutcome);

    /// The number that a rollback chooses among the releases 1 to 3.
    fn target_after(entries: &[Entry]) -> Option<u32> {
        let releases = [1, 2, 3].map(|number| ReleaseId { number, digest: number.to_string() });
        let mut runs = Vec::new();
        for (id, &(operation, source, target, outcome)) in (0..).zip(entries) {
            let run = Run {
                id,
                operation,
                source: Some(source),
                target: Some(target).filter(|number| *number > 0),
                unfinished_release: (target > source).then(|| target.to_string()),
                outcome,
                ..Run::default()
            };
            record(&mut runs, &run, &releases, false);
            assert!(runs.len() <= RunHistory::MAX_RUNS);
        }
        default_target(&runs, &releases).map(|target| match target {
            DefaultTarget::Previous => 2,
            DefaultTarget::Finished(id, _) => id.number,
            DefaultTarget::Resumed(number) => number,
        })
    }

    const DEPLOYED: Entry = (Deploy, 2, 3, Succeeded);
    const PARTLY_DEPLOYED: Entry = (Deploy, 2, 3, Failed);
    const KILLED: Entry = (Deploy, 3, 4, Running);

    #[test]
    fn only_a_success_is_undone() {
        assert_eq!(target_after(&[]), None);
        assert_eq!(target_after(&[DEPLOYED, (Rollback, 3, 3, Preparing)]), Some(2));
        for outcome in [Preparing, Running, Aborted, RolledBack, Failed] {
            assert_eq!(target_after(&[DEPLOYED, (Deploy, 3, 4, outcome)]), Some(3));
        }
    }

    #[test]
    fn partly_deployed_release_is_skipped_until_a_run_finishes_it() {
        assert_eq!(target_after(&[PARTLY_DEPLOYED, (Deploy, 3, 3, Failed)]), Some(2));
        assert_eq!(target_after(&[PARTLY_DEPLOYED, (Deploy, 3, 3, Succeeded), KILLED]), Some(3));
    }

    #[test]
    fn only_a_rollback_to_the_previous_release_is_resumed() {
        assert_eq!(target_after(&[DEPLOYED, (Rollback, 3, 2, Running)]), Some(2));
        assert_eq!(target_after(&[DEPLOYED, (Rollback, 3, 1, Running)]), Some(3));
    }

    #[test]
    fn run_without_a_release_makes_up_only_for_its_own_operation() {
        let failed_move = (Move, 3, 3, Failed);
        assert_eq!(target_after(&[DEPLOYED, failed_move]), Some(3));
        assert_eq!(target_after(&[DEPLOYED, failed_move, (Move, 3, 3, Succeeded)]), Some(2));
        assert_eq!(target_after(&[DEPLOYED, KILLED, (Scale, 3, 3, Succeeded)]), Some(3));
    }

    #[test]
    fn only_a_failed_restart_changes_the_target() {
        let failed = (Update, 3, 0, Failed);
        let succeeded = (Update, 3, 0, Succeeded);
        assert_eq!(target_after(&[DEPLOYED, failed]), Some(3));
        assert_eq!(target_after(&[DEPLOYED, failed, succeeded]), Some(2));
        assert_eq!(target_after(&[DEPLOYED, (Update, 3, 4, RolledBack), succeeded]), Some(3));
    }

    #[test]
    fn early_failure_does_not_undo_a_run_that_succeeded_meanwhile() {
        let releases = [1, 2].map(|number| ReleaseId { number, digest: number.to_string() });
        let mut runs = Vec::new();
        for (id, outcome) in [(1, Preparing), (2, Running), (2, Succeeded), (1, Aborted)] {
            record(&mut runs, &Run { id, outcome, ..Run::default() }, &releases, false);
        }
        let expected = DefaultTarget::Finished(&releases[1], &runs[1]);
        assert_eq!(default_target(&runs, &releases), Some(expected));
    }

    #[test]
    fn many_later_runs_do_not_change_the_target() {
        let followed_by = |first, later| target_after(&[vec![first], vec![later; 40]].concat());
        assert_eq!(followed_by(KILLED, (Move, 3, 3, Succeeded)), Some(3));
        assert_eq!(followed_by(PARTLY_DEPLOYED, KILLED), Some(2));
    }

    #[test]
    fn edit_stays_unfinished_only_on_top_of_a_partial_deployment() {
        let releases = [1, 2, 3].map(|number| ReleaseId { number, digest: number.to_string() });
        let stays_after = |operation, digest: &str, staged: &[ReleaseId]| {
            let unfinished_release = Some(digest.to_owned());
            let run = Run { operation, unfinished_release, outcome: Failed, ..Run::default() };
            edit_stays_unfinished(&[run], &releases[..2], staged)
        };
        assert!(stays_after(Deploy, "2", &releases));
        assert!(!stays_after(Scale, "2", &releases), "only a scaling has failed");
        assert!(!stays_after(Deploy, "unsaved", &releases), "release 2 has finished");
        assert!(!stays_after(Deploy, "2", &releases[1..]), "release 3 repeats release 1");

        let unfinished_release = Some("1".to_owned());
        let first =
            Run { operation: Deploy, unfinished_release, outcome: Failed, ..Run::default() };
        assert!(edit_stays_unfinished(&[first], &releases[..1], &releases[1..2]), "none finished");
    }
}
