//! Allocation errors, with their codes and hints.

use std::error::Error as _;
use std::net::IpAddr;

use api::error::{FORKED_HINT, Failure, WAITING_HINT};
use codes::ErrorCode;
use gossip::net::WriteError;
use ipnet::IpNet;

use super::Quarantine;

/// The reason why an address, subnet or VNI cannot be allocated. Nothing was reserved.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The network was removed, or has not reached this node.
    #[error("this node does not know the network")]
    UnknownNetwork,
    /// The address is outside the network's subnets.
    #[error("{address} is not in network {network} ({subnets})")]
    NotInSubnet {
        /// The network's name.
        network: String,
        /// The wanted address.
        address: IpAddr,
        /// The network's subnets.
        subnets: String,
    },
    /// The address is the network, gateway or broadcast address, or an auxiliary address.
    #[error("{address} is reserved in network {network}: it is {what}")]
    Reserved {
        /// The network's name.
        network: String,
        /// The wanted address.
        address: IpAddr,
        /// The purpose of the address.
        what: String,
    },
    /// An endpoint or service uses the address.
    #[error("{address} is in use on network {network} by {by}")]
    InUse {
        /// The network's name.
        network: String,
        /// The wanted address.
        address: IpAddr,
        /// The user of the address: an endpoint with its node, or a service.
        by: String,
    },
    /// The subnet overlaps a reserved part of the pool.
    #[error("{subnet} overlaps a reserved subnet of the pool")]
    SubnetReserved {
        /// The wanted subnet.
        subnet: IpNet,
    },
    /// Every remaining subnet of the pool would shadow addresses in use.
    #[error(
        "no subnet of the pool {pool} is free: each is used by a network, or overlaps the addresses or routes of a member"
    )]
    NoSubnet {
        /// The pool.
        pool: IpNet,
    },
    /// No owner has a free index.
    #[error("{what} is full: {size} in all, {holders}{quarantine}")]
    Full {
        /// The network with its subnet, or the pool.
        what: String,
        /// Indices that can be used.
        size: u128,
        /// How many indices each owner uses.
        holders: String,
        /// The addresses that become available soon.
        quarantine: Quarantine,
    },
    /// A batch needs more addresses than all owners have free.
    #[error("{needed} services need an address, but {what} has only {free} free")]
    TooFew {
        /// The network with its subnet.
        what: String,
        /// The free addresses of all owners.
        free: usize,
        /// The addresses that the batch needs.
        needed: usize,
    },
    /// The owners with free indices are unavailable.
    #[error("{what}: none is free on this node, and {owners}{quarantine}")]
    Unreachable {
        /// The network with its subnet, or the pool.
        what: String,
        /// Each owner, with its free indices, its last contact and the reason why it is
        /// unavailable.
        owners: String,
        /// The addresses that become available soon.
        quarantine: Quarantine,
    },
    /// No other manager can take over this node's ranges.
    #[error("no other manager is available to take over this node's addresses")]
    NoManager,
    /// This node's own log may be incomplete, so it may not know all its grants.
    #[error("after a boot, this node waits for a peer to confirm that its state is current")]
    WaitingForPeer,
    /// Another machine has this node's identity, and allocates the same addresses.
    #[error(
        "two machines run with this node's identity: it cannot allocate addresses or grant them to other nodes"
    )]
    Forked,
    /// A record cannot be written.
    #[error("cannot write the range grant")]
    Write(#[from] WriteError),
}

impl AddressError {
    /// The stable error code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::UnknownNetwork => ErrorCode::UnknownNetwork,
            Self::NotInSubnet { .. } => ErrorCode::NotInSubnet,
            Self::Reserved { .. } | Self::SubnetReserved { .. } => ErrorCode::AddressReserved,
            Self::InUse { .. } => ErrorCode::AddressInUse,
            Self::NoSubnet { .. } => ErrorCode::NoSubnet,
            Self::Full { .. } | Self::TooFew { .. } => ErrorCode::NoSpace,
            Self::Unreachable { .. } => ErrorCode::OwnerUnreachable,
            Self::NoManager => ErrorCode::NoManager,
            Self::WaitingForPeer => ErrorCode::WaitingForPeer,
            Self::Forked => ErrorCode::Forked,
            Self::Write(_) => ErrorCode::Disk,
        }
    }

    /// The quarantine of an exhausted ring.
    pub(super) fn quarantine(&self) -> Option<&Quarantine> {
        match self {
            Self::Full { quarantine, .. } | Self::Unreachable { quarantine, .. } => {
                Some(quarantine)
            }
            _ => None,
        }
    }

    /// The next step for the user.
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Unreachable { quarantine, .. } if !quarantine.is_empty() => {
                "retry when the quarantine is over, or restart the owner: overlayd node ls; overlayd ipam status"
            }
            Self::Full { quarantine, .. } if !quarantine.is_empty() => {
                "retry when the quarantine is over; overlayd ipam status shows which nodes own the addresses"
            }
            Self::NotInSubnet { .. } | Self::Reserved { .. } => "overlayd network inspect NETWORK",
            Self::InUse { .. } => "overlayd endpoint ls",
            Self::SubnetReserved { .. } => "choose another --subnet",
            Self::NoSubnet { .. } => {
                "choose a free subnet with --subnet; a new cluster can use another pool: overlayd init --pool"
            }
            Self::Full { .. } => {
                "overlayd ipam status; remove endpoints, or create a larger network"
            }
            Self::TooFew { .. } => {
                "use a larger subnet, or set `deploy: {endpoint_mode: dnsrr}` on some services"
            }
            Self::Unreachable { .. } => {
                "overlayd node ls; restart the owner, or run this on a node that owns a free range: overlayd ipam status"
            }
            Self::NoManager => "overlayd node ls",
            Self::UnknownNetwork => "overlayd network ls",
            Self::WaitingForPeer => WAITING_HINT,
            Self::Forked => FORKED_HINT,
            Self::Write(_) => return None,
        })
    }
}

impl From<AddressError> for Failure {
    fn from(error: AddressError) -> Self {
        let refusal = Self::conflict(error.code(), &error).because_all(error.source());
        match error.hint() {
            Some(hint) => refusal.hint(hint),
            None => refusal,
        }
    }
}
