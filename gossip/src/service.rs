//! The specification of a service, and the records that carry it.
//!
//! ```text
//!   ServiceBody (37)      cluster scope, by managers: specification, networks with VIPs; the highest revision wins
//!   ServiceRemoval (38)   cluster scope: deletes it, overriding any update
//!   Drain (39)            cluster scope: no new flows to any endpoint of a node
//!   PinnedNode (45)       cluster scope: the pinned node of a single-replica service
//!   EndpointHealth (19)   an endpoint's own node: whether its check passes, and whether it is draining
//! ```
//!
//! Encodings are positional: no field is reordered, removed or inserted. A golden test pins them.

pub use crate::body::{
    Claim, Drain, EndpointHealth, Health, PinnedNode, PriorClaims, ServiceBody, ServiceNetwork,
    ServiceRemoval,
};
pub use crate::state::{
    Backend, ClaimStatus, ClaimSubject, Ineligibility, PortOnNode, Service, VipClaim,
};
pub use types::spec::check::is_node_label_key;
pub use types::spec::{
    Affinity, AllowList, AllowedClient, ClientList, Destination, EndpointMode, Exposed, External,
    HealthCheck, HealthGate, HostPattern, PortsByNumber, Probe, Protocol, PublishMode,
    PublishedPort, Selector, ServiceSpec, SourceIp, SourceList, SpecError, Weight, check_name,
    check_ports,
};
