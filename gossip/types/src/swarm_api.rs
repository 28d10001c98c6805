//! What the client, the agent and the keeper agree on to serve Swarm's API.

use std::time::Duration;

/// The directory of the Swarm socket, beside those of the networks. No network can have this name.
pub const SWARM_SOCKET: &str = "@swarm";
/// The label of a container that has a discovery socket in place of Docker's. Its value is the
/// socket's directory.
pub const MOUNTED_SOCKET: &str = "overlayd.socket";
/// The label with the name of a service's or a container's stack.
pub const STACK_NAMESPACE: &str = "com.docker.stack.namespace";
/// How often Traefik's Swarm provider polls by default.
pub const TRAEFIK_POLL_INTERVAL: Duration = Duration::from_secs(15);
