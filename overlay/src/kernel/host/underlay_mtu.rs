//! Finds the MTU of the host's underlay interface.

use std::net::IpAddr;

use netlink_packet_route::address::{AddressAttribute, AddressMessage};

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::{addresses, lookup};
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
        let enter = move |source| ObserveError::Enter { ns: ns(), source };
        let list = move |what| move |source| ObserveError::Netlink { ns: ns(), what, source };
        let holds = move |message: &AddressMessage| {
            message.attributes.iter().any(|attribute| {
                matches!(attribute,
                    AddressAttribute::Address(found) | AddressAttribute::Local(found)
                    if *found == address)
            })
        };
        let read = netns.spawn(move || {
            let mut socket = BlockingSocket::open_here(ReadBudget::ALL).map_err(enter)?;
            let addresses = addresses::all(&mut socket).map_err(list("addresses"))?;
            let Some(holder) = addresses.into_iter().find(holds) else { return Ok(None) };
            let link = lookup::link_at(&mut socket, holder.header.index).map_err(list("links"))?;
            Ok(link.and_then(|raw| raw.link.mtu))
        });
        read.await.map_err(enter)?
    }
}
