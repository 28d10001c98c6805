//! Reads addresses and single links in a way that changes to other links cannot starve.
//!
//! Any address change in a namespace interrupts a dump of all addresses, so on a busy host a long one may never succeed. After
//! an interruption, the addresses are therefore dumped link by link. Such a dump usually fits in one datagram.

use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::{LinkAttribute, LinkExtentMask, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::blocking::BlockingSocket;
use super::client::errno;
use super::decode::{self, RawLink};
use super::reply::split;
use crate::kernel::error::NetlinkError;

/// All addresses of the socket's namespace.
pub(crate) fn addresses(socket: &mut BlockingSocket) -> Result<Vec<AddressMessage>, NetlinkError> {
    addresses_with_fallback(socket, link_indexes)
}

/// The addresses of these links, and possibly those of others.
pub(crate) fn addresses_of(
    socket: &mut BlockingSocket,
    links: impl Iterator<Item = u32> + Clone,
) -> Result<Vec<AddressMessage>, NetlinkError> {
    addresses_with_fallback(socket, |_| Ok(links.clone().collect()))
}

/// The link with this index, if it exists.
pub(crate) fn link_at(
    socket: &mut BlockingSocket,
    index: u32,
) -> Result<Option<RawLink>, NetlinkError> {
    let mut message = LinkMessage::default();
    message.header.index = index;
    link(socket, message)
}

/// The link with this name, if it exists.
pub(crate) fn link_named(
    socket: &mut BlockingSocket,
    name: &str,
) -> Result<Option<RawLink>, NetlinkError> {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.into()));
    link(socket, message)
}

fn link(socket: &mut BlockingSocket, which: LinkMessage) -> Result<Option<RawLink>, NetlinkError> {
    let answers = or_empty(socket.request(RouteNetlinkMessage::GetLink(which)))?;
    Ok(answers.iter().find_map(|answer| match answer {
        RouteNetlinkMessage::NewLink(message) => Some(decode::link(message)),
        _ => None,
    }))
}

fn addresses_with_fallback(
    socket: &mut BlockingSocket,
    links: impl Fn(&mut BlockingSocket) -> Result<Vec<u32>, NetlinkError>,
) -> Result<Vec<AddressMessage>, NetlinkError> {
    let mut addresses = Vec::new();
    // In a dump of all families, the kernel can lose an interruption between two of them.
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let request = |index| {
            let mut request = AddressMessage::default();
            (request.header.family, request.header.index) = (family, index);
            RouteNetlinkMessage::GetAddress(request)
        };
        // A kernel without IPv6 ignores that family.
        let address = |answer| match answer {
            RouteNetlinkMessage::NewAddress(m) if m.header.family == family => Some(m),
            _ => None,
        };
        match socket.dump_once(request(0)) {
            Err(error) if error.is_interrupted() => {
                for index in links(socket)? {
                    let answers = or_empty(socket.dump(request(index)))?.into_iter();
                    // A kernel before 4.20 ignores the index.
                    addresses
                        .extend(answers.filter_map(address).filter(|m| m.header.index == index));
                }
            }
            answers => addresses.extend(answers?.into_iter().filter_map(address)),
        }
    }
    Ok(addresses)
}

/// The indexes of all links, including those with attributes that the netlink crates cannot decode.
fn link_indexes(socket: &mut BlockingSocket) -> Result<Vec<u32>, NetlinkError> {
    let mut request = LinkMessage::default();
    request.attributes.push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
    let replies = socket.dump_raw(RouteNetlinkMessage::GetLink(request))?;
    let links = split(&replies).filter(|reply| reply.kind == libc::RTM_NEWLINK);
    // `ifi_index` of `ifinfomsg`.
    Ok(links
        .filter_map(|link| Some(u32::from_ne_bytes(*link.payload.get(4..)?.first_chunk()?)))
        .collect())
}

/// Treats a missing link as an empty answer.
fn or_empty<T>(answers: Result<Vec<T>, NetlinkError>) -> Result<Vec<T>, NetlinkError> {
    match answers {
        Err(error) if error.errno == errno::ENODEV => Ok(Vec::new()),
        answers => answers,
    }
}
