//! What must hold for the containers that the deployment records name.

use api::types::Standby;
use tokio::time::Instant;

use crate::model::ContainerIds;
use crate::simulation::project::File;
use crate::simulation::state::{State, active_network};

/// The standbys that their agents may start now, although they could not serve. Also the updates
/// that the agents do not know about.
pub(super) fn unsafe_standbys(state: &State) -> Vec<String> {
    let mut found = Vec::new();
    for (node, host) in &state.hosts {
        let records = state.records_on(node);
        for removed in host.removed.iter().filter(|removed| records.lists(removed)) {
            if !host.pruned.contains(&removed.short_id()) {
                found.push(format!("{} on {node} was removed while listed", removed.name));
            }
        }
        for standby in host.containers.iter().filter(|standby| records.lists(standby)) {
            let Some(definition) = records.services.get(standby.service()) else { continue };
            let mut targets = definition.ports.iter().map(|port| port.target.to_string());
            if targets.any(|target| target != standby.variable("PORT"))
                || active_network(definition)
                    .is_none_or(|name| !standby.spec.networks.contains(name))
            {
                found.push(format!("{} on {node} is listed with another contract", standby.name));
            }
            let has_just_stopped = state.containers().any(|(_, other)| {
                other.service() == standby.service()
                    && !other.is_standby()
                    && other.stopped == Some(Instant::now())
            });
            if has_just_stopped && !records.is_updating(standby.service()) {
                found.push(format!("{node} takes a stop of {} for a failure", standby.service()));
            }
        }
    }
    found
}

/// The ways in which the records differ from the containers, after a run from `before` has deployed
/// `file` or has rolled back to it.
pub(in crate::simulation) fn record_differences(
    before: &State,
    state: &State,
    file: &File,
) -> Vec<String> {
    let records = state.records();
    let mut found = Vec::new();
    for (node, standby) in state.containers().filter(|(_, container)| container.is_standby()) {
        if !records.lists(standby) || standby.page() != file.page(standby.service()) {
            found.push(format!("standby {} on {node} is unlisted or outdated", standby.name));
        }
    }
    for (key, record) in &records.deployments {
        let wanted = file.fails_over(key).then(|| file.replicas(key) as usize);
        let listed = record.failover.as_ref().map(|failover| &failover.standbys);
        let was_pruned = |Standby { node, container }: &Standby| {
            before.hosts[&**node].pruned.contains(container)
        };
        let has_right_standbys = match (listed, wanted) {
            (Some(listed), Some(most)) if state.hosts.len() > 2 => {
                listed.len() <= most && covers_every_host(state, key, listed)
            }
            // On two hosts, each replica needs its own standby.
            _ => listed.map(Vec::len) == wanted,
        };
        if records.is_updating(key)
            || !has_right_standbys
            || listed.into_iter().flatten().any(was_pruned)
        {
            found.push(format!("the failover of {key} is {:?}", record.failover));
        }
        let mut replicas = ContainerIds::new();
        for (node, replica) in state.replicas().filter(|(_, container)| container.service() == key)
        {
            replicas.entry(node.to_owned()).or_default().insert(replica.short_id());
        }
        // A prune may remove a finished job at any time.
        if !file.page(key).contains("job") && record.containers != replicas {
            found.push(format!("{key} has {replicas:?}, but records {:?}", record.containers));
        }
    }
    found
}

/// Whether the standbys on the other hosts can replace the replicas of any one host.
fn covers_every_host(state: &State, key: &str, standbys: &[Standby]) -> bool {
    state.hosts.keys().all(|failed| {
        let lost =
            state.replicas().filter(|(node, replica)| node == failed && replica.service() == key);
        let remaining = standbys.iter().filter(|standby| standby.node != *failed);
        lost.count() <= remaining.count()
    })
}
