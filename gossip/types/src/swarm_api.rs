//! What the client, the agent and the keeper agree on to serve Swarm's API.

use std::time::Duration;

use data_encoding::HEXLOWER;

use crate::Hash;

/// The directory of the Swarm socket, beside those of the networks. No network can have this name.
pub const SWARM_SOCKET: &str = "@swarm";
/// The label of a container that has a discovery socket in place of Docker's. Its value is the
/// socket's directory.
pub const MOUNTED_SOCKET: &str = "overlayd.socket";
/// The label with the name of a service's or a container's stack.
pub const STACK_NAMESPACE: &str = "com.docker.stack.namespace";
/// How often Traefik's Swarm provider polls by default.
pub const TRAEFIK_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// A task's ID of 16 hex digits, from a `seed` of at least 10. Its end is a hash of its start and
/// of the ID of its `node`, so a copy on another node can be told from the original.
pub fn task_id(node: &str, seed: &str) -> String {
    let start = seed.get(..SEED_DIGITS).unwrap_or(seed);
    let hash = Hash::of(&[b"overlayd task", node.as_bytes(), start.as_bytes()]);
    format!("{start}{}", HEXLOWER.encode(&hash.as_bytes()[..BINDING_BYTES]))
}

/// Whether [`task_id`] has made `id` for `node`. The IDs of release 0.5.0 are bound to no node.
pub fn is_task_id_of(node: &str, id: &str) -> bool {
    task_id(node, id) == id
}

const SEED_DIGITS: usize = 10;
const BINDING_BYTES: usize = 3;
