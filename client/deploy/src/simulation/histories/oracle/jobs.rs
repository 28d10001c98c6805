//! How often each job runs.

use std::collections::{BTreeMap, BTreeSet};

use super::{Run, Verdict, require};
use crate::simulation::histories::event::Event;
use crate::simulation::histories::observation::{Exit, Observation};
use crate::simulation::histories::stack::{JOBS, Stack};

#[derive(Default)]
pub(super) struct Jobs(BTreeMap<&'static str, Job>);

#[derive(Default)]
struct Job {
    /// Its version in the current release.
    current: Option<String>,
    /// The versions that have completed since that last changed.
    completed: BTreeSet<String>,
    /// Those of them that a command may have replaced before it was interrupted in its clean-up.
    repeatable: BTreeSet<String>,
    /// Whether an unfinished command may have added the job, so that its removal is a change.
    may_be_added: bool,
    /// Whether a rollback has removed it before any release had it, so `--prune` finds nothing.
    is_undone: bool,
}

impl Jobs {
    pub(super) fn follow(&mut self, run: &Run<'_>, target: &Stack, seen: &Observation) -> Verdict {
        let is_from_files = matches!(run.event, Event::Deploy(_));
        if !is_from_files {
            check_idle(seen)?;
        }
        for key in JOBS {
            let job = self.0.entry(key).or_default();
            let wanted = target.page(key);
            for started in seen.job_runs.iter().filter(|started| started.service == key) {
                let page = &started.page;
                let is_due = !job.completed.contains(page) || job.repeatable.contains(page);
                require(is_due, "a job completes only once", started)?;
                if started.has_completed {
                    require(wanted.as_ref() == Some(page), "only the file's job runs", started)?;
                    job.completed.insert(page.clone());
                    job.repeatable.remove(page);
                }
            }
            if is_from_files && run.exit == Exit::Succeeded {
                let has_run = wanted.iter().all(|page| job.completed.contains(page));
                require(has_run, "a new or changed job runs", &key)?;
            }
            let is_done = !is_from_files || wanted.iter().all(|page| job.completed.contains(page));
            if is_done && may_have_reached_clean_up(run, target, seen) {
                let others = job.completed.iter().filter(|page| Some(*page) != wanted.as_ref());
                job.repeatable.extend(others.cloned());
                job.may_be_added |= job.current.is_none() && wanted.is_some();
            }
            job.may_be_added |= job.is_undone && wanted.is_some();
            let is_removed = wanted.is_none() && run.event.deploys_all() && run.exit.has_saved();
            job.is_undone |= is_removed && !is_from_files && !job.completed.is_empty();
            if job.may_be_added && is_removed {
                job.repeatable.clone_from(&job.completed);
            }
            if run.exit.has_saved() && run.event.deploys_all() {
                job.repeatable.retain(|page| Some(page) != wanted.as_ref());
            }
            let is_pruned = is_removed && !job.is_undone;
            if run.exit.has_saved() && (job.current != wanted || is_pruned) {
                job.completed = wanted.iter().cloned().collect();
                job.repeatable.clear();
                job.may_be_added = false;
                job.is_undone = false;
                job.current = wanted;
            }
        }
        Ok(())
    }
}

/// Whether a command was interrupted, although no old version of its servers gets traffic.
fn may_have_reached_clean_up(run: &Run<'_>, target: &Stack, seen: &Observation) -> bool {
    let is_updated = |key: &&str| {
        seen.serving(key).all(|server| Some(&server.page) == target.page(key).as_ref())
    };
    matches!(run.exit, Exit::Killed | Exit::Unfinished) && target.services.keys().all(is_updated)
}

/// The jobs of each saved release have completed, so only a file can bring one that is due.
pub(super) fn check_idle(seen: &Observation) -> Verdict {
    let completed = seen.job_runs.iter().find(|started| started.has_completed);
    require(completed.is_none(), "only a deployment from files runs a job", &completed)
}
