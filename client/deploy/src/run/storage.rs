//! Reads the mounts of containers and the settings of volumes. The output may come from an untrusted
//! worker.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use api::error::escape_untrusted;
use inspection::{ContainerView, MountKind, VolumeView};

use crate::host::Host;
use crate::plan::mounts::{MountQueries, Mounted, Mounts, Origin, Storage, Volume};
use crate::project::clean;
use crate::render::mount_label::{MOUNTS_LABEL, MountLabel};

impl Host {
    /// Answers the planner's questions about this host. What has disappeared is left out.
    pub(crate) async fn storage(&self, questions: &MountQueries<'_>) -> io::Result<Storage> {
        let volumes = self.inspect_volumes(&questions.volumes).await?;
        let containers = questions.containers.iter();
        let mut storage = Storage {
            containers: containers.map(|old| (old.id.clone(), mounts(&old.snapshot))).collect(),
            volumes: volumes.into_iter().map(|found| (found.name.clone(), volume(found))).collect(),
            missing_paths: BTreeSet::new(),
        };
        for path in &questions.paths {
            if self.lacks(path).await? {
                storage.missing_paths.insert(path.clone());
            }
        }
        Ok(storage)
    }
}

fn volume(found: VolumeView) -> Volume {
    Volume { driver: escape_untrusted(&found.driver), options: found.options, labels: found.labels }
}

fn mounts(container: &ContainerView) -> Mounts {
    let settings = &container.host_config;
    let label = container.label(MOUNTS_LABEL).unwrap_or_default();
    let label: Option<MountLabel> = serde_json::from_str(label).ok();
    let stated: BTreeMap<_, _> =
        settings.mounts.iter().map(|mount| (clean(&mount.target), mount)).collect();
    let binds: BTreeSet<_> = settings.bind_targets().map(clean).collect();
    let borrows = !settings.volumes_from.is_empty();

    let tmpfs = settings.tmpfs.keys().map(|target| (clean(target), Mounted::TMPFS));
    let mut by_target: BTreeMap<_, _> = tmpfs.collect();
    for mount in &container.mounts {
        let target = clean(&mount.destination);
        let name = &mount.name;
        let is_anonymous = match &label {
            Some(label) => label.anonymous.contains(&target),
            None => name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()),
        };
        let origin = match mount.kind {
            MountKind::Volume if is_anonymous => Origin::Anonymous(Some(escape_untrusted(name))),
            MountKind::Volume => Origin::Volume(escape_untrusted(name)),
            MountKind::Bind => Origin::for_path(&escape_untrusted(&mount.source)),
            MountKind::Tmpfs => Origin::Tmpfs,
            MountKind::Other => continue,
        };
        let subpath = stated.get(&target).map(|mount| mount.volume_options.subpath.as_str());
        let mounted = Mounted {
            origin,
            is_borrowed: borrows && subpath.is_none() && !binds.contains(&target),
            subpath: escape_untrusted(subpath.unwrap_or_default()),
            is_writable: mount.is_writable(),
        };
        by_target.insert(target, mounted);
    }
    Mounts { by_target, label }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn mounts_are_classified_without_a_label() {
        let random = "ab".repeat(32);
        let copy = "/root/.local/state/overlayd/h1/shop/files/0123456789abcdef";
        let container = json!({
            "HostConfig": {"Binds": ["v:/named:ro"], "VolumesFrom": ["abc"], "Tmpfs": {"/tmp/": ""}},
            "Mounts": [
                {"Type": "volume", "Name": "v", "Destination": "/named", "RW": false},
                {"Type": "volume", "Name": random, "Destination": "/anonymous", "RW": true},
                {"Type": "bind", "Source": format!("{copy}/0"), "Destination": "/key"},
            ],
        });
        let found = mounts(&inspection::view(&container)).by_target;
        assert_eq!(found["/anonymous"].origin, Origin::Anonymous(Some(random)));
        assert_eq!(found["/key"].origin, Origin::Copy(copy.into()));
        assert_eq!(found["/tmp"], Mounted::TMPFS);
        assert!(found["/anonymous"].is_borrowed && !found["/named"].is_borrowed);
        assert!(!found["/named"].is_writable);
    }
}
