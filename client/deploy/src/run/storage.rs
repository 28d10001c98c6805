//! Reads the mounts of containers and the settings of volumes. The output may come from an untrusted
//! worker.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use api::error::told;
use serde_json::Value;

use crate::host::Host;
use crate::host::operation::HostOperation;
use crate::host::script::strings;
use crate::plan::mounts::{Mounted, Mounts, Origin, Questions, Storage, Volume};
use crate::project::clean;
use crate::project::values::{items, members, scalar};
use crate::render::mount_label::{MOUNTS_LABEL, MountLabel};

impl Host {
    /// Answers the planner's questions about this host. What has disappeared is left out.
    pub(crate) async fn storage(&self, questions: &Questions<'_>) -> io::Result<Storage> {
        let volumes = self.inspect_volumes(&questions.volumes).await?;
        let containers = questions.containers.iter();
        let mut storage = Storage {
            containers: containers.map(|old| (old.id.clone(), mounts(&old.snapshot.0))).collect(),
            volumes: volumes.iter().map(|json| (scalar(&json["Name"]), volume(json))).collect(),
            missing_paths: BTreeSet::new(),
        };
        for path in &questions.paths {
            if self.lacks(path).await? {
                storage.missing_paths.insert(path.clone());
            }
        }
        Ok(storage)
    }

    async fn inspect_volumes(&self, names: &BTreeSet<String>) -> io::Result<Vec<Value>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let inspect = HostOperation::InspectVolumes { names: strings(names) };
        Ok(serde_json::from_str(&self.shell.query(&inspect).await?)?)
    }
}

fn volume(json: &Value) -> Volume {
    let texts = |map| members(map).map(|(key, value)| (key.clone(), scalar(value))).collect();
    Volume {
        driver: told(&scalar(&json["Driver"])),
        options: texts(&json["Options"]),
        labels: texts(&json["Labels"]),
    }
}

fn mounts(container: &Value) -> Mounts {
    let settings = &container["HostConfig"];
    let label = scalar(&container["Config"]["Labels"][MOUNTS_LABEL]);
    let label: Option<MountLabel> = serde_json::from_str(&label).ok();
    let stated: BTreeMap<_, _> =
        items(&settings["Mounts"]).map(|mount| (clean(&scalar(&mount["Target"])), mount)).collect();
    let binds = items(&settings["Binds"]).filter_map(|bind| bind.as_str()?.split(':').nth(1));
    let binds: BTreeSet<_> = binds.map(clean).collect();
    let borrows = items(&settings["VolumesFrom"]).next().is_some();

    let tmpfs = members(&settings["Tmpfs"]).map(|(target, _)| (clean(target), Mounted::TMPFS));
    let mut by_target: BTreeMap<_, _> = tmpfs.collect();
    for mount in items(&container["Mounts"]) {
        let (target, name) = (clean(&scalar(&mount["Destination"])), scalar(&mount["Name"]));
        let is_anonymous = match &label {
            Some(label) => label.anonymous.contains(&target),
            None => name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()),
        };
        let origin = match mount["Type"].as_str() {
            Some("volume") if is_anonymous => Origin::Anonymous(Some(told(&name))),
            Some("volume") => Origin::Volume(told(&name)),
            Some("bind") => Origin::for_path(&told(&scalar(&mount["Source"]))),
            Some("tmpfs") => Origin::Tmpfs,
            _ => continue,
        };
        let subpath = stated.get(&target).map(|mount| scalar(&mount["VolumeOptions"]["Subpath"]));
        let mounted = Mounted {
            origin,
            is_borrowed: borrows && subpath.is_none() && !binds.contains(&target),
            subpath: told(&subpath.unwrap_or_default()),
            is_writable: mount["RW"] != false,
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
        let found = mounts(&container).by_target;
        assert_eq!(found["/anonymous"].origin, Origin::Anonymous(Some(random)));
        assert_eq!(found["/key"].origin, Origin::Copy(copy.into()));
        assert_eq!(found["/tmp"], Mounted::TMPFS);
        assert!(found["/anonymous"].is_borrowed && !found["/named"].is_borrowed);
        assert!(!found["/named"].is_writable);
    }
}
