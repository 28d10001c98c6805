//! Tells a router which end opened the flows that predate an `allow_to` list.
//!
//! A router without lists does not track every flow, and would take the sender of the next packet
//! for its client. Two other conntrack tables have seen the start: the host's for the flows through
//! the uplink, and the sandbox's for all. A container with `NET_ADMIN` can write its own table, so
//! that table never makes a flow inbound.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tracing::warn;

use super::bypassed::{creation, delete, deletion};
use super::constants::*;
use super::eviction::{FlowsError, connection, dump, is_open};
use crate::intent::{LocalEndpoint, NetworkIntent};
use crate::kernel::Kernel;
use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::netfilter::{Message, Netfilter, attribute, be32};
use crate::kernel::nftables::writer::close;
use crate::state::NetnsKey;

/// How often an entry is replaced while packets keep creating a reversed one.
const ATTEMPTS: usize = 1000;

/// The source and the destination of a packet.
type Ends = [SocketAddr; 2];

/// The conntrack entry of a UDP flow or of an open TCP connection.
#[derive(Clone, Copy, Debug)]
struct TrackedFlow {
    protocol: u8,
    original: Ends,
    reply: Ends,
    is_dnat: bool,
}

/// Which end opened a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Outbound,
    Inbound,
    /// Only the sandbox says that it is inbound.
    ClaimedInbound,
}

/// Flows by their protocol and the ends of the endpoint's own packets.
type Directions = BTreeMap<(u8, Ends), Direction>;

impl Kernel {
    /// Gives the flows between `endpoints` and the outside of their network an entry with the right
    /// direction in its router. The router must have the rules of [`crate::outbound`] already.
    ///
    /// # Errors
    ///
    /// The conntrack table of the host or of the router cannot be read or changed.
    pub async fn copy_flow_directions(
        &self,
        vni: u32,
        network: &NetworkIntent,
        endpoints: &[&LocalEndpoint],
    ) -> Result<(), FlowsError> {
        let mut directions = Directions::new();
        for endpoint in endpoints {
            let sandbox = NetnsKey::Sandbox(endpoint.sandbox.clone());
            match self.with_conntrack(&sandbox, list).await {
                Ok(flows) => directions.extend(seen_by_sandbox(&flows, network, endpoint)),
                // A container must not be able to fail its network.
                Err(error) => warn!(%sandbox, %error, "cannot list the sandbox's connections"),
            }
        }
        let flows = self.with_conntrack(&NetnsKey::Host, list).await?;
        directions
            .extend(endpoints.iter().flat_map(|endpoint| seen_by_host(&flows, network, endpoint)));
        if directions.is_empty() {
            return Ok(());
        }
        self.with_conntrack(&NetnsKey::Network(vni), |socket| correct(socket, directions)).await
    }

    pub(super) async fn with_conntrack<T: Send + 'static>(
        &self,
        ns: &NetnsKey,
        work: impl FnOnce(&mut Netfilter) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, FlowsError> {
        let open = self.open(ns).map_err(|source| FlowsError::Open { ns: ns.clone(), source })?;
        let inside = move || -> Result<T, FlowsError> {
            let mut socket = Netfilter::open_here()?;
            let result = work(&mut socket);
            close([socket]);
            Ok(result?)
        };
        open.spawn(inside).await?
    }
}

/// The sandbox applies NAT before the router sees a request, and after it sees a reply.
fn seen_by_sandbox(
    flows: &[TrackedFlow],
    network: &NetworkIntent,
    endpoint: &LocalEndpoint,
) -> Directions {
    let is_inside = |end: SocketAddr| network.gateways.iter().any(|net| net.contains(&end.ip()));
    let is_routed = |end: SocketAddr| network.routes.keys().any(|net| net.contains(&end.ip()));
    let direction = |flow: &TrackedFlow| {
        let [client, called] = flow.original;
        let [server, caller] = flow.reply;
        if has_address(network, endpoint, caller) && !is_inside(server) {
            Some(((flow.protocol, [caller, server]), Direction::Outbound))
        } else if has_address(network, endpoint, called)
            && is_routed(client)
            && flow.protocol == UDP
        {
            Some(((flow.protocol, [called, client]), Direction::ClaimedInbound))
        } else {
            None
        }
    };
    flows.iter().filter_map(direction).collect()
}

/// The host applies NAT on the far side of the uplink.
fn seen_by_host(
    flows: &[TrackedFlow],
    network: &NetworkIntent,
    endpoint: &LocalEndpoint,
) -> Directions {
    let direction = |flow: &TrackedFlow| {
        let both = [(flow.original, Direction::Outbound), (flow.reply, Direction::Inbound)];
        let (ends, direction) =
            both.into_iter().find(|(ends, _)| has_address(network, endpoint, ends[0]))?;
        Some(((flow.protocol, ends), direction))
    };
    flows.iter().filter_map(direction).collect()
}

/// Whether `end` is at an address of the endpoint, or at a floating address that it holds.
fn has_address(network: &NetworkIntent, endpoint: &LocalEndpoint, end: SocketAddr) -> bool {
    endpoint.addresses.iter().any(|own| own.addr() == end.ip())
        || network.floating.get(&end.ip()) == Some(&Some(endpoint.mac))
}

/// Replaces the router's entries that are missing or reversed. The others keep their marks.
fn correct(socket: &mut Netfilter, mut directions: Directions) -> Result<(), NetlinkError> {
    for flow in list(socket)? {
        let [sent, replied] = [flow.original, flow.reply].map(|ends| (flow.protocol, ends));
        if directions.get(&sent) == Some(&Direction::Outbound) {
            directions.remove(&sent);
        }
        if flow.is_dnat || directions.get(&replied) != Some(&Direction::Outbound) {
            directions.remove(&replied);
        }
    }
    for ((protocol, [own, peer]), direction) in directions {
        // The endpoint's packets are in the default zone, whichever direction they have.
        let remove = deletion(protocol, [peer, own]);
        match direction {
            Direction::Outbound => replace(socket, &remove, &creation(protocol, [own, peer]))?,
            Direction::Inbound => replace(socket, &remove, &creation(protocol, [peer, own]))?,
            // The client's next datagram creates the entry.
            Direction::ClaimedInbound => delete(socket, &remove)?,
        }
    }
    Ok(())
}

pub(super) fn replace(
    socket: &mut Netfilter,
    remove: &Message,
    create: &Message,
) -> Result<(), NetlinkError> {
    for _ in 1..ATTEMPTS {
        match socket.request(create) {
            Err(error) if error.errno == libc::EEXIST => delete(socket, remove)?,
            other => return other.map(drop),
        }
    }
    socket.request(create).map(drop)
}

fn list(socket: &mut Netfilter) -> Result<Vec<TrackedFlow>, NetlinkError> {
    Ok(dump(socket)?.iter().filter_map(|entry| TrackedFlow::read(entry)).collect())
}

impl TrackedFlow {
    fn read(entry: &[u8]) -> Option<Self> {
        let original = attribute(entry, TUPLE_ORIGINAL)?;
        let reply = attribute(entry, TUPLE_REPLY)?;
        let protocol =
            *attribute(attribute(original, TUPLE_PROTOCOL)?, PROTOCOL_NUMBER)?.first()?;
        if protocol != UDP && !is_open(entry) {
            return None;
        }
        let ends = |tuple| connection(tuple).map(|found| [found.client, found.server]);
        let is_dnat = attribute(entry, STATUS).and_then(be32)? & DST_NAT != 0;
        Some(Self { protocol, original: ends(original)?, reply: ends(reply)?, is_dnat })
    }
}

#[cfg(test)]
mod tests {
    use types::MacAddr;

    use super::*;
    use crate::samples;

    #[test]
    fn a_flow_from_a_floating_address_belongs_to_its_holder() {
        let endpoint = LocalEndpoint {
            sandbox: "web".into(),
            ifname: "eth0".into(),
            mac: MacAddr([1; 6]),
            addresses: Vec::new(),
            default_route: true,
            overrides_default: false,
            fwmark: None,
            engine: None,
        };
        let own = SocketAddr::from(([10, 0, 0, 100], 40_000));
        let peer = SocketAddr::from(([203, 0, 113, 1], 443));
        let flows = [TrackedFlow {
            protocol: TCP,
            original: [own, peer],
            reply: [peer, own],
            is_dnat: false,
        }];
        let outbound = Directions::from([((TCP, [own, peer]), Direction::Outbound)]);
        let mut network = samples::network("app".into(), 1450, MacAddr([0; 6]));
        for (holder, expected) in [(endpoint.mac, outbound), (MacAddr([2; 6]), Directions::new())] {
            network.floating.insert(own.ip(), Some(holder));
            assert_eq!(seen_by_sandbox(&flows, &network, &endpoint), expected);
            assert_eq!(seen_by_host(&flows, &network, &endpoint), expected);
        }
    }
}
