//! The rows that clients and tasks write between two events. Each counts as acknowledged.

use std::collections::BTreeSet;

use super::stack::DATABASES;
use crate::simulation::docker::Docker;
use crate::simulation::state::State;

/// Tells the rows from the other writes in a volume.
const PREFIX: &str = "row ";

/// The numbers of rows. No two rows of a history have the same one.
pub(super) type Rows = BTreeSet<u32>;

#[derive(Default)]
pub(super) struct Clients {
    last_row: u32,
}

impl Clients {
    /// Gives each database replica that gets traffic a row of its own.
    pub(super) fn write_to_replicas(&mut self, state: &mut State) {
        let backends = DATABASES.iter().flat_map(|key| state.backends(key, state.local));
        let volumes = backends
            .filter(|seen| seen.gets_traffic)
            .map(|seen| (seen.node.to_owned(), seen.container.spec.volumes["/data"].clone()));
        for (node, volume) in Vec::from_iter(volumes) {
            self.write(state.docker(&node), &volume);
        }
    }

    pub(super) fn write(&mut self, host: &mut Docker, volume: &str) {
        self.last_row += 1;
        let row = format!("{PREFIX}{}", self.last_row);
        host.contents.entry(volume.to_owned()).or_default().insert(row);
    }
}

pub(super) fn read(host: &Docker, volume: &str) -> Rows {
    let writes = host.contents.get(volume).into_iter().flatten();
    writes.filter_map(|write| write.strip_prefix(PREFIX)?.parse().ok()).collect()
}
