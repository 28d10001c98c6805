//! The mounts that take the place of Docker's socket.
//!
//! A mount of the socket's file would break when the keeper replaces it, so the container gets the
//! socket's directory. That directory is read-only, and Docker must create `/run/secrets`. The
//! usual path is therefore a link in a second directory, which is among the service's copied files.

use std::collections::BTreeMap;

use api::error::{Failure, told};
use serde_json::{Value, json};
use types::swarm_api::{MOUNTED_SOCKET, SWARM_SOCKET};

use crate::model::Service;
use crate::view::{self, Mount, MountKind};

/// Where a container has the socket's directory.
pub(crate) const DISCOVERY_TARGET: &str = "/overlayd-discovery";
/// The name of the link's directory among the copied files.
pub(crate) const LINK_DIRECTORY: &str = "run";
/// The name of Docker's socket, and of each discovery socket.
pub(crate) const SOCKET: &str = "docker.sock";

/// A discovery socket in place of Docker's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SocketMount {
    /// The name of the socket's directory.
    pub(crate) socket: String,
    /// The parent of that directory, by node.
    pub(crate) parents: BTreeMap<String, String>,
    pub(crate) link: Link,
}

/// The path at which a container expects Docker's socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) directory: String,
    pub(crate) name: String,
}

impl SocketMount {
    pub(crate) fn is_swarm(&self) -> bool {
        self.socket == SWARM_SOCKET
    }

    /// The line in the plan.
    pub(crate) fn describe(&self) -> String {
        let scope = match self.is_swarm() {
            true => "with Swarm's API".to_owned(),
            false => format!("of network {}", self.socket),
        };
        format!("mount the read-only discovery socket {scope} instead of Docker's")
    }

    /// Fails unless the agent of `node` has named its directory.
    pub(crate) fn require_node(&self, key: &str, node: &str) -> Result<(), Failure> {
        if self.parents.contains_key(node) {
            return Ok(());
        }
        Err(Failure::new(format!("cannot give {key} a discovery socket on {node}"))
            .because_of("that host's agent did not say where its sockets are")
            .hint(format!("run `overlayd status` on {node}")))
    }

    /// The entries of `volumes` on `node`, whose copied files are in `files`.
    pub(crate) fn entries(&self, node: &str, files: &str) -> Vec<Value> {
        let Some(parent) = self.parents.get(node) else { return Vec::new() };
        vec![
            // After a reboot, Docker may start the container before the keeper runs.
            json!({
                "type": "bind",
                "source": format!("{parent}/{}", self.socket),
                "target": DISCOVERY_TARGET,
                "read_only": true,
                "bind": {"create_host_path": true},
            }),
            json!({
                "type": "bind",
                "source": format!("{files}/{LINK_DIRECTORY}"),
                "target": self.link.directory,
                "bind": {"create_host_path": false},
            }),
        ]
    }
}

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
        let directory = told(&link.directory);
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
