//! What the decisions about one host's containers are based on.

use std::collections::BTreeMap;

use desired::Unreachable;
use gossip::{ClusterState, NetworkId};

use crate::container::Container;
use crate::exits::ExitLog;

/// What one host knows.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    /// The records.
    pub state: &'a ClusterState,
    /// The hosts that this one cannot reach.
    pub unreachable: &'a Unreachable,
    /// Whether no peer has confirmed the records since this host booted, so that they may be old.
    pub is_alone: bool,
    /// The host's containers, listed after the last action [finished](crate::Controller::finish).
    /// `None` while Docker is down.
    pub containers: Option<&'a [Container]>,
    /// Why they have exited.
    pub exits: &'a ExitLog,
    /// Whether this host owns a free address for each of its standbys, on the networks where that
    /// is known.
    pub has_addresses: &'a BTreeMap<NetworkId, bool>,
}
