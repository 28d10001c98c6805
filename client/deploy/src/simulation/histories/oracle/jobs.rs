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
                require(!job.completed.contains(page), "a job completes only once", started)?;
                if started.has_completed {
                    require(wanted.as_ref() == Some(page), "only the file's job runs", started)?;
                    job.completed.insert(page.clone());
                }
            }
            if is_from_files && run.exit == Exit::Succeeded {
                let has_run = wanted.iter().all(|page| job.completed.contains(page));
                require(has_run, "a new or changed job runs", &key)?;
            }
            if run.has_saved && job.current != wanted {
                job.completed = wanted.iter().cloned().collect();
                job.current = wanted;
            }
        }
        Ok(())
    }
}

/// The jobs of each saved release have completed, so only a file can bring one that is due.
pub(super) fn check_idle(seen: &Observation) -> Verdict {
    let completed = seen.job_runs.iter().find(|started| started.has_completed);
    require(completed.is_none(), "only a deployment from files runs a job", &completed)
}
