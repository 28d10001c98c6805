//! Which releases are kept, and to which one `stack rollback` returns.

use super::{Run, Verdict, require};
use crate::simulation::histories::event::Event;
use crate::simulation::histories::observation::{Exit, Observation};
use crate::simulation::histories::stack::Stack;

const KEPT_RELEASES: usize = 3;

#[derive(Default)]
pub(super) struct Releases {
    /// Oldest first.
    kept: Vec<Release>,
    /// The commands that have failed since the last success.
    failures: Vec<FailedRun>,
    /// Whether the last deployment or rollback that left changes has failed.
    has_unfinished_deployment: bool,
}

struct Release {
    number: u32,
    stack: Stack,
    saved_by: Operation,
    is_finished: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Deploy,
    Rollback,
    Scale,
    Move,
}

struct FailedRun {
    operation: Operation,
    /// The target of a rollback that the next one resumes.
    resumed: Option<Stack>,
}

impl Releases {
    /// The release that is `age` before the current one.
    pub(super) fn get(&self, age: usize) -> Option<&Stack> {
        self.kept.iter().nth_back(age).map(|release| &release.stack)
    }

    /// The release that a rollback restores, with the secret that it was saved with.
    pub(super) fn restored_by(&self, event: &Event) -> Option<&Stack> {
        match (event, self.failures.last()) {
            (Event::RollbackBy(age), _) => self.get(*age),
            (Event::Rollback, Some(failure)) => failure.resumed.as_ref().or(self.last_finished()),
            (Event::Rollback, None) => self.get(1),
            _ => None,
        }
    }

    pub(super) fn follow(&mut self, run: &Run<'_>, target: &Stack, seen: &Observation) -> Verdict {
        let finished_before = self.last_finished().cloned();
        // A release stays finished if a command returns to it, however that command ends.
        let repeated = finished_before.as_ref().filter(|finished| *finished == target);
        let original = self.restored_by(run.event).or(repeated);
        let is_finished =
            self.kept.iter().any(|release| release.is_finished && Some(&release.stack) == original);
        let has_finished = self.follow_outcome(run, target);
        let current = self.kept.last().map_or(0, |release| release.number);
        if run.has_saved && self.get(0) != Some(target) {
            self.failures.iter_mut().for_each(|failure| failure.resumed = None);
            self.kept.retain(|release| release.stack != *target);
            self.kept.push(Release {
                number: current + 1,
                stack: target.clone(),
                saved_by: Operation::new(run.event),
                is_finished,
            });
        }
        if let Some(current) = self.kept.last_mut() {
            current.is_finished |= has_finished;
        }
        if self.kept.len() > KEPT_RELEASES {
            self.evict(finished_before.as_ref());
        }
        let expected = Vec::from_iter(self.kept.iter().map(|release| release.number));
        let evidence = format_args!("it has {:?}, not {expected:?}", seen.releases);
        require(seen.releases == expected, "the history has the documented releases", &evidence)
    }

    /// The last release that finished, or else the current one.
    fn last_finished(&self) -> Option<&Stack> {
        let finished = self.kept.iter().rfind(|release| release.is_finished);
        finished.map(|release| &release.stack).or(self.get(0))
    }

    /// Returns whether the command has finished the deployment of `target`.
    fn follow_outcome(&mut self, run: &Run<'_>, target: &Stack) -> bool {
        let operation = Operation::new(run.event);
        let is_rollback = operation == Operation::Rollback;
        let is_killed_early =
            matches!(run.disturbance, Some(Event::KillAt(": WriteRelease ", _))) && !run.has_saved;
        let has_begun = run.exit != Exit::Refused && !is_killed_early;
        let mut is_finished = false;
        match run.exit {
            // Without a new release, a command makes up only for its own failed attempts.
            Exit::Succeeded if !run.event.deploys_all() && self.get(0) == Some(target) => {
                self.failures.retain(|failure| failure.operation != operation);
                is_finished = self.kept.last().is_some_and(|current| current.saved_by == operation);
            }
            Exit::Succeeded => {
                self.failures.clear();
                is_finished = true;
            }
            _ if is_rollback && !has_begun => {}
            _ => {
                let resumed = self.restored_by(run.event).filter(|old| Some(*old) == self.get(1));
                self.failures.push(FailedRun { operation, resumed: resumed.cloned() });
            }
        }
        if run.event.deploys_all() && has_begun && run.exit != Exit::RolledBack {
            self.has_unfinished_deployment = run.exit != Exit::Succeeded;
        }
        let scales_partial_release = operation == Operation::Scale
            && self.has_unfinished_deployment
            && self.kept.last().is_some_and(|current| !current.is_finished);
        is_finished && !scales_partial_release
    }

    /// Drops a release that differs from a later one only in its counts, or else the oldest.
    fn evict(&mut self, protected: Option<&Stack>) {
        let versions =
            Vec::from_iter(self.kept.iter().map(|release| release.stack.without_counts()));
        let may_go = |index: &usize| Some(&self.kept[*index].stack) != protected;
        let is_repeated = |index: &usize| versions[index + 1..].contains(&versions[*index]);
        let candidates = Vec::from_iter((0..KEPT_RELEASES).filter(may_go));
        self.kept.remove(candidates.iter().copied().find(is_repeated).unwrap_or(candidates[0]));
    }
}

impl Operation {
    fn new(event: &Event) -> Self {
        match event {
            Event::Deploy(_) => Self::Deploy,
            Event::Rollback | Event::RollbackBy(_) => Self::Rollback,
            Event::Scale(..) => Self::Scale,
            _ => Self::Move,
        }
    }
}
