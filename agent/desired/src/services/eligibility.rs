//! Decides whether a backend is eligible for new connections. The service table and the API both
//! use this decision.

use gossip::service;
use gossip::{ClusterState, EndpointId, NodeId};

use crate::Unreachable;
use crate::addresses::ClaimState;

/// Why a backend should get no new connections from this host.
///
/// It holds no probe output, so a failing check whose output varies does not change the desired
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineligible {
    /// The service does not allow backends on this backend's node.
    NodeNotAllowed,
    /// `overlayd up` replaced the backend while its node was down.
    Replaced,
    /// The backend's claim to its address is not valid.
    InvalidAddress(ClaimState),
    /// The backend's node is draining.
    NodeDraining,
    /// The backend is draining.
    Draining,
    /// A worker created the service, so its health check may not run on the backend's node.
    CheckNotAllowed,
    /// The health check has not passed yet.
    Starting,
    /// The health check fails.
    Unhealthy,
    /// The backend's weight is 0.
    NoWeight,
    /// The service is limited to one replica, and this backend is not the active one.
    SecondReplica {
        /// The node that the service is pinned to.
        pinned: NodeId,
        /// The backend that gets the traffic instead, if there is one.
        active: Option<EndpointId>,
    },
    /// The service has one replica, which is outside the cluster.
    ExternalReplica,
    /// The backend has exited, and its node's agent is down and cannot remove its record.
    Exited,
    /// This host cannot reach the backend's node on the backend's network.
    Unreachable,
}

impl Ineligible {
    /// Judges an endpoint that a service selects. `claim` is the state of the endpoint's address
    /// claim.
    ///
    /// If several reasons apply, the strongest is returned: first those that remove the backend
    /// from the service, then those in the cluster state, and last those that only this host
    /// observes.
    pub fn for_backend(
        backend: &service::Backend<'_>,
        claim: ClaimState,
        unreachable: &Unreachable,
    ) -> Option<Self> {
        use service::Ineligibility as Recorded;
        let endpoint = backend.endpoint;
        Some(match backend.ineligible {
            Some(Recorded::NodeNotAllowed) => Self::NodeNotAllowed,
            Some(Recorded::Replaced) => Self::Replaced,
            _ if !claim.is_valid() => Self::InvalidAddress(claim),
            Some(Recorded::NodeDraining) => Self::NodeDraining,
            Some(Recorded::Draining) => Self::Draining,
            Some(Recorded::NotChecked) => Self::CheckNotAllowed,
            Some(Recorded::Starting) => Self::Starting,
            Some(Recorded::Unhealthy { .. }) => Self::Unhealthy,
            Some(Recorded::NoWeight) => Self::NoWeight,
            Some(Recorded::Second { pinned, first }) => {
                Self::SecondReplica { pinned: pinned.id, active: first.map(|first| first.body.id) }
            }
            Some(Recorded::Outside) => Self::ExternalReplica,
            None if unreachable.ended.contains(&endpoint.body.id) => Self::Exited,
            None if unreachable.has(endpoint) => Self::Unreachable,
            None => return None,
        })
    }

    /// The reason as a sentence about the backend `endpoint`, with names and probe output taken
    /// from `state`.
    pub fn describe(self, state: &ClusterState, endpoint: EndpointId) -> String {
        use service::Ineligibility as Recorded;
        let recorded = match self {
            Self::InvalidAddress(claim) => return claim.reason(state).unwrap_or_default(),
            Self::Exited => return "it has exited, and its node's agent is down".into(),
            Self::Unreachable => return "this node cannot reach its node".into(),
            Self::NodeNotAllowed => Recorded::NodeNotAllowed,
            Self::Replaced => Recorded::Replaced,
            Self::NodeDraining => Recorded::NodeDraining,
            Self::Draining => Recorded::Draining,
            Self::CheckNotAllowed => Recorded::NotChecked,
            Self::Starting => Recorded::Starting,
            Self::Unhealthy => {
                let health = state.health.get(&endpoint);
                Recorded::Unhealthy { output: health.map_or("", |health| &health.output) }
            }
            Self::NoWeight => Recorded::NoWeight,
            Self::SecondReplica { pinned, active } => {
                let Some(pinned) = state.nodes.get(&pinned) else {
                    return "the service has one replica, which is on another node".into();
                };
                Recorded::Second { pinned, first: active.and_then(|id| state.endpoints.get(&id)) }
            }
            Self::ExternalReplica => Recorded::Outside,
        };
        recorded.to_string()
    }
}

/// Whether a backend is ineligible only because its health check has never passed. False for an
/// unreachable backend.
pub fn is_starting(
    backend: &service::Backend<'_>,
    claim: ClaimState,
    unreachable: &Unreachable,
) -> bool {
    let once_healthy = service::Backend { ineligible: None, ..*backend };
    backend.starting && Ineligible::for_backend(&once_healthy, claim, unreachable).is_none()
}
