//! Sets the MTU of an interface that a container engine has moved into its sandbox. No plan covers
//! such an interface.

use std::io;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::LinkMessage;
use types::MacAddr;

use crate::kernel::Kernel;
use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::{decode, encode};
use crate::plan::LinkChange;
use crate::state::{LinkKind, NetnsKey};

impl Kernel {
    /// Sets the MTU of the veth with this MAC in a sandbox, if there is one.
    ///
    /// # Errors
    ///
    /// The sandbox does not exist, its links exceed the read budget, or the kernel rejects the MTU.
    pub async fn set_engine_mtu(&self, sandbox: &str, mac: MacAddr, mtu: u32) -> io::Result<()> {
        let key = NetnsKey::Sandbox(sandbox.into());
        let netns = self.open(&key).map_err(io::Error::other)?;
        let set = move || {
            let mut socket = BlockingSocket::open_here(ReadBudget::for_namespace(&key, 0))?;
            let links = socket.dump(Message::GetLink(LinkMessage::default()));
            let found = links.map_err(io::Error::other)?.iter().find_map(|message| {
                let Message::NewLink(message) = message else { return None };
                let raw = decode::link(message);
                let is_veth = matches!(raw.link.kind, LinkKind::Veth { .. });
                (is_veth && raw.link.mac == Some(mac)).then_some(raw)
            });
            let Some(raw) = found.filter(|raw| raw.link.mtu != Some(mtu)) else { return Ok(()) };
            let change = LinkChange { mtu: Some(mtu), ..LinkChange::default() };
            let request = Message::SetLink(encode::set_link(raw.index, &change, None));
            socket.request(request).map(drop).map_err(io::Error::other)
        };
        netns.spawn(set).await?
    }
}
