//! What the files that are in effect say about a container's traffic.
//!
//! They are the last file that was deployed, and those of the unfinished runs since. A container
//! may do what all of them allow, and nothing that none allows. It keeps a restriction of its own
//! file until a later file lifts it.

use std::collections::BTreeSet;
use std::rc::Rc;

use tokio::time::Instant;

use crate::model::VERSION_LABEL;
use crate::simulation::access::{
    List, allowed_clients, allowed_destinations, sum, with_network_lists,
};
use crate::simulation::applied::{AppliedFile, FilesInEffect};
use crate::simulation::docker::Container;
use crate::simulation::outcome::Outcome;
use crate::simulation::project::File;
use crate::simulation::state::{State, pin};

/// What a list restricts.
#[derive(Clone, Copy, Debug)]
enum Subject<'a> {
    Destinations,
    ClientsOn(&'a str),
    Sources,
}

impl FilesInEffect {
    /// The files while a command deploys `file`.
    pub(super) fn during(state: &State, file: &File) -> Self {
        let versions = state.containers().map(|(_, container)| version(container)).collect();
        let mut files = state.files.clone();
        files.0.push(Rc::new(AppliedFile { request: file.input.request.clone(), versions }));
        files
    }

    /// The files after that command.
    pub(in crate::simulation) fn after(outcome: &Outcome, file: &File) -> Self {
        if is_rolled_back(outcome) {
            return outcome.state.files.clone();
        }
        let mut files = Self::during(&outcome.state, file);
        if matches!(outcome.result, Some(Ok(()))) {
            files.0.drain(..files.0.len() - 1);
        }
        files
    }

    pub(super) fn violations(&self, state: &State) -> Vec<String> {
        let mut found = Vec::new();
        for (node, container) in state.containers() {
            if !container.is_active(Instant::now()) {
                continue;
            }
            let mut check = |subject, enforced: &List| {
                if let Some(fault) = self.compare(container, subject, enforced) {
                    found.push(format!("{subject:?} of {} on {node}: {fault}", container.name));
                }
            };
            check(Subject::Destinations, &allowed_destinations(state, node, container));
            for name in &container.spec.networks {
                check(Subject::ClientsOn(name), &allowed_clients(state, node, container, name));
            }
            // Each host filters the connections to its own published ports.
            let key = container.service();
            for viewer in state.hosts.keys().filter(|_| self.has_sources()) {
                let mut backends = state.backends(key, viewer).into_iter();
                if backends.any(|seen| seen.gets_traffic && seen.container.id == container.id) {
                    check(Subject::Sources, &state.records_on(viewer).services[key].sources);
                }
            }
        }
        found
    }

    fn has_sources(&self) -> bool {
        self.0.iter().flat_map(|file| &file.request.services).any(|service| service.has_sources())
    }

    fn compare(
        &self,
        container: &Container,
        subject: Subject<'_>,
        enforced: &List,
    ) -> Option<String> {
        let stated = |files: &[Rc<AppliedFile>]| {
            Vec::from_iter(files.iter().filter_map(|file| file.list(container.service(), subject)))
        };
        let lists = stated(&self.0);
        let entries = sum(&lists)?;
        let Some(enforced) = enforced else {
            let own = self.0.iter().position(|file| file.versions.contains(&version(container)));
            let since = stated(&self.0[own.unwrap_or(self.0.len() - 1)..]);
            return since.iter().all(Option::is_some).then(|| "unrestricted".into());
        };
        if let Some(entry) = enforced.difference(&entries).next() {
            return Some(format!("{entry} is allowed, but by no file"));
        }
        let mut denied = entries.difference(enforced);
        let entry =
            denied.find(|entry| lists.iter().flatten().all(|list| list.contains(*entry)))?;
        Some(format!("{entry} is denied, but by no file"))
    }
}

impl AppliedFile {
    /// The list that the file gives a service's containers, if it has that service.
    fn list(&self, key: &str, subject: Subject<'_>) -> Option<List> {
        let service = self.request.services.iter().find(|service| service.name == key)?;
        let networks = self.request.networks.iter();
        let networks = networks.filter(|network| service.networks.contains_key(&network.name));
        Some(match subject {
            Subject::Sources => service.sources.clone(),
            Subject::Destinations => {
                let shared = sum(networks.map(|network| &network.allow_to));
                with_network_lists(service.allow_to.clone(), shared)
            }
            Subject::ClientsOn(name) => {
                let has_moved = !service.networks.contains_key(name);
                let mut deciding = networks.filter(|network| has_moved || network.name == name);
                let is_isolated = deciding.all(|network| network.isolated);
                service.allow_from.clone().or(is_isolated.then(BTreeSet::new))
            }
        })
    }
}

/// What a run has left changed, although it claims a complete rollback or does not name it.
pub(in crate::simulation) fn unrestored(before: &State, outcome: &Outcome) -> Vec<String> {
    let Outcome { state, output, .. } = outcome;
    let old = before.records();
    let new = state.records();
    let is_partial = output.contains("only partly rolled back");
    let mut found = Vec::new();
    for (name, network) in new.networks.iter().filter(|_| is_partial || is_rolled_back(outcome)) {
        let is_named = output.lines().any(|line| line.contains(name) && line.contains(" stay"));
        if old.networks.get(name) != Some(network) && !(is_partial && is_named) {
            found.push(format!("network {name} is not restored"));
        }
    }
    // A rollback also removes the weights and the containers that an unfinished run has left.
    let (true, [file]) = (is_rolled_back(outcome), &before.files.0[..]) else { return found };
    if old.services != new.services {
        found.push("the definitions are not restored".into());
    }
    if old.services.keys().any(|key| pin(old, key) != pin(new, key)) {
        found.push("the pins are not restored".into());
    }
    for (node, container) in state.containers() {
        let mut lists = vec![(Subject::Destinations, allowed_destinations(state, node, container))];
        for name in &container.spec.networks {
            lists.push((Subject::ClientsOn(name), allowed_clients(state, node, container, name)));
        }
        for (subject, enforced) in lists {
            if file.list(container.service(), subject).is_some_and(|list| list != enforced) {
                found.push(format!("{subject:?} of {} on {node}: not restored", container.name));
            }
        }
    }
    found
}

fn is_rolled_back(outcome: &Outcome) -> bool {
    outcome.output.contains("failed and was rolled back")
}

fn version(container: &Container) -> Option<String> {
    container.spec.labels.get(VERSION_LABEL).cloned()
}
