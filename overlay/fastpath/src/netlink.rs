//! A blocking rtnetlink socket in one namespace, and link lookups.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer,
    NetlinkMessage, NlasIterator, Parseable,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_sys::Socket;
use netlink_sys::constants::NETLINK_ROUTE;
use overlay::NetnsKey;
use overlay::kernel::netns::{Mounts, Netns, NetnsError};

use crate::error::Error;

/// The kernel sends at most 32 KiB at once.
const BUFFER_BYTES: usize = 64 << 10;
/// The maximum number of attempts at a dump that concurrent changes keep interrupting.
const DUMP_ATTEMPTS: usize = 20;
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
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Netlink {
    /// Opens a socket in the calling thread's namespace.
    pub(crate) fn host() -> Result<Self, Error> {
        Self::new(NetnsKey::Host, Socket::new(NETLINK_ROUTE))
    }

    /// Opens a socket in a network's namespace. `None` if that does not exist.
    pub(crate) fn network(mounts: &Mounts, vni: u32) -> Result<Option<Self>, Error> {
        let key = NetnsKey::Network(vni);
        match mounts.path(&key).and_then(|path| Netns::open(&path)) {
            Ok(ns) => Self::new(key, ns.run(|| Socket::new(NETLINK_ROUTE)).flatten()).map(Some),
            Err(NetnsError::NotANamespace { .. }) => Ok(None),
            Err(NetnsError::Open { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(None)
            }
            Err(e) => Err(Error::new(key, &e)),
        }
    }

    fn new(namespace: NetnsKey, socket: io::Result<Socket>) -> Result<Self, Error> {
        let socket = socket
            .map_err(|e| Error::new(format!("{namespace}: cannot open a netlink socket"), &e))?;
        Ok(Self { namespace, socket, sequence: 0, buffer: Vec::with_capacity(BUFFER_BYTES) })
    }

    pub(crate) fn links(&mut self) -> Result<Vec<Link>, Error> {
        let links = self.dump(&RouteNetlinkMessage::GetLink(LinkMessage::default()));
        let links = links.and_then(|links| links.iter().map(|link| parse_link(link)).collect());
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
            let all = self.dump(&RouteNetlinkMessage::GetAddress(AddressMessage::default()));
            let all = all.map_err(|e| self.error("list the addresses", &e))?;
            let mut all = all.iter().filter_map(|payload| AddressMessage::parse(&payload[..]).ok());
            let wanted = AddressAttribute::Address(address);
            if let Some(found) = all.find(|one| one.attributes.contains(&wanted)) {
                return self.link_at(found.header.index);
            }
        }
        Ok(None)
    }

    fn link(&mut self, message: LinkMessage) -> io::Result<Option<Link>> {
        match self.exchange(RouteNetlinkMessage::GetLink(message), NLM_F_ACK) {
            Ok(replies) => replies.first().map(|reply| parse_link(reply)).transpose(),
            Err(e) if e.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub(crate) fn error(&self, action: &str, cause: &io::Error) -> Error {
        Error::new(format!("{}: cannot {action}", self.namespace), cause)
    }

    pub(crate) fn change(&mut self, message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.exchange(message, NLM_F_ACK | flags).map(drop)
    }

    /// Returns the payloads of a consistent dump.
    pub(crate) fn dump(&mut self, message: &RouteNetlinkMessage) -> io::Result<Vec<Vec<u8>>> {
        for _ in 1..DUMP_ATTEMPTS {
            match self.exchange(message.clone(), NLM_F_DUMP) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
        self.exchange(message.clone(), NLM_F_DUMP)
    }

    /// Sends a request and returns its replies. The kernel does its work inside `send(2)` and
    /// `recv(2)`, so a reply is always ready.
    fn exchange(&mut self, message: RouteNetlinkMessage, flags: u16) -> io::Result<Vec<Vec<u8>>> {
        self.sequence += 1;
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        request.header.sequence_number = self.sequence;
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0)?;

        let (mut payloads, mut interrupted) = (Vec::new(), false);
        loop {
            self.buffer.clear();
            self.socket.recv(&mut self.buffer, libc::MSG_DONTWAIT)?;
            let mut rest = &self.buffer[..];
            while !rest.is_empty() {
                let reply = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
                let length = (reply.length() as usize).next_multiple_of(4);
                rest = rest.get(length..).unwrap_or_default();
                if reply.sequence_number() != self.sequence {
                    continue;
                }
                interrupted |= reply.flags() & NLM_F_DUMP_INTR != 0;
                if ![NLMSG_DONE, NLMSG_ERROR].contains(&reply.message_type()) {
                    payloads.push(reply.payload().to_vec());
                    continue;
                }
                return match reply.payload().first_chunk().map(|code| i32::from_ne_bytes(*code)) {
                    Some(code) if code < 0 => Err(io::Error::from_raw_os_error(-code)),
                    _ if interrupted => Err(io::ErrorKind::Interrupted.into()),
                    _ => Ok(payloads),
                };
            }
        }
    }
}

/// Reads only what [`Link`] holds, so that an unknown attribute cannot hide a link.
fn parse_link(payload: &[u8]) -> io::Result<Link> {
    let (header, attributes) =
        payload.split_first_chunk::<LINK_HEADER_BYTES>().ok_or(io::ErrorKind::InvalidData)?;
    let name = attribute(attributes, libc::IFLA_IFNAME).ok_or(io::ErrorKind::InvalidData)?;
    let vxlan_port = attribute(attributes, libc::IFLA_LINKINFO)
        .filter(|info| attribute(info, libc::IFLA_INFO_KIND).is_some_and(|kind| kind == b"vxlan\0"))
        .and_then(|info| attribute(&attribute(&info, libc::IFLA_INFO_DATA)?, IFLA_VXLAN_PORT))
        .and_then(|port| port.try_into().ok().map(u16::from_be_bytes));
    Ok(Link {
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
