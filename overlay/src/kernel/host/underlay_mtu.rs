//! Finds the MTU of the host's underlay interface.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::LinkMessage;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::decode;
use crate::kernel::{Kernel, ObserveError};
use crate::state::NetnsKey;

impl Kernel {
    /// The MTU, in bytes, of the host interface that has `address`; `None` if no interface has it.
    ///
    /// # Errors
    ///
    /// If the host's links or addresses cannot be listed.
    pub async fn underlay_mtu(&self, address: IpAddr) -> Result<Option<u32>, ObserveError> {
        let ns = || NetnsKey::Host.to_string();
        let netns = self.open(&NetnsKey::Host);
        let netns = netns.map_err(|source| ObserveError::Open { ns: ns(), source })?;
        let enter = |source| ObserveError::Enter { ns: ns(), source };
        let list = |what| move |source| ObserveError::Netlink { ns: ns(), what, source };
        let listed = netns.spawn(|| {
            let mut lists = BlockingSocket::open_here(ReadBudget::ALL)?;
            let addresses = RouteNetlinkMessage::GetAddress(AddressMessage::default());
            let links = RouteNetlinkMessage::GetLink(LinkMessage::default());
            Ok((lists.dump(addresses), lists.dump(links)))
        });
        let (addresses, links) = listed.await.and_then(|listed| listed).map_err(enter)?;
        let (addresses, links) =
            (addresses.map_err(list("addresses"))?, links.map_err(list("links"))?);
        let holder = addresses.into_iter().find_map(|message| match message {
            RouteNetlinkMessage::NewAddress(message) => {
                let holds = message.attributes.iter().any(|attribute| {
                    matches!(attribute,
                        AddressAttribute::Address(found) | AddressAttribute::Local(found)
                        if *found == address)
                });
                holds.then_some(message.header.index)
            }
            _ => None,
        });
        let Some(holder) = holder else { return Ok(None) };
        Ok(links.into_iter().find_map(|message| match message {
            RouteNetlinkMessage::NewLink(message) if message.header.index == holder => {
                decode::link(&message).link.mtu
            }
            _ => None,
        }))
    }
}
