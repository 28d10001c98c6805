//! Refuses a service that would read a volume on another host than the one where it is written.

use std::collections::BTreeSet;

use api::error::Failure;
use api::text::some_of;

use super::data;
use super::observed::Observed;
use super::replica_slots::Assignments;
use crate::model::{Mount, PORTABLE_HINT, Service, Source};

/// Checks the placement of all services. A saved release cannot be corrected, so it passes.
pub(super) fn check(
    services: &[&Observed<'_>],
    assignments: &Assignments<'_>,
) -> Result<(), Failure> {
    for reader in services {
        let scope = reader.scope;
        // A global service reads whatever each host has.
        if !reader.is_selected
            || scope.is_replay
            || scope.local_only
            || reader.service.deploy.global
        {
            continue;
        }
        for mount in
            reader.service.local_mounts().filter(|mount| is_local_volume(reader.service, mount))
        {
            check_mount(reader, mount, services, assignments)?;
        }
    }
    Ok(())
}

fn check_mount(
    reader: &Observed<'_>,
    mount: &Mount,
    services: &[&Observed<'_>],
    assignments: &Assignments<'_>,
) -> Result<(), Failure> {
    // A service that writes to the volume is among its writers, and so passes.
    let mut written = BTreeSet::<&str>::new();
    for writer in services {
        if writer.service.local_mounts().any(|own| own.writable && own.overlaps(mount)) {
            written.extend(assignments[writer.key].iter().map(|replica| replica.node));
            // Tasks can fill the volume of a service without replicas.
            if assignments[writer.key].is_empty() {
                written.extend(data::known_nodes(writer));
            }
        }
    }
    let mut nodes = assignments[reader.key].iter().map(|replica| replica.node);
    let apart = nodes.find(|node| !written.contains(node) && !reader.is_down(node));
    let Some(node) = apart.filter(|_| !written.is_empty()) else { return Ok(()) };
    let key = reader.key;
    let written = some_of(&Vec::from_iter(written));
    Err(Failure::new(format!("{key} would read {mount} on {node}, but it is written on {written}"))
        .because_of("each host has its own copy of a volume, so that one is empty or outdated")
        .hint(format!(
            "place {key} on {written}; if it has run on {node}, first remove its containers and \
             the volume there; {PORTABLE_HINT}"
        )))
}

/// Whether `mount` is a named volume of which each host has its own copy.
pub(super) fn is_local_volume(service: &Service, mount: &Mount) -> bool {
    let Source::Volume(name) = &mount.source else { return false };
    let volumes = service.volume_definitions();
    !volumes.values().any(|volume| volume.name == Some(name.as_str()) && volume.may_span_hosts())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::plan::simulation::{Cluster, hostname};
    use crate::plan::tests::{database, nodes, refusal, up};

    /// `db` on h2, and `backup`, which reads its volume on h1.
    fn placed_apart() -> Cluster {
        let mut cluster = Cluster::new([database("backup"), database("db")]);
        cluster.service("db").deploy.constraints = hostname(true, "h2");
        let backup = cluster.service("backup");
        backup.deploy.constraints = hostname(true, "h1");
        backup.mounts[0].writable = false;
        cluster
    }

    #[test]
    fn reader_must_run_where_its_volume_is_written() {
        let mut cluster = placed_apart();
        let expected = "backup would read volume shop_data at /data on h1, but it is written on h2";
        assert!(refusal(&cluster).contains(expected));
        cluster.service("backup").deploy.constraints.clear();
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "backup"), "h2");
    }

    #[test]
    fn reader_that_a_release_has_placed_apart_is_refused_until_it_has_left() {
        let mut cluster = placed_apart();
        cluster.scope.is_replay = true;
        up(&mut cluster);
        cluster.scope.is_replay = false;
        cluster.service("backup").deploy.constraints.clear();
        assert!(refusal(&cluster).contains("backup would read"));
        cluster.host("h1").containers.clear();
        cluster.host("h1").volumes.clear();
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "backup"), "h2");
    }

    #[test]
    fn volume_on_other_storage_can_be_read_anywhere() {
        let mut cluster = placed_apart();
        let volume = json!({"name": "shop_data", "driver_opts": {"type": "nfs"}});
        cluster.service("backup").volumes = json!({"data": volume});
        up(&mut cluster);
        assert_eq!(nodes(&cluster, "backup"), "h1");
    }
}
