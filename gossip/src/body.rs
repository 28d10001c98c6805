//! The value types of the known record kinds.
//!
//! Kinds below 16 are *authority* records. They are permanent and never superseded; all but range
//! grants are hash-chained within their origin's log (`previous`). Kinds 16 to 31 describe the node
//! that writes them. Kinds 32 and above have cluster scope, and are valid only if a manager wrote
//! them.

mod authority;
mod cluster;
mod codec;
mod containers;
mod endpoints;
mod ipam;
mod jobs;
mod kind;
mod networks;
mod nodes;
mod placement;
mod policies;
mod reports;
mod retirement;
mod runs;
mod services;

pub use authority::{
    Admission, AdmissionMethod, Family, Genesis, Removal, Role, TokenBody, TokenRevocation,
};
pub use codec::{Body, OnUnsupported};
pub use containers::{ContainerDetails, DetailsLimit};
pub use endpoints::{EndpointBody, NameHolders, Participation};
pub use ipam::{RangeGrantBody, ReclaimPromise, Reclamation, RingId, SignedRangeGrant};
pub use jobs::{JobStage, JobTask, JobVersion, TaskState};
pub use kind::Kind;
pub(crate) use kind::with_body_type;
pub use networks::{
    AddressPlan, NetworkBody, NetworkEncryption, NetworkRemoval, NetworkSettings, Parents,
};
pub use nodes::{HostNetworks, HubLink, Lease, NodeFacts, TunnelKey};
pub use placement::{
    ClearedFields, Deployment, Failover, LiftedMark, NodeLabels, PendingMove, Project, Standby,
    UnclaimedVolume,
};
pub use policies::PolicyBody;
pub use reports::{
    Crash, FailedProbes, FailoverReport, FloatingClaims, LostUplinks, ProbeFailure, Reports,
    StandbyState,
};
pub(crate) use retirement::{KeyId, content_id, key_id};
pub use retirement::{Manifest, Retirement, RetirementAck, RingBase};
pub use runs::RunHistory;
pub use services::{
    Claim, Drain, EndpointHealth, Health, PinnedNode, PriorClaims, ServiceBody, ServiceNetwork,
    ServiceRemoval,
};

/// The maximum number of valid [parts](Body::parts) per kind in a node's own records: enough for
/// thousands of endpoints with tens of names and labels. Without this limit, the records within a
/// node's [quota](Role::share) could take thirty times their size in memory, on every node.
pub const MAX_PARTS: usize = 256 * 1024;
