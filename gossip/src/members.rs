//! This node's view of the other members' liveness, used for display and for choosing gossip peers.

use std::net::IpAddr;
use std::time::Instant;

use imbl::OrdMap;
use types::NodeId;

use crate::level::Level;

/// A member's liveness according to SWIM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// Responds to probes.
    Alive,
    /// Did not answer a probe, directly or through others.
    Suspect,
    /// Was suspect and did not refute the suspicion in time.
    Down,
    /// Not heard from yet, and still within its grace period.
    Unknown,
}

/// A member as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its SWIM state.
    pub state: MemberState,
    /// When its last authenticated message arrived.
    pub last_heard: Option<Instant>,
    /// Whether this node's current records equal those that the member had at the last comparison;
    /// `None` before the first comparison.
    pub equal: Option<bool>,
    /// The address that frames are sent to: one that it has proved, or its relay address.
    pub address: Option<IpAddr>,
    /// Its other proved addresses, from which it may also send.
    pub others: Vec<IpAddr>,
    /// An advertised address that it has proved, even if NAT hides this node from it there.
    /// WireGuard can use such an address.
    pub direct: Option<IpAddr>,
    /// The source address that it saw when this node last dialled `direct`.
    pub seen_as: Option<IpAddr>,
    /// How far its wall clock was ahead of this node's when it last answered, in milliseconds;
    /// `None` before that.
    pub clock_ahead_ms: Option<i64>,
    /// The level that it offered, if this node refused it for being below the cluster's.
    pub outdated: Option<Level>,
}

impl Member {
    /// A member of which nothing is known yet.
    pub(crate) const UNKNOWN: Self = Self {
        state: MemberState::Unknown,
        last_heard: None,
        equal: None,
        address: None,
        others: Vec::new(),
        direct: None,
        seen_as: None,
        clock_ahead_ms: None,
        outdated: None,
    };
}

/// All members but this node. Successive tables share their unchanged entries, so [`types::Diff`]
/// between them is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members(pub OrdMap<NodeId, Member>);

impl FromIterator<(NodeId, Member)> for Members {
    fn from_iter<I: IntoIterator<Item = (NodeId, Member)>>(members: I) -> Self {
        Self(members.into_iter().collect())
    }
}

impl Members {
    /// Whether `node` is a peer that is neither suspect nor down.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|member| member.state == MemberState::Alive)
    }

    /// Whether this node's current records equal those that each member had at the last comparison.
    pub fn all_equal(&self) -> bool {
        self.0.values().all(|member| member.equal == Some(true))
    }
}

/// With up to this many peers, a node can keep a connection to each, and one gossip packet has room
/// for all of them.
pub(crate) const SMALL_CLUSTER: usize = 16;
