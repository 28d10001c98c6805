//! Removes a route that a container engine added to its sandbox at overlayd's request. No plan
//! covers such a route.

use std::io;

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::route::RouteProtocol;

use crate::kernel::Kernel;
use crate::kernel::netlink::client::Client;
use crate::kernel::netlink::encode;
use crate::state::{Hop, NetnsKey, RouteKey};

impl Kernel {
    /// Removes the engine's on-link route to `destination` through `ifname`. overlayd's own routes
    /// have another protocol, and stay.
    ///
    /// # Errors
    ///
    /// The sandbox, the interface or the route does not exist.
    pub async fn remove_engine_route(
        &self,
        sandbox: &str,
        ifname: &str,
        destination: IpNet,
    ) -> io::Result<()> {
        let netns = self.open(&NetnsKey::Sandbox(sandbox.into())).map_err(io::Error::other)?;
        let mut client = Client::open(&netns).await?;
        let index = client.index(ifname).await.map_err(io::Error::other)?;
        let mut route = encode::route(index, &RouteKey::main(destination), &Hop::on_link(ifname));
        route.header.protocol = RouteProtocol::Boot;
        client.request(Message::DelRoute(route), 0).await.map_err(io::Error::other)
    }
}
