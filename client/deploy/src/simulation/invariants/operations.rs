//! What a successful command must achieve that its file does not state.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::model::SLOT_LABEL;
use crate::simulation::outcome::Command;
use crate::simulation::project::File;
use crate::simulation::state::State;

pub(in crate::simulation) fn operation_differences(
    before: &State,
    state: &State,
    command: Command,
    file: &File,
) -> Vec<String> {
    let count = |host: &str| state.replicas().filter(|(node, _)| *node == host).count();
    let is_done = match command {
        Command::Restart => {
            let latest = before.containers().filter_map(|(_, old)| old.started).max();
            state.containers().all(|(_, container)| {
                !container.is_active(Instant::now()) || container.started > latest
            })
        }
        Command::Rebalance => {
            let fewest = state.hosts.keys().map(|host| count(host)).min().unwrap_or_default();
            state.hosts.keys().all(|host| count(host) <= fewest + 1)
        }
        Command::Vacate => count("h2") == 0,
        _ => true,
    };
    let mut found = Vec::from_iter((!is_done).then(|| format!("{command:?} has left work undone")));
    for (key, _) in file.services().filter(|_| file.is_swarm()) {
        let slots: BTreeMap<u32, String> = (state.replicas())
            .filter(|(_, container)| container.service() == key)
            .filter_map(|(node, own)| {
                Some((own.spec.labels.get(SLOT_LABEL)?.parse().ok()?, node.into()))
            })
            .collect();
        let recorded = &state.records().deployments[key].slots;
        if slots.len() != file.replicas(key) as usize || *recorded != slots {
            found.push(format!("{key} has the slots {slots:?}, and records {recorded:?}"));
        }
    }
    found
}
