//! The pool that new networks take their IPv4 subnets from.

use ipnet::Ipv4Net;

use super::ClusterState;
use crate::body::RingId;
use crate::settings::PoolSetting;

/// A range that is divided into IPv4 subnets of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubnetPool {
    /// The range.
    pub net: Ipv4Net,
    /// The prefix length of its subnets.
    pub prefix: u8,
    /// The ring that divides its subnets among the managers.
    pub ring: RingId,
}

impl ClusterState {
    /// The pool for new networks.
    pub fn pool(&self) -> SubnetPool {
        match self.settings.pool {
            Some(PoolSetting { net, prefix, id, .. }) => {
                SubnetPool { net, prefix, ring: RingId::LaterPool(id) }
            }
            None => SubnetPool {
                net: self.genesis.pool4,
                prefix: self.genesis.pool4_prefix,
                ring: RingId::Subnets4,
            },
        }
    }

    /// Whether a ring is in use. That of a removed network or of a replaced pool is not.
    pub fn has_ring(&self, ring: RingId) -> bool {
        match ring {
            RingId::Vnis | RingId::Subnets6 => true,
            RingId::Subnets4 | RingId::LaterPool(_) => ring == self.pool().ring,
            RingId::Addresses4(network) | RingId::Addresses6(network) => {
                self.networks.contains_key(&network)
            }
        }
    }
}
