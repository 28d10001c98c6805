//! Which value of the secret is stored, on which managers, and which one is mounted.

use std::collections::BTreeSet;

use super::{Run, Verdict, require};
use crate::simulation::histories::event::Event;
use crate::simulation::histories::observation::{Exit, Observation};
use crate::simulation::histories::stack::Stack;

const SURVIVES: &str = "a secret survives the loss of any one manager";

#[derive(Default)]
pub(super) struct Secrets {
    value: Option<u32>,
    /// The managers that were up during the last change, and those that were added since.
    holders: BTreeSet<&'static str>,
}

impl Secrets {
    pub(super) fn value(&self) -> Option<u32> {
        self.value
    }

    /// `current` is the current release.
    pub(super) fn follow(
        &mut self,
        run: &Run<'_>,
        current: Option<&Stack>,
        seen: &Observation,
    ) -> Verdict {
        let wanted = match *run.event {
            Event::SetSecret(value) => Some(value),
            Event::RemoveSecret => None,
            _ => return Ok(()),
        };
        // An interrupted change may have taken effect.
        if run.exit != Exit::Succeeded && (seen.secret != wanted || self.value == wanted) {
            return Ok(());
        }
        let is_in_use = current.is_some_and(Stack::needs_secret);
        require(wanted.is_some() || !is_in_use, "a secret in use is not removed", &run.exit)?;
        self.value = wanted;
        self.holders = &seen.managers - &seen.down;
        Ok(())
    }

    pub(super) fn follow_incident(&mut self, event: &Event, seen: &Observation) -> Verdict {
        match *event {
            Event::HostRemoved(node) => _ = self.holders.remove(node),
            Event::AddManager(node) => {
                self.holders.insert(node);
                self.check(seen)?;
                let holders = &seen.release_holders;
                require(holders.contains(node), "an added manager has the release", holders)?;
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn check(&self, seen: &Observation) -> Verdict {
        let evidence = format_args!("it has {:?}, not {:?}", seen.secret, self.value);
        require(seen.secret == self.value, "the store has the acknowledged value", &evidence)?;
        let lacking = &self.holders - &seen.secret_holders;
        require(lacking.is_empty(), SURVIVES, &format_args!("{lacking:?} cannot supply it"))
    }
}

/// Checks a successful command. A replaced password may have been revoked or leaked.
pub(super) fn check_mounted(run: &Run<'_>, target: &Stack, seen: &Observation) -> Verdict {
    for (key, service) in target.services.iter().filter(|(key, _)| run.event.deploys(key)) {
        let wanted = target.secret.filter(|_| service.has_secret);
        for server in seen.running(key) {
            let evidence = format_args!("{key} has {:?}, not {wanted:?}", server.secret);
            let rule = "a deployment or a rollback mounts the current secret";
            require(server.secret == wanted, rule, &evidence)?;
        }
    }
    Ok(())
}
