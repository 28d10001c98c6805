//! Reads which remote MACs a network's bridge has recently exchanged traffic with.

use std::io;

use nft::Family;
use types::MacAddr;

use super::reader;
use crate::kernel::netlink::client::errno;
use crate::kernel::netlink::netfilter::Netfilter;
use crate::kernel::netns::Netns;
use crate::names::RECENT_MACS;

/// A socket in a network's namespace. It keeps that namespace alive.
#[derive(Debug)]
pub struct TrafficReader(Netfilter);

impl TrafficReader {
    /// Opens a socket in the namespace of a network.
    ///
    /// # Errors
    ///
    /// The namespace cannot be entered.
    pub fn open(network: &Netns) -> io::Result<Self> {
        network.run(Netfilter::open_here)?.map(Self)
    }

    /// The remote MACs with unicast traffic in the last 3 s. The list is empty unless
    /// [`records_traffic`](crate::NetworkIntent::records_traffic) is set. This never waits.
    ///
    /// # Errors
    ///
    /// The set cannot be read, for example because the ruleset changed meanwhile.
    pub fn recent_macs(&mut self) -> io::Result<Vec<MacAddr>> {
        match reader::keys(&mut self.0, Family::Bridge, RECENT_MACS) {
            Ok(keys) => {
                Ok(keys.iter().filter_map(|key| Some(MacAddr(*key.first_chunk()?))).collect())
            }
            Err(error) if error.errno == errno::ENOENT => Ok(Vec::new()),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}
