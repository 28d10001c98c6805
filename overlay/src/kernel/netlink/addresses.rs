//! Lists addresses completely while other programs change them.
//!
//! Any address change in a namespace interrupts a dump of all addresses, so on a busy host a long
//! dump may never succeed. After an interruption, the addresses are therefore dumped link by link.
//! Such a dump usually fits in one datagram.
//!
//! The kernel does not flag every interruption. It never flags the dump of one link, and on recent
//! kernels a change can be visible before the change counter is incremented. A dump resumes at a
//! link and a position in that link's list, so only the link at the end of a datagram can lose or
//! repeat an address. That link is read again.

use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::blocking::BlockingSocket;
use super::decode::any_address;
use super::lookup::{link_indexes, or_empty};
use super::retry::retry_interrupted;
use crate::kernel::error::NetlinkError;

type Addresses = Vec<AddressMessage>;

/// All addresses of the socket's namespace.
pub(crate) fn all(socket: &mut BlockingSocket) -> Result<Addresses, NetlinkError> {
    with_fallback(socket, link_indexes)
}

/// The addresses of these links, and possibly those of others.
pub(crate) fn of_links(
    socket: &mut BlockingSocket,
    links: impl Iterator<Item = u32> + Clone,
) -> Result<Addresses, NetlinkError> {
    with_fallback(socket, |_| Ok(links.clone().collect()))
}

fn with_fallback(
    socket: &mut BlockingSocket,
    links: impl Fn(&mut BlockingSocket) -> Result<Vec<u32>, NetlinkError>,
) -> Result<Addresses, NetlinkError> {
    let mut addresses = Vec::new();
    // Dump each family separately. In a dump of all families, the kernel can lose the interruption
    // flag between two families.
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        match dump(socket, family, ALL_LINKS) {
            Err(error) if error.is_interrupted() => {
                for link in links(socket)? {
                    addresses.extend(read_link(&[], || dump(socket, family, link))?);
                }
            }
            datagrams => {
                addresses.extend(join(datagrams?, |link| dump(socket, family, link))?);
            }
        }
    }
    Ok(addresses)
}

/// Dumps once. Returns the addresses of each datagram that has any.
fn dump(
    socket: &mut BlockingSocket,
    family: AddressFamily,
    link: u32,
) -> Result<Vec<Addresses>, NetlinkError> {
    let mut request = AddressMessage::default();
    (request.header.family, request.header.index) = (family, link);
    let datagrams = or_empty(socket.dump_datagrams(RouteNetlinkMessage::GetAddress(request)))?;
    // Filter the replies. A kernel without IPv6 answers an IPv6 dump with other families, and a
    // kernel before 4.20 ignores the link filter.
    let address = |answer| match answer {
        RouteNetlinkMessage::NewAddress(m) if m.header.family == family => {
            [ALL_LINKS, m.header.index].contains(&link).then_some(m)
        }
        _ => None,
    };
    let datagrams = datagrams.into_iter().map(|all| all.into_iter().filter_map(address).collect());
    Ok(datagrams.filter(|addresses: &Addresses| !addresses.is_empty()).collect())
}

/// Joins the datagrams of a dump of all links. Each link at the end of a datagram is read again,
/// because the dump resumed there.
fn join(
    datagrams: Vec<Addresses>,
    mut dump_link: impl FnMut(u32) -> Result<Vec<Addresses>, NetlinkError>,
) -> Result<Addresses, NetlinkError> {
    // The last datagram is exempt only if it is short. After a full one, the dump may have resumed
    // and skipped all remaining addresses.
    let ends_short = datagrams.last().is_some_and(|last| last.len() < MIN_FULL_DATAGRAM);
    let ends =
        datagrams.iter().rev().skip(ends_short.into()).filter_map(|datagram| datagram.last());
    let resumed: Vec<_> = ends.map(|address| address.header.index).collect();
    let listed: Addresses = datagrams.into_iter().flatten().collect();
    let mut addresses = Vec::with_capacity(listed.len());
    for of_link in listed.chunk_by(|a, b| a.header.index == b.header.index) {
        let link = of_link[0].header.index;
        if resumed.contains(&link) {
            addresses.extend(read_link(of_link, || dump_link(link))?);
        } else {
            addresses.extend_from_slice(of_link);
        }
    }
    Ok(addresses)
}

/// Dumps one link until its addresses fit in one datagram, or two consecutive reads agree.
fn read_link(
    before: &[AddressMessage],
    mut dump: impl FnMut() -> Result<Vec<Addresses>, NetlinkError>,
) -> Result<Addresses, NetlinkError> {
    // Compare only the prefixes, because the remaining lifetimes change between reads.
    let prefixes = |all: &[AddressMessage]| all.iter().map(any_address).collect::<Vec<_>>();
    let mut before = prefixes(before);
    retry_interrupted(|| {
        let datagrams = dump()?;
        let is_whole = datagrams.len() <= 1;
        let addresses: Addresses = datagrams.into_iter().flatten().collect();
        let is_confirmed = std::mem::replace(&mut before, prefixes(&addresses)) == before;
        if is_whole || is_confirmed { Ok(addresses) } else { Err(NetlinkError::interrupted()) }
    })
}

const ALL_LINKS: u32 = 0;
/// The fewest addresses in a full datagram. Such a datagram has more than 3,500 bytes, and an
/// address takes less than 140.
const MIN_FULL_DATAGRAM: usize = 25;

#[cfg(test)]
mod tests {
    use netlink_packet_route::address::AddressAttribute;

    use super::*;

    /// Builds a datagram. The tens digit of each number is the link, so 23 is address 3 of link 2.
    fn datagram(numbers: &[u8]) -> Addresses {
        let address = |n: &u8| {
            let mut message = AddressMessage::default();
            message.header.index = (n / 10).into();
            message.attributes.push(AddressAttribute::Local([10, 0, 0, *n].into()));
            message
        };
        numbers.iter().map(address).collect()
    }

    /// Joins `first`, and expects exactly these further dumps of link 2.
    fn joined(first: &[&[u8]], further: &[&[&[u8]]]) -> Addresses {
        let datagrams = |dump: &[&[u8]]| dump.iter().copied().map(datagram).collect();
        let mut further = further.iter();
        let addresses = join(datagrams(first), |link| {
            assert_eq!(link, 2);
            Ok(datagrams(further.next().expect("no further dump")))
        });
        assert_eq!(further.next(), None);
        addresses.expect("addresses")
    }

    #[test]
    fn last_datagram_is_read_again_only_if_it_may_be_full() {
        assert_eq!(joined(&[&[21; MIN_FULL_DATAGRAM]], &[&[&[22]]]), datagram(&[22]));
        assert_eq!(joined(&[&[11, 21]], &[]), datagram(&[11, 21]));
    }

    #[test]
    fn address_that_is_skipped_or_repeated_between_datagrams_is_listed_once() {
        for rest in [&[24, 31][..], &[31], &[22, 23, 24, 31]] {
            let found = joined(&[&[11, 21, 22], rest], &[&[&[22, 23, 24]]]);
            assert_eq!(found, datagram(&[11, 22, 23, 24, 31]));
        }
    }

    #[test]
    fn link_with_several_datagrams_needs_two_equal_reads() {
        let complete: &[&[u8]] = &[&[22, 23], &[24]];
        assert_eq!(joined(complete, &[complete]), datagram(&[22, 23, 24]));
        assert_eq!(joined(&[&[21, 22], &[24]], &[complete, complete]), datagram(&[22, 23, 24]));
    }

    #[test]
    fn deleted_link_has_no_addresses() {
        assert_eq!(joined(&[&[11, 21], &[22]], &[&[]]), datagram(&[11]));
    }
}
