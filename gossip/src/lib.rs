//! Trust, membership and replicated signed state of an overlayd cluster.
//!
//! Every node writes one signed log of [`Record`]s, stores the logs of all nodes, and derives the
//! same [`ClusterState`] from them. The core, [`node`], is sans-I/O: time, randomness and bytes are
//! arguments. `net` (feature `net`) is the driver: QUIC and encrypted datagrams on one UDP port,
//! and the database.
//!
//! Other crates turn the state into addresses, DNS records and the data plane.
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod body;
mod chain;
mod extension;
mod fork;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod genesis;
#[cfg(test)]
mod golden;
mod hlc;
mod keys;
mod level;
mod live;
mod log;
mod members;
pub mod node;
mod packed_key;
mod record;
mod replica;
mod retired;
mod sealed;
pub mod service;
mod settings;
mod shared;
mod size;
mod state;
mod store;
mod swim;
pub mod sync;
pub mod trust;
mod trusted;
pub mod view;
pub mod wire;

#[cfg(feature = "net")]
pub mod net;

pub use body::{
    AddressPlan, Admission, AdmissionMethod, Body, EndpointBody, Family, Genesis, HostNetworks,
    HubLink, Kind, Lease, MAX_PARTS, NameHolders, NetworkBody, NetworkEncryption, NetworkRemoval,
    NetworkSettings, NodeFacts, OnUnsupported, Parents, Participation, PolicyBody, RangeGrantBody,
    ReclaimPromise, Reclamation, Removal, RingId, Role, SignedRangeGrant, TokenBody,
    TokenRevocation, TunnelKey,
};
pub use body::{
    ClearedFields, Deployment, Failover, LiftedMark, NodeLabels, PendingMove, Project, RunHistory,
    Standby, UnclaimedVolume,
};
pub use body::{ContainerDetails, DetailsLimit};
pub use body::{
    Crash, FailedProbes, FailoverReport, FloatingClaims, LostUplinks, ProbeFailure, Reports,
    StandbyState,
};
pub use body::{JobStage, JobTask, JobVersion, TaskState};
pub use body::{Manifest, Retirement, RetirementAck, RingBase};
pub use extension::{Extension, Fields, Reader, Writer};
pub use fork::Fork;
pub use hlc::Hlc;
pub use keys::{KeyError, NodeKey, PublicKey, SealKey, Signature};
pub use level::{ClusterLevel, Level};
pub use live::LiveSet;
pub use log::{Log, LogPosition};
pub use members::{Member, MemberState, Members};
pub use record::{Draft, Envelope, Record, RecordError, RecordKey, Stamp};
pub use replica::{
    EmptyLog, Loaded, OwnLog, Payload, PrepareError, ProvisionalRecords, RecoverError, Replica,
    ReplicaConfig, ReplicaError, ReplicaEvent, Transmit,
};
pub use retired::Retired;
pub use sealed::{KeyAgreement, OpenOutcome, SealSession, SealToken, Sealer};
pub use settings::{
    HubSetting, ParseWorkerPermissionsError, PoolSetting, Settings, WorkerPermissions,
};
pub use shared::Shared;
pub use state::{
    ClusterState, Compatibility, Endpoint, Endpoints, ForkPoint, Hub, LevelError, Network, Node,
    RangeGrant, RejectedRecord, RemovedNode, SubnetPool, Tag, Token, Unsupported,
};
pub use store::{InsertOutcome, Rejection, Store};
pub use sync::{SyncReply, SyncRequest};
pub use trust::{AdmissionChain, Applicant, JoinToken, VerifiedChain};
pub use trusted::{ParseTrustedRangesError, TrustSetting, TrustedRanges};
pub use types::proxy_labels;
pub use types::spec::{ParsePartyError, Party};
pub use types::{
    ClusterId, EndpointId, Hash, MacAddr, NetworkId, NodeId, ParseIdError, PolicyId, SealPublicKey,
    ServiceId, Size,
};
