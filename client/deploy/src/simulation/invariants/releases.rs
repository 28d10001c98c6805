//! What must hold for saved releases.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use api::types::{Dialect, ReleaseId};

use crate::model::VERSION_LABEL;
use crate::release::{Manifest, Release};
use crate::simulation::outcome::{Command, Outcome};
use crate::simulation::project::File;
use crate::simulation::state::State;

/// At every moment, each release that a host knows of has a copy and a tag for each image. No
/// worker has a copy.
pub(super) fn unsafe_releases(state: &State) -> Vec<String> {
    let mut found = Vec::new();
    for (node, host) in &state.hosts {
        if state.worker == Some(node) && !host.releases.is_empty() {
            found.push(format!("worker {node} has a release"));
        }
        for id in &state.records_on(node).project.releases {
            if !state.hosts.values().any(|holder| holder.releases.contains_key(&id.digest)) {
                found.push(format!("{node} knows release {}, which has no copy", id.number));
            }
            for tag in needed_tags(state, id) {
                // Images are not sent from a worker.
                let mut managers =
                    state.hosts.iter().filter(|(name, _)| state.worker != Some(name));
                if !managers.any(|(_, manager)| manager.release_tags.contains(&tag)) {
                    found.push(format!("no manager has the tag {tag} of release {}", id.number));
                }
            }
        }
    }
    found
}

/// The tags of a release's images. They are cached, because the check follows every change.
fn needed_tags(state: &State, id: &ReleaseId) -> Vec<String> {
    thread_local!(static TAGS: RefCell<BTreeMap<String, Vec<String>>> = RefCell::default());
    let read = || {
        let mut copies = state.hosts.values().filter_map(|host| host.releases.get(&id.digest));
        let manifest = copies.find_map(|copy| Manifest::decode(id, copy.as_bytes()).ok());
        let services = manifest.iter().flat_map(|manifest| manifest.services.values());
        services.map(|service| service.image.tag("shop")).collect()
    };
    TAGS.with_borrow_mut(|tags| tags.entry(id.digest.clone()).or_insert_with(read).clone())
}

/// After a successful command, the current release describes the file and what runs.
pub(in crate::simulation) fn release_differences(
    state: &State,
    command: Command,
    file: &File,
) -> Vec<String> {
    let record = &state.records().project;
    let mut found = Vec::new();
    let is_expected = match command {
        Command::Down | Command::Remove => record.releases.is_empty(),
        Command::Up | Command::Restart => true,
        _ => !record.releases.is_empty(),
    };
    if !is_expected || (record.dialect == Dialect::Swarm) != (file.is_swarm() && !command.removes())
    {
        found.push(format!(
            "{} releases of {:?} are recorded",
            record.releases.len(),
            record.dialect
        ));
    }
    let Some(id) = record.releases.last() else { return found };
    let copy = state.hosts.values().find_map(|host| host.releases.get(&id.digest));
    let Some(Ok(Release { manifest, .. })) = copy.map(|copy| Release::decode(id, copy.as_bytes()))
    else {
        return vec![format!("release {} cannot be read", id.number)];
    };
    for (node, container) in state.containers() {
        let saved = manifest.services.get(container.service()).map(|service| &service.version);
        if saved != container.spec.labels.get(VERSION_LABEL) {
            found.push(format!("{} on {node} is not in the current release", container.name));
        }
    }
    let deploy = manifest.stack("shop").expect("a valid release").startup.deploy;
    let saved = manifest
        .services
        .iter()
        .map(|(key, service)| (key, deploy[key].replicas, service.image.name.as_str()));
    let saved = BTreeSet::from_iter(saved);
    if saved != file.services().map(|(key, _)| (key, file.replicas(key), file.image(key))).collect()
    {
        found.push(format!("the current release has {saved:?}"));
    }
    found
}

/// After a command without a lasting fault, each manager has exactly the recorded releases. Tags
/// must not block a removal, so a lasting fault may leave them on a host that a warning names.
pub(in crate::simulation) fn untidy_releases(
    run: &Outcome,
    has_lasting_fault: bool,
) -> Vec<String> {
    let state = &run.state;
    let has_warned = |node: &str| {
        run.output
            .lines()
            .any(|line| line.contains("`overlayd image prune`") && line.contains(node))
    };
    let recorded =
        BTreeSet::from_iter(state.records().project.releases.iter().map(|id| &id.digest));
    let untidy = state.hosts.iter().filter(|(node, host)| {
        state.worker != Some(node) && BTreeSet::from_iter(host.releases.keys()) != recorded
            || recorded.is_empty()
                && !host.release_tags.is_empty()
                && !(has_lasting_fault && has_warned(node))
    });
    untidy
        .map(|(node, _)| format!("the releases or tags on {node} differ from the record"))
        .collect()
}
