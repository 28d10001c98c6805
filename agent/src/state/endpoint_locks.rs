//! The locks under which this host's endpoints change. The crate's README gives their order.

use std::net::IpAddr;

use api::error::Failure;
use desired::local::{EngineEndpoint, LocalEndpoint};
use gossip::{EndpointBody, EndpointId, MacAddr, NetworkId};
use keeper::FileId;
use tokio::sync::Mutex;

use crate::runtime::group_commit::GroupCommit;
use crate::runtime::keyed_locks::KeyedLocks;

/// A task takes these in the order of the fields, and only while it holds `Agent::membership_lock`.
#[derive(Debug, Default)]
pub(crate) struct EndpointLocks {
    /// Held for a whole attach or detach, including its waits and its rollback.
    pub(crate) resources: KeyedLocks<Resource>,
    /// Held from choosing host ports until a record has them, and while Docker waits for the
    /// release of ports.
    pub(crate) ports: Mutex<()>,
    /// Held while this node's endpoint records and their local state are read and rewritten. Its
    /// holder waits only for the disk.
    pub(crate) records: Mutex<()>,
    /// The new endpoints that wait for the `records` lock.
    pub(crate) additions: GroupCommit<NewEndpoint, Result<(), Failure>>,
    /// The endpoints whose deletion waits for the `records` lock.
    pub(crate) removals: GroupCommit<Vec<EndpointId>, Result<(), Failure>>,
}

/// Something that only one request at a time may check and change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    /// A network namespace, with its mount, interface names and default route.
    Sandbox(FileId),
    /// An endpoint that Docker's requests name.
    Endpoint(EndpointId),
    Name(NetworkId, String),
    Mac(NetworkId, MacAddr),
    Address(NetworkId, IpAddr),
}

/// An endpoint's record and local state, before they are written.
#[derive(Debug)]
pub(crate) struct NewEndpoint {
    pub(crate) body: EndpointBody,
    pub(crate) local: LocalEndpoint,
    /// Set if Docker creates the endpoint.
    pub(crate) engine: Option<EngineEndpoint>,
    /// The path by which the request named the namespace.
    pub(crate) netns_path: Option<String>,
    /// The sandbox's upstream DNS servers. If the list is empty, the sandbox keeps its current
    /// servers.
    pub(crate) dns: Vec<IpAddr>,
}
