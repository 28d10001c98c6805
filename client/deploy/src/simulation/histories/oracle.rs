//! What the manual promises. The oracle uses none of the deployer's code and reads no record.
//!
//! It does not predict placement, nor how far an interrupted command got. It keeps the files whose
//! parts may be in force, and is exact whenever that is one file.

mod access;
mod data;
mod jobs;
mod releases;
mod servers;

use std::collections::BTreeSet;

use self::data::Data;
use self::jobs::Jobs;
use self::releases::Releases;
use super::event::Event;
use super::observation::{Exit, Observation, Server};
use super::stack::Stack;

/// A broken promise.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) rule: &'static str,
    pub(super) evidence: String,
}

pub(super) type Verdict = Result<(), Violation>;

/// A command that has ended.
pub(super) struct Run<'a> {
    pub(super) event: &'a Event,
    /// The fault that has struck it.
    pub(super) disturbance: Option<Event>,
    pub(super) exit: Exit,
    /// Whether it has reached the point at which its release is the current one.
    pub(super) has_saved: bool,
    pub(super) output: &'a str,
    /// The services that it has named with `--start-empty`.
    pub(super) start_empty: BTreeSet<String>,
    /// Those for which its refusal asks for that flag.
    pub(super) without_data: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Oracle {
    /// The last file that was deployed in full, and those of the unfinished commands since.
    files: Vec<Stack>,
    /// Whether the previous event has deployed a file in full.
    is_fresh: bool,
    before: Observation,
    /// The databases that ran on a host when it failed.
    stranded: Vec<Server>,
    releases: Releases,
    jobs: Jobs,
    data: Data,
}

impl Oracle {
    /// The stack that a command must deploy, or `None` if it must refuse.
    pub(super) fn target(&self, event: &Event) -> Option<Stack> {
        match event {
            Event::Deploy(settings) => Some(Stack::new(settings)),
            Event::Rollback => self.releases.rollback_target().cloned(),
            Event::RollbackBy(age) => self.releases.get(*age).cloned(),
            Event::Scale(key, count) => {
                let mut stack = self.releases.get(0)?.clone();
                stack.services.get_mut(key)?.replicas = *count;
                Some(stack)
            }
            _ => self.releases.get(0).cloned(),
        }
    }

    /// Whether the service runs on one other node, and `node` is usable and has no other data of it.
    pub(super) fn can_move(&self, key: &str, node: &str) -> bool {
        let is_usable = !self.before.down.contains(node) && !self.before.drained.contains(node);
        let is_single =
            self.files.iter().chain(self.releases.get(0)).all(|file| file.replicas(key) == 1);
        is_usable && is_single && self.data.can_move(key, node, &self.before)
    }

    pub(super) fn judge_command(&mut self, run: &Run<'_>, after: Observation) -> Verdict {
        if *run.event == Event::Remove {
            return self.judge_removal(run, after);
        }
        let target = self.target(run.event);
        self.check_exit(run, target.as_ref())?;
        let target = target.unwrap_or_default();
        if run.exit == Exit::Succeeded {
            servers::check_deployed(run, &target, &after)?;
        } else if matches!(run.exit, Exit::Refused | Exit::RolledBack) && self.files.len() == 1 {
            servers::check_restored(&self.before, &after)?;
        }
        self.releases.follow(run, &target, &after)?;
        self.jobs.follow(run, &target, &after)?;
        self.data.follow(run, &target, &after)?;
        self.follow_files(run, target);
        self.stranded.retain(|old| !self.is_fresh || after.down.contains(old.node));
        self.check_state(after)
    }

    pub(super) fn judge_incident(&mut self, event: &Event, after: Observation) -> Verdict {
        if std::mem::take(&mut self.is_fresh) {
            servers::check_failover(&self.files[0], &self.before, &after)?;
        }
        if let Event::HostRemoved(node) = event {
            self.data.give_up(node);
        }
        let is_stranded = |old: &mut Server| old.volume.is_some() && after.down.contains(old.node);
        self.stranded.extend(self.before.servers.extract_if(.., is_stranded));
        jobs::check_idle(&after)?;
        self.check_state(after)
    }

    pub(super) fn judge_one_off(&mut self, after: Observation) -> Verdict {
        servers::check_restored(&self.before, &after)?;
        jobs::check_idle(&after)?;
        require(
            after.releases == self.before.releases,
            "`service run` saves no release",
            &after.releases,
        )?;
        self.check_state(after)
    }

    /// `stack rm` leaves only the data.
    fn judge_removal(&mut self, run: &Run<'_>, after: Observation) -> Verdict {
        let is_gone = after.servers.is_empty() && after.releases.is_empty();
        require(run.exit == Exit::Succeeded && is_gone, "a removed stack is gone", &after.servers)?;
        *self = Self { data: std::mem::take(&mut self.data), ..Self::default() };
        self.check_state(after)
    }

    /// A command may fail only for a reason that the manual gives.
    fn check_exit(&self, run: &Run<'_>, target: Option<&Stack>) -> Verdict {
        let exit = run.exit;
        let Some(target) = target else {
            return require(exit == Exit::Refused, "a command needs its release", &exit);
        };
        let is_unsettled = self.files.len() > 1;
        let has_error = matches!(run.disturbance, Some(Event::ErrorAt(..)));
        // A rollback keeps the replacement of a container that does not work.
        let may_keep_new = is_unsettled || matches!(run.disturbance, Some(Event::Unhealthy(_)));
        let is_excused = match exit {
            Exit::Succeeded => {
                let broken = target.broken_service().filter(|key| run.event.deploys(key));
                return require(broken.is_none(), "a bad file fails", &broken);
            }
            Exit::Killed => matches!(run.disturbance, Some(Event::KillAt(..))),
            Exit::Refused | Exit::RolledBack | Exit::Unfinished if has_error => true,
            Exit::PartlyDeployed => self.data.is_unreachable(target, &self.before),
            Exit::Refused if self.data.is_barred_by_copies(run, &self.before) => true,
            Exit::Refused if self.data.is_barred_by_loss(run) => true,
            Exit::Refused if self.data.is_ambiguous(run, target, &self.before) => true,
            Exit::Refused => is_unsettled && !run.event.deploys_all(),
            Exit::RolledBack => target.broken_service().is_some(),
            Exit::Unfinished => target.broken_service().is_some() && may_keep_new,
        };
        require(is_excused, "a command fails only for a documented reason", &exit)
    }

    fn follow_files(&mut self, run: &Run<'_>, target: Stack) {
        self.is_fresh = run.exit == Exit::Succeeded && run.event.deploys_all();
        match run.exit {
            Exit::Refused => {}
            Exit::RolledBack if !run.output.contains("the rollback is partial") => {}
            Exit::Succeeded if self.is_fresh || self.files.len() == 1 => self.files = vec![target],
            // A single entry would mean that the file is deployed in full.
            _ if self.files.is_empty() => self.files = vec![target.clone(), target],
            _ => self.files.push(target),
        }
    }

    fn check_state(&mut self, observation: Observation) -> Verdict {
        servers::check_versions(&self.files, &self.stranded, &observation)?;
        access::check(&self.files, &observation)?;
        self.data.check_traffic(&self.files, &observation)?;
        self.before = observation;
        Ok(())
    }
}

fn require(holds: bool, rule: &'static str, evidence: &dyn std::fmt::Debug) -> Verdict {
    if holds { Ok(()) } else { Err(Violation { rule, evidence: format!("{evidence:?}") }) }
}
