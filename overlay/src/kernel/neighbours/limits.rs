//! Reads the size limits of the neighbour tables, which all network namespaces share.

use netlink_packet_route::neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};

/// The values of `gc_thresh3` for IPv4 and IPv6, or `None` where one cannot be read. They come from
/// netlink, because only the initial network namespace has the sysctls.
pub fn neighbour_limits() -> [Option<u32>; 2] {
    [AddressFamily::Inet, AddressFamily::Inet6].map(limit)
}

fn limit(family: AddressFamily) -> Option<u32> {
    let mut request = NeighbourTableMessage::default();
    request.header.family = family;
    let mut socket = BlockingSocket::open_here(ReadBudget::ALL).ok()?;
    let replies = socket.dump(RouteNetlinkMessage::GetNeighbourTable(request)).ok()?;
    replies.iter().find_map(|reply| {
        let RouteNetlinkMessage::NewNeighbourTable(table) = reply else { return None };
        table.attributes.iter().find_map(|attribute| match attribute {
            NeighbourTableAttribute::Threshold3(limit) => Some(*limit),
            _ => None,
        })
    })
}
