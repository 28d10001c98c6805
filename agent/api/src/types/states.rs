//! Enums for the fields that hold a role or a state. The fields stay strings, so that a value from
//! a newer agent passes through unchanged. Each has an accessor of the same name.

use std::fmt;

use super::{Backend, Endpoint, Network, Node, Service, Token};

/// Declares an enum with the JSON name of each variant, and `Other` for all other names.
macro_rules! string_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$about])* $variant,)+
            /// A value that this version does not know. The string field has its name.
            Other,
        }

        impl $name {
            /// The variant that JSON calls `name`.
            pub fn from_name(name: &str) -> Self {
                match name {
                    $($text => Self::$variant,)+
                    _ => Self::Other,
                }
            }

            /// The variant's name, as in JSON.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                    Self::Other => "other",
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.pad(self.as_str())
            }
        }
    };
}

string_enum! {
    /// The role of a node.
    NodeRole {
        /// It may change the cluster's definitions and membership.
        Manager = "manager",
        /// It runs endpoints.
        Worker = "worker",
    }
}

string_enum! {
    /// The state of a node, as the responding agent sees it.
    NodeState {
        /// Its agent responds.
        Alive = "alive",
        /// Its agent has missed a probe.
        Suspect = "suspect",
        /// It is unreachable.
        Down = "down",
        /// It has not been probed yet.
        Unknown = "unknown",
        /// Only its kernel responds, through the tunnel.
        AgentLost = "agent-lost",
        /// Its agent responds, but a tunnel does not.
        NoTunnel = "no-tunnel",
        /// Two machines use its identity.
        Forked = "forked",
    }
}

string_enum! {
    /// The state of an endpoint.
    EndpointState {
        /// It can send and receive.
        Up = "up",
        /// Its node has not programmed it yet. Only that node reports this state.
        Starting = "starting",
        /// Its node is unreachable, or it has exited while that node's agent is down.
        Down = "down",
        /// Its address claim is not valid at present.
        Pending = "pending",
        /// Its address was granted twice.
        Contested = "contested",
        /// Another endpoint holds its name.
        Conflicted = "conflicted",
        /// Another endpoint has taken over its name.
        Replaced = "replaced",
        /// It has no usable address, interface or sandbox.
        Failed = "failed",
    }
}

string_enum! {
    /// The state of a network.
    NetworkState {
        /// It accepts endpoints.
        Active = "active",
        /// It conflicts with another network.
        Conflicted = "conflicted",
        /// An older network has its VNI.
        Suspended = "suspended",
        /// Its removal has begun.
        Removing = "removing",
    }
}

string_enum! {
    /// The state of a service.
    ServiceState {
        /// It holds its names, ports and VIPs.
        Active = "active",
        /// Something else holds one of its names or ports.
        Conflicted = "conflicted",
        /// The claim of one of its VIPs is not valid at present.
        Pending = "pending",
    }
}

string_enum! {
    /// The health of a backend.
    BackendHealth {
        /// It passes its health check.
        Healthy = "healthy",
        /// Its health check has no result yet.
        Starting = "starting",
        /// It fails its health check.
        Unhealthy = "unhealthy",
        /// No health check applies.
        Unchecked = "unchecked",
    }
}

impl BackendHealth {
    /// Whether this health allows a backend to receive connections.
    pub const fn can_serve(self) -> bool {
        matches!(self, Self::Healthy | Self::Unchecked)
    }
}

impl Node {
    /// The `role` field as an enum.
    pub fn role(&self) -> NodeRole {
        NodeRole::from_name(&self.role)
    }

    /// The `state` field as an enum.
    pub fn state(&self) -> NodeState {
        NodeState::from_name(&self.state)
    }

    /// Whether the node is a manager.
    pub fn is_manager(&self) -> bool {
        self.role() == NodeRole::Manager
    }
}

impl Token {
    /// The `role` field as an enum.
    pub fn role(&self) -> NodeRole {
        NodeRole::from_name(&self.role)
    }
}

impl Endpoint {
    /// The `state` field as an enum.
    pub fn state(&self) -> EndpointState {
        EndpointState::from_name(&self.state)
    }
}

impl Network {
    /// The `state` field as an enum.
    pub fn state(&self) -> NetworkState {
        NetworkState::from_name(&self.state)
    }
}

impl Service {
    /// The `state` field as an enum.
    pub fn state(&self) -> ServiceState {
        ServiceState::from_name(&self.state)
    }
}

impl Backend {
    /// The `health` field as an enum.
    pub fn health(&self) -> BackendHealth {
        BackendHealth::from_name(&self.health)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_from_a_newer_agent_matches_no_known_state() {
        assert_eq!(NodeState::from_name("agent-lost"), NodeState::AgentLost);
        assert_eq!(NodeState::from_name("hibernating"), NodeState::Other);
        assert!(!BackendHealth::from_name("degraded").can_serve());
    }
}
