//! Why no address, subnet or VNI can be had, for people.

use std::error::Error as _;
use std::net::IpAddr;

use api::error::{FORKED_HINT, Failure, WAITING_HINT};
use gossip::net::WriteError;
use ipnet::IpNet;

/// An address or number cannot be had. Nothing was taken.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The network went away meanwhile.
    #[error("the network is not known here")]
    UnknownNetwork,
    /// Another subnet.
    #[error("{address} is not in network {network} ({subnets})")]
    NotInSubnet {
        /// The network's name.
        network: String,
        /// The wanted address.
        address: IpAddr,
        /// Its subnets.
        subnets: String,
    },
    /// The network, gateway or broadcast address, or that of something else.
    #[error("{address} is reserved in network {network}: it is {what}")]
    Reserved {
        /// The network's name.
        network: String,
        /// The wanted address.
        address: IpAddr,
        /// What it is there.
        what: String,
    },
    /// Someone has it.
    #[error("{address} is in use on network {network} by {by}")]
    InUse {
        /// The network's name.
        network: String,
        /// The wanted address.
        address: IpAddr,
        /// The endpoint and its node.
        by: String,
    },
    /// A subnet of the pool cannot be had.
    #[error("{subnet} cannot be taken from the pool")]
    SubnetReserved {
        /// The wanted subnet.
        subnet: IpNet,
    },
    /// What is left of the pool would hide something.
    #[error(
        "no subnet of the pool {pool} is free: each is a network's, or holds addresses that members have or have routes to"
    )]
    NoSubnet {
        /// The pool.
        pool: IpNet,
    },
    /// Nobody has anything free.
    #[error("{what} is full: {size} in all, {holders}{}", quarantine_note(.quarantined, .next_seconds))]
    Full {
        /// The network with its subnet, or the pool.
        what: String,
        /// Indices that can be used.
        size: u128,
        /// Who uses how many.
        holders: String,
        /// How many rest after use on this node.
        quarantined: usize,
        /// Seconds until the first of them may be used.
        next_seconds: Option<u64>,
    },
    /// Who has something free does not answer.
    #[error("{what}: none is free on this node, and {owners}")]
    Unreachable {
        /// The network with its subnet, or the pool.
        what: String,
        /// Each owner with what it has, its last contact and the reason.
        owners: String,
    },
    /// Nobody is there to take this node's ranges.
    #[error("no other manager is there to take over this node's addresses")]
    NoManager,
    /// This node does not know yet all that it has given out.
    #[error("this node waits for a peer since its host was booted")]
    WaitingForPeer,
    /// Another machine gives out the same addresses.
    #[error(
        "two machines run with this node's identity: it takes no new addresses and gives none away"
    )]
    Forked,
    /// The disk refuses.
    #[error("the deed could not be written")]
    Write(#[from] WriteError),
}

impl AddressError {
    /// Stable, for programs.
    pub fn code(&self) -> &'static str {
        match self {
            Self::UnknownNetwork => "unknown_network",
            Self::NotInSubnet { .. } => "not_in_subnet",
            Self::Reserved { .. } | Self::SubnetReserved { .. } => "address_reserved",
            Self::InUse { .. } => "address_in_use",
            Self::NoSubnet { .. } => "no_subnet",
            Self::Full { .. } => "no_space",
            Self::Unreachable { .. } => "owner_unreachable",
            Self::NoManager => "no_manager",
            Self::WaitingForPeer => "waiting_for_peer",
            Self::Forked => "forked",
            Self::Write(_) => "disk",
        }
    }

    /// What to do.
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NotInSubnet { .. } | Self::Reserved { .. } => "overlayd network inspect NETWORK",
            Self::InUse { .. } => "overlayd endpoint ls",
            Self::SubnetReserved { .. } => "choose another --subnet",
            Self::NoSubnet { .. } => {
                "name one that is free: --subnet; a new cluster can have another pool: overlayd init --pool"
            }
            Self::Full { .. } => "overlayd ipam status; remove endpoints, or make a larger network",
            Self::Unreachable { .. } => {
                "overlayd node ls; start the owner again, or run this where a share is held: overlayd ipam status"
            }
            Self::NoManager => "overlayd node ls",
            Self::UnknownNetwork => "overlayd network ls",
            Self::WaitingForPeer => WAITING_HINT,
            Self::Forked => FORKED_HINT,
            Self::Write(_) => return None,
        })
    }
}

fn quarantine_note(quarantined: &usize, next_seconds: &Option<u64>) -> String {
    match next_seconds {
        Some(seconds) => {
            format!("; {quarantined} freed here rest, the first for another {seconds} s")
        }
        None => String::new(),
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
