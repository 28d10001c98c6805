//! Finds a service's mount of Docker's socket, and replaces it.

use std::collections::BTreeMap;

use api::error::{Failure, escape_untrusted};
use serde_json::{Value, json};
use types::swarm_api::MOUNTED_SOCKET;

use crate::model::Service;
use crate::model::socket::{Link, SOCKET, SocketMount};
use crate::view::{self, Mount, MountKind};

pub(crate) fn has_docker_socket(service: &Service) -> bool {
    service.settings().volumes.iter().any(|mount| link_for(mount).is_some())
}

/// Returns the path of the service's socket, if a link can be put there.
pub(super) fn check(service: &Service) -> Result<Link, Failure> {
    let hint = "mount it once, as `/var/run/docker.sock:/var/run/docker.sock`";
    let volumes = service.settings().volumes;
    let link = match &Vec::from_iter(volumes.iter().filter_map(link_for))[..] {
        [link] => link.clone(),
        [] => return Err(Failure::new("the service does not mount Docker's socket").hint(hint)),
        _ => return Err(Failure::new("the service mounts Docker's socket twice").hint(hint)),
    };
    let is_occupied = volumes.iter().any(|mount| {
        mount.target == link.directory
            && mount.kind != MountKind::Tmpfs
            && link_for(mount).is_none()
    });
    if is_occupied || !(link.directory.ends_with("/run") || link.directory == "/tmp") {
        let directory = escape_untrusted(&link.directory);
        let message = format!("the replacement would hide the other files in {directory}/");
        return Err(Failure::new(message).hint(hint));
    }
    Ok(link)
}

/// Takes Docker's socket from a sealed service, and gives it `socket`.
pub(crate) fn replace(
    service: &mut Service,
    socket: String,
    parents: BTreeMap<String, String>,
) -> Result<(), Failure> {
    let link = check(service)?;
    if let Some(Value::Array(volumes)) = service.body.get_mut("volumes") {
        volumes.retain(|entry| {
            let mount: Mount<'_> = view::read(entry);
            link_for(&mount).is_none() && mount.target != link.directory
        });
    }
    if let Some(Value::Array(entries)) = service.body.get_mut("tmpfs") {
        entries.retain(|entry| {
            entry.as_str().and_then(|entry| entry.split(':').next()) != Some(&link.directory)
        });
    }
    service.body["labels"][MOUNTED_SOCKET] = json!(socket);
    service.socket = Some(SocketMount { socket, parents, link });
    Ok(())
}

/// Where a mount shows Docker's socket, if it does.
fn link_for(mount: &Mount<'_>) -> Option<Link> {
    if mount.kind != MountKind::Bind || mount.source.contains("/discovery/") {
        return None;
    }
    let (directory, name) = match mount.source.trim_end_matches('/') {
        "/run" | "/var/run" => (mount.target, SOCKET),
        source if source.ends_with("/docker.sock") => mount.target.rsplit_once('/')?,
        _ => return None,
    };
    Some(Link { directory: directory.to_owned(), name: name.to_owned() })
}
