//! The model of the operations of `volume move`. A volume's contents are the set of its writes.

use serde_json::json;

use super::call::{Action, lines, read, receive, try_write};
use super::docker::{Contents, Docker, SHOP};
use crate::host::operation::{CopyMethod, HostOperation};

pub(super) fn list(docker: &Docker) -> String {
    let volumes = docker.volumes.iter().map(|name| {
        let project = name.split_once('_').map_or(SHOP, |(project, _)| project);
        json!({"Volume": {"name": name, "project": project}})
    });
    let containers = docker.containers.iter().map(|container| {
        let mounts = Vec::from_iter(container.spec.volumes.values().cloned()).join(",");
        json!({"Container": {
            "id": container.id, "name": container.name, "mounts": mounts, "project": "shop",
            "service": container.service(),
        }})
    });
    lines(volumes.chain(containers))
}

pub(super) fn remove(names: &[String]) -> Action<'_> {
    try_write("RemoveVolumes", move |docker| {
        let mounted =
            docker.containers.iter().flat_map(|container| container.spec.volumes.values());
        if mounted
            .chain(docker.helper.iter().flat_map(|(_, volumes)| volumes))
            .any(|name| names.contains(name))
        {
            return Err("volume is in use".into());
        }
        docker.volumes.retain(|name| !names.contains(name));
        docker.contents.retain(|name, _| !names.contains(name));
        Ok(())
    })
}

pub(super) fn start_helper<'a>(helper: &'a str, volumes: &'a [String]) -> Action<'a> {
    try_write("StartHelper", move |docker| {
        let exist = volumes.iter().all(|name| docker.volumes.contains(name));
        docker.helper = exist.then(|| (helper.to_owned(), volumes.to_vec()));
        mounted(docker, helper).map(drop)
    })
}

pub(super) fn in_helper<'a>(helper: &'a str, operation: &HostOperation) -> Vec<Action<'a>> {
    let print = |name| read(name, move |docker| Ok(json!(mounted(docker, helper)?).to_string()));
    match operation {
        HostOperation::MeasureVolumes => vec![read("Measure", |docker| {
            let size = json!({
                "used_kib": 4, "apparent_kib": 4, "files": 1, "free_kib": 1 << 20, "has_rsync": docker.has_rsync,
                "free_inodes": null, "time_decimals": 9, "forced_permissions": null, "ignores_case": false,
                "modified_unix_seconds": [0, 0], "storable_unix_seconds": [0, 0], "can_patch": true,
            });
            Ok(size.to_string())
        })],
        // The model has no sparse files.
        HostOperation::SendVolumes { method: CopyMethod::HollowFiles, .. }
        | HostOperation::ReceiveVolumes { method: CopyMethod::HollowFiles, .. } => {
            vec![read("HollowFiles", move |docker| mounted(docker, helper).map(|_| String::new()))]
        }
        HostOperation::SendVolumes { .. } => vec![print("SendVolumes")],
        HostOperation::FingerprintVolumes { .. } => vec![print("Fingerprint")],
        HostOperation::ReceiveVolumes { .. } => vec![
            try_write("ClearVolumes", move |docker| {
                let cleared = mounted(docker, helper)?;
                docker.contents.retain(|name, _| !cleared.contains_key(name));
                Ok(())
            }),
            receive("ReceiveVolumes", move |call, state| {
                let docker = state.docker(call.node);
                mounted(docker, helper)?;
                let received: Contents =
                    serde_json::from_str(call.input).map_err(|error| error.to_string())?;
                docker.contents.extend(received);
                Ok(())
            }),
        ],
        other => panic!("a helper does not run {other:?}"),
    }
}

fn mounted(docker: &Docker, helper: &str) -> Result<Contents, String> {
    let (_, volumes) =
        docker.helper.as_ref().filter(|(name, _)| name == helper).ok_or("No such container")?;
    let contents =
        |name: &String| (name.clone(), docker.contents.get(name).cloned().unwrap_or_default());
    Ok(volumes.iter().map(contents).collect())
}
