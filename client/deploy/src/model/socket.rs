//! The mounts that take the place of Docker's socket.
//!
//! A mount of the socket's file would break when the keeper replaces it, so the container gets the
//! socket's directory. That directory is read-only, and Docker must create `/run/secrets`. The
//! usual path is therefore a link in a second directory, which is among the service's copied files.

use std::collections::BTreeMap;

use api::error::Failure;
use serde_json::{Value, json};
use types::swarm_api::SWARM_SOCKET;

/// The label by which a stated `docker_socket` is part of the version.
pub(crate) const STATED_LABEL: &str = "io.overlayd.docker-socket";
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
        let scope = if self.is_swarm() {
            "with Swarm's API".to_owned()
        } else {
            format!("of network {}", self.socket)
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
