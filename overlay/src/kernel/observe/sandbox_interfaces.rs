//! Lists all interfaces of a sandbox, including those that overlayd did not create, and brings up
//! loopback.

use std::io;

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::LinkMessage;
use types::MacAddr;

use crate::kernel::Kernel;
use crate::kernel::netlink::addresses;
use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::decode;
use crate::kernel::netlink::encode;
use crate::plan::LinkChange;
use crate::state::NetnsKey;

/// An interface in a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its MAC, if it has one.
    pub mac: Option<MacAddr>,
    /// Whether it is administratively up.
    pub up: bool,
    /// Its addresses, except IPv6 link-local ones.
    pub addresses: Vec<IpNet>,
}

impl Kernel {
    /// Lists the interfaces in a sandbox.
    ///
    /// # Errors
    ///
    /// The sandbox does not exist, or its dumps exceed the read budget.
    pub async fn interfaces(&self, sandbox: &str) -> io::Result<Vec<Interface>> {
        let key = NetnsKey::Sandbox(sandbox.into());
        let ns = self.open(&key).map_err(io::Error::other)?;
        ns.spawn(move || list_interfaces(ReadBudget::for_namespace(&key, 0))).await?
    }
}

/// Brings up the loopback device of the calling thread's namespace, which is down in a new one.
///
/// # Errors
///
/// The caller lacks `CAP_NET_ADMIN` in the namespace.
pub fn set_loopback_up() -> io::Result<()> {
    let mut lists = BlockingSocket::open_here(ReadBudget::ALL)?;
    let up = LinkChange { up: Some(true), ..LinkChange::default() };
    let message = RouteNetlinkMessage::SetLink(encode::set_link(LOOPBACK, &up, None));
    lists.request(message).map(drop).map_err(io::Error::other)
}

/// Lists the interfaces of the calling thread's namespace.
fn list_interfaces(budget: ReadBudget) -> io::Result<Vec<Interface>> {
    let mut lists = BlockingSocket::open_here(budget)?;
    let addresses = addresses::all(&mut lists).map_err(io::Error::other)?;
    let addresses: Vec<_> = addresses.iter().filter_map(decode::address).collect();
    let links = lists.dump(RouteNetlinkMessage::GetLink(LinkMessage::default()));
    let links = links.map_err(io::Error::other)?;
    let interface = |message: &RouteNetlinkMessage| {
        let RouteNetlinkMessage::NewLink(message) = message else { return None };
        let raw = decode::link(message);
        let its = addresses.iter().filter(|(index, _)| *index == raw.index);
        let addresses = its.map(|(_, address)| *address).collect();
        Some(Interface { name: raw.name, mac: raw.link.mac, up: raw.link.up, addresses })
    };
    Ok(links.iter().filter_map(interface).collect())
}

/// Index of the loopback device in every namespace (`LOOPBACK_IFINDEX` of `net/net_namespace.h`).
const LOOPBACK: u32 = 1;
