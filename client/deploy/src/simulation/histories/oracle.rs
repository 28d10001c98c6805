//! What a user needs. The oracle uses none of the deployer's code and reads no record. A line of
//! output can explain a refusal, but never excuses a wrong result.
//!
//! It does not predict placement, nor how far an interrupted command got. It keeps the files whose
//! parts may be in force, and is exact whenever that is one file.

mod access;
mod data;
mod jobs;
mod releases;
mod secrets;
mod servers;

use std::collections::BTreeSet;

use self::data::Data;
use self::jobs::Jobs;
use self::releases::Releases;
use self::secrets::Secrets;
use super::event::Event;
use super::observation::{Exit, Observation, Server};
use super::stack::Stack;

const FAILS_FOR_A_REASON: &str = "a command fails only for a good reason";

/// A broken rule.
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
    secrets: Secrets,
}

impl Oracle {
    /// The stack that a command must deploy, or `None` if it must refuse.
    pub(super) fn target(&self, event: &Event) -> Option<Stack> {
        match event {
            Event::Deploy(settings) => Some(Stack::new(settings).with_secret(self.secrets.value())),
            Event::Rollback | Event::RollbackBy(_) => {
                Some(self.releases.restored_by(event)?.with_secret(self.secrets.value()))
            }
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
            secrets::check_mounted(run, &target, &after)?;
        } else if matches!(run.exit, Exit::Refused | Exit::RolledBack) && self.files.len() == 1 {
            servers::check_restored(&self.before, &after)?;
        }
        self.releases.follow(run, &target, &after)?;
        self.jobs.follow(run, &target, &after)?;
        self.data.follow(run, &target, &self.before, &after)?;
        self.follow_files(run, target);
        self.stranded.retain(|old| !self.is_fresh || after.down.contains(old.node));
        self.check_state(after)
    }

    pub(super) fn judge_incident(&mut self, event: &Event, after: Observation) -> Verdict {
        if std::mem::take(&mut self.is_fresh) {
            servers::check_failover(&self.files[0], &self.before, &after)?;
        }
        if let Event::HostRemoved(node) = event {
            self.data.note_removal(node);
        }
        self.secrets.follow_incident(event, &after)?;
        let is_stranded = |old: &mut Server| old.volume.is_some() && after.down.contains(old.node);
        self.stranded.extend(self.before.servers.extract_if(.., is_stranded));
        jobs::check_idle(&after)?;
        self.check_state(after)
    }

    /// Judges a task, a change of the secret, or a deployment of the second project.
    pub(super) fn judge_aside(&mut self, run: &Run<'_>, after: Observation) -> Verdict {
        let is_calm = run.disturbance.is_none() && after.down.is_empty() && self.files.len() <= 1;
        let is_possible = match *run.event {
            Event::RunOneOff(key) => self.data.is_complete(key, &self.before),
            Event::RemoveSecret => {
                self.secrets.value().is_some() && !self.files.iter().any(Stack::needs_secret)
            }
            _ => true,
        };
        let may_fail = match *run.event {
            // Some manager that is up has the store.
            Event::SetSecret(_) => run.disturbance.is_some(),
            _ => !is_calm || !is_possible,
        };
        require(run.exit == Exit::Succeeded || may_fail, FAILS_FOR_A_REASON, &run.exit)?;
        self.secrets.follow(run, self.releases.get(0), &after)?;
        servers::check_restored(&self.before, &after)?;
        jobs::check_idle(&after)?;
        require(
            after.releases == self.before.releases,
            "only a deployment saves a release",
            &after.releases,
        )?;
        self.check_state(after)
    }

    /// `stack rm` leaves only the data and the stored secrets.
    fn judge_removal(&mut self, run: &Run<'_>, after: Observation) -> Verdict {
        let is_gone = after.servers.is_empty() && after.releases.is_empty();
        require(run.exit == Exit::Succeeded && is_gone, "a removed stack is gone", &after.servers)?;
        let Self { data, secrets, before, .. } = std::mem::take(self);
        *self = Self { data, secrets, before, ..Self::default() };
        self.check_state(after)
    }

    /// Otherwise a deployer that refuses everything would lose no data.
    fn check_exit(&self, run: &Run<'_>, target: Option<&Stack>) -> Verdict {
        let exit = run.exit;
        let Some(target) = target else {
            return require(exit == Exit::Refused, "a command needs its release", &exit);
        };
        if target.needs_secret() && target.secret.is_none() {
            let has_failed = matches!(exit, Exit::Refused | Exit::Killed);
            return require(has_failed, "a removed secret is not deployed", &exit);
        }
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
            Exit::PartlyDeployed => {
                // Only a whole deployment prunes, and only a service with replicas needs its hosts.
                let is_pruned = |key: &str| {
                    run.event.deploys_all() && self.files.iter().any(|file| file.replicas(key) > 0)
                };
                let mut unreachable = self.data.unreachable(&self.before);
                unreachable.any(|key| target.services.contains_key(key) || is_pruned(key))
            }
            Exit::Refused if self.data.is_barred_by_copies(run, &self.before) => true,
            Exit::Refused if self.data.is_barred_by_loss(run, &self.before) => true,
            Exit::Refused if self.data.is_ambiguous(run, target, &self.before) => true,
            Exit::Refused => is_unsettled && !run.event.deploys_all(),
            Exit::RolledBack => target.broken_service().is_some(),
            Exit::Unfinished => target.broken_service().is_some() && may_keep_new,
        };
        require(is_excused, FAILS_FOR_A_REASON, &exit)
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
        servers::check_bound(&self.files, &observation)?;
        self.data.observe(&self.files, &self.before, &observation)?;
        self.secrets.check(&observation)?;
        self.before = observation;
        Ok(())
    }
}

fn require(holds: bool, rule: &'static str, evidence: &dyn std::fmt::Debug) -> Verdict {
    if holds { Ok(()) } else { Err(Violation { rule, evidence: format!("{evidence:?}") }) }
}
