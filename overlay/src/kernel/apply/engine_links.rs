//! Creates interfaces for container engines, which move them into a sandbox and rename them.

use std::os::fd::AsRawFd;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage as Message;
use types::MacAddr;

use super::executor::{no_namespace, not_shared};
use crate::build::physical::{self, bridge_port};
use crate::intent::PhysicalIntent;
use crate::kernel::Kernel;
use crate::kernel::error::ApplyError;
use crate::kernel::netlink::client::{Client, errno};
use crate::kernel::netlink::encode;
use crate::names::{bridge_port_name, engine_link_name, engine_name, port_name};
use crate::plan::LinkChange;
use crate::sharing::Sharing;
use crate::state::{Link, LinkKind, NetnsKey};

impl Kernel {
    /// Creates an endpoint's veth pair, and returns the name of the engine's end, which is in the
    /// host namespace. It replaces a leftover pair. The next reconcile pass attaches the other end
    /// to the bridge.
    ///
    /// # Errors
    ///
    /// The network's namespace does not exist yet, or the kernel rejects the request.
    pub async fn make_engine_pair(
        &self,
        vni: u32,
        mac: MacAddr,
        mtu: u32,
    ) -> Result<String, ApplyError> {
        let port = veth(None, Some(mtu));
        let mtu = Some(mtu);
        self.engine_pair(NetnsKey::Network(vni), (&port_name(mac), &port), mac, mtu).await
    }

    async fn engine_pair(
        &self,
        key: NetnsKey,
        near: (&str, &Link),
        mac: MacAddr,
        mtu: Option<u32>,
    ) -> Result<String, ApplyError> {
        let netns = self.open(&key).map_err(|e| no_namespace(&key, e))?;
        let host = self.open(&NetnsKey::Host).map_err(|e| no_namespace(&NetnsKey::Host, e))?;
        let mut client = Client::open(&netns).await?;
        let far = engine_name(mac);
        if let Ok(index) = client.index(near.0).await {
            client.forget(near.0);
            match client.request(Message::DelLink(encode::link_at(index)), 0).await {
                Err(error) if !errno::GONE.contains(&error.errno) => return Err(error.into()),
                _ => {}
            }
        }
        let message =
            encode::new_engine_pair(near, (&far, &veth(Some(mac), mtu)), host.as_raw_fd());
        client.request(Message::NewLink(message), NLM_F_CREATE | NLM_F_EXCL).await?;
        // Mark the link as dirty, so that the next pass need not wait for the netlink notification.
        self.mark_link_dirty(key, near.0.into());
        Ok(far)
    }

    /// Creates an endpoint's link on a physical network, and returns its name in the host
    /// namespace. It replaces a leftover link.
    ///
    /// # Errors
    ///
    /// The kernel rejects the request.
    pub async fn make_engine_link(
        &self,
        network: &PhysicalIntent,
        mac: MacAddr,
    ) -> Result<String, ApplyError> {
        if network.sharing == Sharing::Bridged {
            let port = bridge_port(network, mac, None);
            let name = bridge_port_name(network.vni, mac);
            let mtu = network.mtu;
            return self.engine_pair(NetnsKey::Host, (&name, &port), mac, mtu).await;
        }
        let host = self.open(&NetnsKey::Host).map_err(|e| no_namespace(&NetnsKey::Host, e))?;
        let mut client = Client::open(&host).await?;
        let name = engine_link_name(mac);
        let own = physical::link(network, mac);
        if let Ok(index) = client.index(&name).await {
            client.forget(&name);
            client.request(Message::DelLink(encode::link_at(index)), 0).await?;
        }
        let message = Message::NewLink(encode::new_engine_link(&name, &own));
        let made = client.request(message, NLM_F_CREATE | NLM_F_EXCL).await;
        made.map_err(|error| not_shared(error, &name, &own.kind))?;
        let index = client.index(&name).await?;
        let change = LinkChange { alias: Some(own.alias), ..LinkChange::default() };
        client.request(Message::SetLink(encode::set_link(index, &change, None)), 0).await?;
        self.mark_dirty([NetnsKey::Host]);
        Ok(name)
    }
}

/// One end of a veth pair for a container engine.
fn veth(mac: Option<MacAddr>, mtu: Option<u32>) -> Link {
    let kind = LinkKind::Veth { peer: None };
    Link { kind, mac, mtu, up: false, ..Link::loopback() }
}
