//! Lists the flows, and expires idle ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use aya::maps::{HashMap, MapData};
use fastpath_core::flow::{FlowKey, tick};
use fastpath_core::stage::maps::{Expiry, Flow, Overflow, OwnerKey};
use rustix::time::{ClockId, clock_gettime};

use super::FlowTable;
use super::mirror::failure;
use crate::error::Error;

/// An open TCP connection, or another flow that has not timed out. That includes a refused handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenFlow {
    /// Its network.
    pub vni: u32,
    /// The IP protocol's number.
    pub protocol: u8,
    /// Its client and its server, or any order if its direction is unknown.
    pub ends: [SocketAddr; 2],
    /// Whether the stage has seen its start.
    pub is_direction_known: bool,
    /// Whether it is a TCP connection that no other flow can evict.
    pub is_established: bool,
}

/// How full the table is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The number of established flows.
    pub established: u64,
    /// The most that the table holds.
    pub capacity: u64,
    /// The SYNs to or from isolated endpoints that were refused for lack of room.
    pub refused: u64,
    /// The other SYNs that found no room, and passed.
    pub untracked: u64,
}

impl FlowTable {
    /// The open flows of all networks. An [expired](Self::expire) connection is missing until both
    /// ends have sent again.
    ///
    /// # Errors
    ///
    /// A map could not be read.
    pub fn flows(&self) -> Result<Vec<OpenFlow>, Error> {
        let now = now();
        let mut transient = walk(&self.object.transient, self.object.capacity.transient)?;
        let established = walk(&self.object.established, self.object.capacity.established)?;
        transient.retain(|key, flow| {
            let has_closed = flow.was_open.get() && !flow.is_open();
            !established.contains_key(key) && !has_closed && !flow.has_timed_out(key, now)
        });
        let established = established.iter().filter_map(|(key, flow)| describe(key, flow, true));
        let transient = transient.iter().filter_map(|(key, flow)| describe(key, flow, false));
        Ok(established.chain(transient).collect())
    }

    /// The table's counters.
    ///
    /// # Errors
    ///
    /// The map could not be read.
    pub fn usage(&self) -> Result<Usage, Error> {
        let totals = self.object.totals()?;
        let count = |number: i64| number.max(0).cast_unsigned();
        Ok(Usage {
            established: count(totals.established),
            capacity: count(totals.capacity),
            refused: count(totals.overflows[Overflow::Refused as usize]),
            untracked: count(totals.overflows[Overflow::Untracked as usize]),
        })
    }

    /// Frees the entries of connections that have been idle for `min_idle`, if their owner is gone or
    /// [under pressure](fastpath_core::stage::maps::Totals::is_under_pressure). Returns their number.
    /// Such a connection continues, unless new flows evict it first.
    ///
    /// # Errors
    ///
    /// A map could not be read or written.
    pub fn expire(&mut self, min_idle: Duration) -> Result<usize, Error> {
        let owners = self.owners_to_relieve()?;
        if owners.is_empty() {
            return Ok(0);
        }
        let min_ticks = tick(min_idle.as_nanos().try_into().unwrap_or(u64::MAX));
        let now = now();
        let mut expired = 0;
        for (key, flow) in walk(&self.object.established, self.object.capacity.established)? {
            if owners.contains(&OwnerKey { vni: key.vni, owner: flow.owner })
                && flow.idle_ticks(now) >= min_ticks
                && self.object.expire(&Expiry { key, last_seen: flow.last_seen })?
            {
                expired += 1;
            }
        }
        Ok(expired)
    }

    /// Also deletes the counters of owners that are gone and have no flows.
    fn owners_to_relieve(&mut self) -> Result<BTreeSet<OwnerKey>, Error> {
        let totals = self.object.totals()?;
        let holders = self.object.holders.entries();
        let endpoints: BTreeSet<_> = holders.map(|(key, holder)| (key.vni, holder.mac)).collect();
        let usage: Result<Vec<_>, _> = self.object.usage.iter().collect();
        let mut owners = BTreeSet::new();
        for (key, flows) in usage.map_err(|e| failure("read", "usage", &e))? {
            let is_gone = !endpoints.contains(&(key.vni, key.owner.mac));
            if is_gone && flows <= 0 {
                self.object.usage.remove(&key).map_err(|e| failure("write", "usage", &e))?;
            } else if is_gone || totals.is_under_pressure(flows) {
                owners.insert(key);
            }
        }
        Ok(owners)
    }
}

/// The walk starts again whenever a program deletes the current key, so it needs a bound.
fn walk(
    map: &HashMap<MapData, FlowKey, Flow>,
    capacity: u32,
) -> Result<BTreeMap<FlowKey, Flow>, Error> {
    let flows: Result<_, _> = map.iter().take(4 * capacity as usize).collect();
    flows.map_err(|e| failure("read", "flows", &e))
}

/// `None` for the entry of a fragmented packet.
fn describe(key: &FlowKey, flow: &Flow, is_established: bool) -> Option<OpenFlow> {
    let client = usize::from(flow.is_client[1].get());
    let end = |side: usize| SocketAddr::new(key.addresses[side].into(), key.ports[side].get());
    Some(OpenFlow {
        vni: key.vni,
        protocol: key.protocol.try_into().ok()?,
        ends: [client, 1 - client].map(end),
        is_direction_known: !flow.is_picked_up.get(),
        is_established,
    })
}

/// Reads the programs' clock.
fn now() -> u32 {
    let time = Duration::try_from(clock_gettime(ClockId::MonotonicCoarse)).unwrap_or_default();
    tick(time.as_nanos() as u64)
}
