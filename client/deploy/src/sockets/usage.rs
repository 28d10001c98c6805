//! The ways in which a program uses Docker's socket.

/// What a program asks of Docker's socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    /// It reads services, tasks or nodes.
    Swarm,
    /// It reads those, and its host's containers.
    SwarmAndContainers,
    /// It is a Traefik whose configuration is in its image or in a volume, with labels that only the
    /// Swarm provider reads.
    ProbablySwarm,
    /// It reads Swarm's API from another container.
    SwarmOverTcp,
    /// It reads at most its host's containers.
    Containers,
    /// It is caddy-docker-proxy, which reads the services and the containers of its networks.
    Caddy,
    /// It changes the Swarm. The text says what to use instead.
    Writes(&'static str),
    Unknown,
}
