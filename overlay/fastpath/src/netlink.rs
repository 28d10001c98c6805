//! Link lookups in one namespace.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NlasIterator, Parseable};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use overlay::NetnsKey;
use overlay::kernel::netns::{Mounts, Netns, NetnsError};
use overlay::kernel::{NetlinkError, RouteSocket};

use crate::error::Error;

/// The size of `struct ifinfomsg`.
const LINK_HEADER_BYTES: usize = 16;
const IFLA_VXLAN_PORT: u16 = 15;

#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) is_ethernet: bool,
    /// The UDP port, if this is a VXLAN device.
    pub(crate) vxlan_port: Option<u16>,
}

/// An rtnetlink socket. An open socket keeps its namespace alive, so each public function of the
/// crate closes its sockets before it returns.
pub(crate) struct Netlink {
    pub(crate) namespace: NetnsKey,
    pub(crate) socket: RouteSocket,
}

impl Netlink {
    /// Opens a socket in the calling thread's namespace.
    pub(crate) fn host() -> Result<Self, Error> {
        Self::new(NetnsKey::Host, RouteSocket::open_here())
    }

    /// Opens a socket in a network's namespace. `None` if that does not exist.
    pub(crate) fn network(mounts: &Mounts, vni: u32) -> Result<Option<Self>, Error> {
        let key = NetnsKey::Network(vni);
        match mounts.path(&key).and_then(|path| Netns::open(&path)) {
            Ok(ns) => Self::new(key, ns.run(RouteSocket::open_here).flatten()).map(Some),
            Err(NetnsError::NotANamespace { .. }) => Ok(None),
            Err(NetnsError::Open { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(None)
            }
            Err(e) => Err(Error::new(key, &e)),
        }
    }

    fn new(namespace: NetnsKey, socket: io::Result<RouteSocket>) -> Result<Self, Error> {
        let socket = socket
            .map_err(|e| Error::new(format!("{namespace}: cannot open a netlink socket"), &e))?;
        Ok(Self { namespace, socket })
    }

    pub(crate) fn links(&mut self) -> Result<Vec<Link>, Error> {
        let links = self.socket.dump(RouteNetlinkMessage::GetLink(LinkMessage::default()));
        let links = links.map(|links| links.iter().filter_map(|link| parse_link(link)).collect());
        links.map_err(|e| self.error("list the links", &e))
    }

    pub(crate) fn link_named(&mut self, name: &str) -> Result<Option<Link>, Error> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.into()));
        self.link(message).map_err(|e| self.error(&format!("read link {name}"), &e))
    }

    pub(crate) fn link_at(&mut self, index: u32) -> Result<Option<Link>, Error> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        self.link(message).map_err(|e| self.error(&format!("read link {index}"), &e))
    }

    pub(crate) fn link_with(&mut self, address: IpAddr) -> Result<Option<Link>, Error> {
        // Try twice, because a concurrent deletion can make a dump skip an address, and the kernel
        // does not always flag that dump as interrupted.
        for _ in 0..2 {
            let all = self.socket.dump(RouteNetlinkMessage::GetAddress(AddressMessage::default()));
            let all = all.map_err(|e| self.error("list the addresses", &e))?;
            let mut all = all.iter().filter_map(|payload| AddressMessage::parse(&payload[..]).ok());
            let wanted = AddressAttribute::Address(address);
            if let Some(found) = all.find(|one| one.attributes.contains(&wanted)) {
                return self.link_at(found.header.index);
            }
        }
        Ok(None)
    }

    fn link(&mut self, message: LinkMessage) -> Result<Option<Link>, NetlinkError> {
        match self.socket.request(RouteNetlinkMessage::GetLink(message), 0) {
            Ok(replies) => Ok(replies.first().and_then(|reply| parse_link(reply))),
            Err(e) if e.errno == libc::ENODEV => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) fn error(&self, action: &str, cause: &dyn std::error::Error) -> Error {
        Error::new(format!("{}: cannot {action}", self.namespace), cause)
    }
}

/// Reads only what [`Link`] holds, so that an unknown attribute cannot hide a link.
fn parse_link(payload: &[u8]) -> Option<Link> {
    let (header, attributes) = payload.split_first_chunk::<LINK_HEADER_BYTES>()?;
    let name = attribute(attributes, libc::IFLA_IFNAME)?;
    let vxlan_port = attribute(attributes, libc::IFLA_LINKINFO)
        .filter(|info| attribute(info, libc::IFLA_INFO_KIND).is_some_and(|kind| kind == b"vxlan\0"))
        .and_then(|info| attribute(&attribute(&info, libc::IFLA_INFO_DATA)?, IFLA_VXLAN_PORT))
        .and_then(|port| port.try_into().ok().map(u16::from_be_bytes));
    Some(Link {
        index: u32::from_ne_bytes([header[4], header[5], header[6], header[7]]),
        name: String::from_utf8_lossy(&name).trim_end_matches('\0').into(),
        is_ethernet: u16::from_ne_bytes([header[2], header[3]]) == libc::ARPHRD_ETHER,
        vxlan_port,
    })
}

fn attribute(attributes: &[u8], kind: u16) -> Option<Vec<u8>> {
    let mut attributes = NlasIterator::new(attributes).map_while(Result::ok);
    attributes.find(|attribute| attribute.kind() == kind).map(|found| found.value().to_vec())
}
