//! Logs what happens to this host's deployed containers.

use api::compose::replica_name;

use crate::cluster::events::entry::Entry;
use crate::cluster::joined::Joined;

/// Logs an event about the container `name`. `label` looks up its labels.
pub(super) fn announce<'a>(
    joined: &Joined,
    name: &str,
    label: impl Fn(&str) -> Option<&'a String>,
    action: &str,
    detail: String,
) {
    let replica = replica_name(label, &joined.state().node_name(joined.id));
    let entry = Entry::new("container", name, action).replica(replica).detail(detail);
    joined.host.events.record(entry);
}
