//! Attaches the filters of the links that a network's endpoints share.

use overlay::{HANDOFF, NETWORK_BRIDGE, TUNNEL, UPLINK, handoff_name, port_mac};

use super::Pass;
use crate::error::Error;
use crate::input::Settings;
use crate::layout::{self, Links};
use crate::netlink::{Link, Netlink};
use crate::object::Program;

impl Pass<'_> {
    /// Attaches the programs and fills the slot, unless the links are verified and unchanged.
    pub(super) fn sync_links(
        &mut self,
        host: &mut Netlink,
        inside: &mut Netlink,
        vni: u32,
        slot: u16,
        settings: Settings,
    ) -> Result<(), Error> {
        let handoff = inside.link_named(HANDOFF)?;
        let bridge = inside.link_named(NETWORK_BRIDGE)?;
        // The programs never learn of a link that leads out of an encrypted network.
        let is_plain = settings.underlay.is_some();
        let [outer, tunnel, uplink] = if is_plain {
            [
                host.link_named(&handoff_name(vni))?,
                inside.link_named(TUNNEL)?,
                inside.link_named(UPLINK)?,
            ]
        } else {
            [None, None, None]
        };
        if handoff.is_none()
            || bridge.is_none()
            || (is_plain && (outer.is_none() || tunnel.is_none()))
        {
            self.suspend(vni);
            return Ok(());
        }
        let index = |link: &Option<Link>| link.as_ref().map_or(0, |link| link.index);
        let links = Links {
            handoff: index(&handoff),
            host_handoff: index(&outer),
            tunnel: index(&tunnel),
            bridge: index(&bridge),
            uplink: index(&uplink),
        };
        if self.state.links(vni) != Some(links) {
            self.suspend(vni);
        }
        if !self.state.unverified.contains(&vni) {
            return Ok(());
        }
        let filters = [
            (handoff.filter(|_| is_plain), Program::FromHandoff),
            (tunnel, Program::FromTunnel),
            (uplink, Program::FromUplink),
            (bridge, Program::FromRouter),
        ];
        for (link, program) in &filters {
            link.iter().try_for_each(|link| self.attach(inside, link, *program, slot))?;
        }
        outer.iter().try_for_each(|link| self.attach(host, link, Program::ToUnderlay, slot))?;
        self.set_slot(vni, slot, layout::network(vni, links, settings))?;
        for link in inside.links()? {
            let is_fast = port_mac(&link.name).is_some_and(|mac| self.state.is_local((vni, mac)));
            if !is_fast && !filters.iter().any(|(shared, _)| index(shared) == link.index) {
                self.detach(inside, &link)?;
            }
        }
        self.state.pending.extend(self.state.desired.keys(vni));
        self.state.set_links(vni, Some(links));
        self.state.unverified.remove(&vni);
        Ok(())
    }
}
