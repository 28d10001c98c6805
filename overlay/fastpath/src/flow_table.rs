//! Runs the [flow stage](fastpath_core::stage) on a host's networks, and reads its table.
//!
//! The filters keep the maps alive, so the stage works without an agent. A new [`FlowTable`] adopts
//! those maps and updates them in place. All methods block.

mod entries;
mod flows;
mod mirror;
mod object;

use std::collections::{BTreeMap, BTreeSet};

use fastpath_core::stage::maps::{MAX_NETWORKS, Network};
use fastpath_core::wire::Mac;
use overlay::kernel::netns::Mounts;
use overlay::{Intent, NETWORK_BRIDGE, NetworkIntent, SECOND_TUNNEL, TUNNEL, port_mac};

pub use self::flows::{OpenFlow, Usage};
pub use self::object::Capacity;
pub use fastpath_core::stage::Verdict;

use self::entries::Entries;
use self::object::Object;
use crate::error::{Error, Failures};
use crate::filters::{self, Layer};
use crate::netlink::{Link, Netlink};

/// The loaded programs of the stage, and their maps. Dropping this value detaches nothing.
pub struct FlowTable {
    mounts: Mounts,
    object: Object,
    networks: BTreeMap<u32, NetworkState>,
}

#[derive(Default)]
struct NetworkState {
    slot: u16,
    /// The intent that the maps and the filters match, if the last sync was complete.
    synced: Option<NetworkIntent>,
    /// The indexes of the links that have this table's program.
    attached: BTreeSet<u32>,
}

impl FlowTable {
    /// Loads the programs and attaches nothing. If the networks have filters of the stage, it adopts
    /// their maps, which keep their capacity.
    ///
    /// # Errors
    ///
    /// The kernel refused a map or a program, or the earlier ones could not be read.
    pub fn load(mounts: Mounts, capacity: Capacity) -> Result<Self, Error> {
        let mut earlier = BTreeSet::new();
        filters::for_each(&mounts, Layer::Stage, |_, _, filter| {
            earlier.insert(filter.program_id);
            Ok(())
        })?;
        let object = Object::load(capacity, &earlier)?;
        let networks = object.slots()?.into_iter();
        let networks = networks
            .map(|(vni, slot)| (vni, NetworkState { slot, ..Default::default() }))
            .collect();
        Ok(Self { mounts, object, networks })
    }

    /// Makes the maps and the filters match the intent. A link that does not exist yet is not an
    /// error, and later calls try again.
    ///
    /// Call it before a reconcile pass, so that no new route or rule acts on old entries, and after
    /// the pass. If that has recreated a link or a namespace, call [`Self::invalidate`] first.
    ///
    /// # Errors
    ///
    /// The first step that failed. The other networks have been synced.
    pub fn sync(&mut self, intent: &Intent) -> Result<(), Error> {
        let mut failures = Failures::default();
        let removed = self.networks.keys().filter(|vni| !intent.networks.contains_key(vni));
        for vni in removed.copied().collect::<Vec<_>>() {
            failures.check(self.remove_network(vni));
        }
        for (vni, network) in &intent.networks {
            if self.networks.get(vni).and_then(|state| state.synced.as_ref()) != Some(network) {
                failures.check(self.sync_network(*vni, network));
            }
        }
        failures.into_result()
    }

    /// Makes the next [`sync`](Self::sync) reread the links and their filters, and repair them.
    pub fn invalidate(&mut self) {
        for state in self.networks.values_mut() {
            state.synced = None;
            state.attached.clear();
        }
    }

    /// The entries precede the filters, so that a first filter finds its network complete.
    fn sync_network(&mut self, vni: u32, network: &NetworkIntent) -> Result<(), Error> {
        let slot = self.slot(vni)?;
        let state = self.networks.entry(vni).or_default();
        state.slot = slot;
        state.synced = None;
        let Some(mut netlink) = Netlink::network(&self.mounts, vni)? else { return Ok(()) };
        let links = netlink.links()?;
        let ports: BTreeMap<_, _> =
            links.iter().filter_map(|link| Some((port_mac(&link.name)?, link.index))).collect();
        let router = Mac::new(network.router_mac.0);
        self.object.set_network(slot, Network { vni, router, padding: 0 })?;
        let mut failures = Failures::default();
        let written = self.object.write(vni, &Entries::new(vni, network, &ports));
        failures.check(written.map_err(|e| Error::new(format!("network {}", network.name), &e)));

        state.attached = &state.attached & &links.iter().map(|link| link.index).collect();
        for link in &links {
            if !state.attached.contains(&link.index)
                && failures.check(attach(&self.object, &mut netlink, link, slot)).is_some()
            {
                state.attached.insert(link.index);
            }
        }
        failures.into_result()?;
        let mut shared = [Some(NETWORK_BRIDGE), network.plain_port(), network.encrypted_port()]
            .into_iter()
            .flatten();
        if shared.all(|name| links.iter().any(|link| link.name == name))
            && network.endpoints.values().all(|endpoint| ports.contains_key(&endpoint.mac))
        {
            state.synced = Some(network.clone());
        }
        Ok(())
    }

    /// The network's slot, or a free one. Slot 0 is that of a filter without a classid.
    fn slot(&self, vni: u32) -> Result<u16, Error> {
        if let Some(state) = self.networks.get(&vni) {
            return Ok(state.slot);
        }
        let used: BTreeSet<_> = self.networks.values().map(|state| state.slot).collect();
        let last = MAX_NETWORKS as u16 - 1;
        (1..=last).find(|slot| !used.contains(slot)).ok_or_else(|| {
            Error(format!("this host has endpoints on over {last} networks; remove some of them"))
        })
    }

    /// The filters are deleted with the network's namespace, and keep their slot until then. Its
    /// flows expire.
    fn remove_network(&mut self, vni: u32) -> Result<(), Error> {
        let Some(state) = self.networks.get_mut(&vni) else { return Ok(()) };
        state.synced = None;
        state.attached.clear();
        self.object.write(vni, &Entries::default())?;
        if Netlink::network(&self.mounts, vni)?.is_none() {
            self.object.set_network(state.slot, Network::default())?;
            self.networks.remove(&vni);
        }
        Ok(())
    }
}

/// Gives a link the program for its role, if it has one. An earlier program is replaced atomically.
fn attach(object: &Object, netlink: &mut Netlink, link: &Link, slot: u16) -> Result<(), Error> {
    let program = match link.name.as_str() {
        NETWORK_BRIDGE => &object.check_router,
        TUNNEL | SECOND_TUNNEL => &object.check_tunnel,
        name if port_mac(name).is_some() => &object.check_port,
        _ => return Ok(()),
    };
    let occupant = filters::find(netlink, link, Layer::Stage)?;
    if occupant.is(program, slot) {
        return Ok(());
    }
    match filters::attach(netlink, link, Layer::Stage, &occupant, program, slot) {
        // A port is deleted when its container exits.
        Err(_) if netlink.link_at(link.index)?.is_none() => Ok(()),
        result => result,
    }
}
