//! A pass, which updates the tc filters and eBPF maps to match the desired entries.
//!
//! Each network has a slot, which is its index in the eBPF array of networks. Invariant: an
//! endpoint's entry is in the map only while the network's slot is filled, the network's shared
//! links have their programs, and the endpoint's port or underlay device has its program. An entry
//! that is not ready stays pending, and the next sync tries again.

mod conntrack;
mod links;
mod policies;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;

use fastpath_core::tables::{Endpoint, Rule};
use overlay::kernel::netns::Mounts;
use overlay::{MacAddr, handoff_name, is_handoff, port_name};

use crate::desired::{Desired, Entry, Key, keys_of};
use crate::error::{Error, Failures};
use crate::filters::{self, Layer};
use crate::input::{Input, Settings};
use crate::layout::{self, Connection, Links};
use crate::netlink::{Link, Netlink};
use crate::object::{Object, Program};

/// Slot 0 is never filled, so a filter with this slot leaves every packet on the ordinary path.
const NO_SLOT: u16 = 0;
const LAST_SLOT: u16 = 4095;

/// What is remembered between calls.
#[derive(Clone, Default)]
pub(crate) struct State {
    desired: Desired,
    /// Whether the programs of previous agents are turned off.
    taken_over: bool,
    /// Whether the fields below reflect the kernel.
    valid: bool,
    /// A copy of the map of endpoints.
    installed: BTreeMap<Key, Endpoint>,
    /// The number of local endpoints in `installed`.
    local_count: usize,
    /// The number of routers in `installed`.
    router_count: usize,
    /// A copy of the map of allow rules.
    rules: BTreeSet<Rule>,
    /// Networks whose allow rules may differ from the desired ones.
    pending_rules: BTreeSet<u32>,
    /// The cached connections whose latest segment had data, at the last check.
    unacknowledged: BTreeSet<Connection>,
    /// The uptime until which provisional connections may open.
    lease_ns: u64,
    /// Networks whose latest provisional connections got no conntrack entries. This is logged once.
    tracking_failed: BTreeSet<u32>,
    /// The networks that have a slot. A network stays here until no filter carries its slot.
    networks: BTreeMap<u32, Network>,
    last_slot: u16,
    /// The underlay devices that route to a peer and have the filter.
    devices: BTreeSet<u32>,
    /// The underlay address whose device was given the filter in advance.
    prepared: Option<IpAddr>,
    /// Entries that must leave the map.
    outdated: BTreeSet<Key>,
    /// Endpoints whose entry or filter may differ from the desired one.
    pending: BTreeSet<Key>,
    /// Networks whose links and filters must all be read.
    unverified: BTreeSet<u32>,
    /// Whether the last sync found the map full.
    map_full: bool,
}

#[derive(Clone)]
struct Network {
    slot: u16,
    /// Set while the handoff link has its programs and the slot is filled.
    links: Option<Links>,
    /// The endpoints whose port may have the filter.
    ports: BTreeSet<MacAddr>,
}

impl State {
    pub(crate) fn invalidate(&mut self) {
        self.valid = false;
        self.prepared = None;
    }

    /// A provisional connection opens only under an allow rule.
    pub(crate) fn needs_lease(&self) -> bool {
        !self.rules.is_empty()
    }

    pub(crate) fn is_installed(&self, key: Key) -> bool {
        self.installed.contains_key(&key)
    }

    pub(crate) fn endpoints(&self) -> (usize, usize) {
        (self.local_count, self.installed.len() - self.local_count - self.router_count)
    }

    /// The network's slot; `None` if all are taken. Slots are assigned in rotation, so a freed one
    /// is reused last.
    fn slot(&mut self, vni: u32) -> Option<u16> {
        if !self.networks.contains_key(&vni) {
            let used: BTreeSet<_> = self.networks.values().map(|network| network.slot).collect();
            let mut slots = (self.last_slot + 1..=LAST_SLOT).chain(1..=self.last_slot);
            self.last_slot = slots.find(|slot| !used.contains(slot))?;
            let network = Network { slot: self.last_slot, links: None, ports: BTreeSet::new() };
            self.networks.insert(vni, network);
        }
        self.networks.get(&vni).map(|network| network.slot)
    }

    fn links(&self, vni: u32) -> Option<Links> {
        self.networks.get(&vni)?.links
    }

    fn set_links(&mut self, vni: u32, links: Option<Links>) {
        self.networks.entry(vni).and_modify(|network| network.links = links);
    }

    fn is_local(&self, key: Key) -> bool {
        matches!(self.desired.entry(key), Some(Entry::Local(..)))
    }

    /// Whether syncing the endpoint involves a bridge port.
    fn has_port(&self, key @ (vni, mac): Key) -> bool {
        self.is_local(key) || self.networks.get(&vni).is_some_and(|n| n.ports.contains(&mac))
    }
}

/// Whether steps are carried out or only listed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Apply,
    Plan,
}

pub(crate) struct Pass<'a> {
    mode: Mode,
    mounts: &'a Mounts,
    object: &'a mut Object,
    state: &'a mut State,
    /// The steps, in `Mode::Plan`.
    planned: Vec<String>,
    failures: Failures,
    map_full: bool,
}

impl<'a> Pass<'a> {
    pub(crate) fn new(
        mode: Mode,
        mounts: &'a Mounts,
        object: &'a mut Object,
        state: &'a mut State,
    ) -> Self {
        let failures = Failures::default();
        Self { mode, mounts, object, state, planned: Vec::new(), failures, map_full: false }
    }

    pub(crate) fn finish(self) -> Result<Vec<String>, Error> {
        self.failures.into_result().map(|()| self.planned)
    }

    pub(crate) fn withdraw(&mut self, input: Input) {
        let changes = self.state.desired.update(input);
        // Under other policies, a router could infer the wrong direction for these connections.
        let pauses_lease =
            self.mode == Mode::Apply && !(changes.entries.is_empty() && changes.rules.is_empty());
        if pauses_lease {
            self.track_provisional(0);
        }
        self.state.unverified.extend(changes.networks);
        self.state.pending.extend(&changes.entries);
        self.state.outdated.extend(changes.entries);
        for key in mem::take(&mut self.state.outdated) {
            self.remove_entry(key);
        }
        self.state.pending_rules.extend(changes.rules);
        for vni in self.state.pending_rules.clone() {
            let result = self.remove_rules(vni);
            self.failures.check(result);
        }
        if pauses_lease {
            self.failures.check(self.object.set_lease(self.state.lease_ns));
        }
        if !changes.opened.is_empty()
            && self.mode == Mode::Apply
            && let Err(error) = self.hand_over(&changes.opened)
        {
            tracing::warn!(%error, "connections to an endpoint that is no longer isolated may be reset");
        }
        if !self.state.taken_over && self.mode == Mode::Apply {
            let result = self.take_over();
            self.state.taken_over = self.failures.check(result).is_some();
        }
    }

    /// Replaces the filters through which packets enter a previous agent's programs with this
    /// agent's, using `NO_SLOT`. The old programs on handoff links then get no more frames, and
    /// stay until the sync replaces them.
    fn take_over(&self) -> Result<(), Error> {
        filters::for_each(self.mounts, Layer::FastPath, |netlink, link, filter| {
            let Some(program) = Program::entry_point(&filter.name) else { return Ok(()) };
            let program = self.object.program(program);
            if filter.program_id == program.id {
                return Ok(());
            }
            filters::replace(netlink, link, Layer::FastPath, program, NO_SLOT)
                .or_else(|_| filters::detach(netlink, link, filter))
        })
    }

    pub(crate) fn sync(&mut self, input: Input) {
        self.withdraw(input);
        let state = &*self.state;
        let devices = state.desired.devices();
        let is_idle = state.pending.is_empty()
            && state.unverified.is_empty()
            && state.pending_rules.is_empty();
        if state.valid && is_idle && devices == state.devices {
            return;
        }
        let Some(mut host) = self.failures.check(Netlink::host()) else { return };
        if !self.state.valid {
            let result = self.reread(&mut host);
            self.state.valid = self.failures.check(result).is_some();
            self.repair_handoffs(&mut host);
        }
        self.prepare_underlay(&mut host);
        self.sync_devices(&mut host, &devices);
        for vni in self.state.pending_rules.clone() {
            let result = self.remove_rules(vni).and_then(|()| self.add_rules(vni));
            match self.failures.check(result) {
                Some(true) => _ = self.state.pending_rules.remove(&vni),
                Some(false) => tracing::debug!(vni, "the fast path's map of allow rules is full"),
                None => {}
            }
        }

        let mut vnis = self.state.unverified.clone();
        vnis.extend(self.state.pending.iter().map(|(vni, _)| vni));
        for vni in vnis {
            let result = match self.state.desired.settings(vni) {
                Some(settings) => self.sync_network(&mut host, vni, settings),
                None => self.remove_network(&mut host, vni),
            };
            if self.failures.check(result).is_none() {
                self.suspend(vni);
            }
        }
        if self.map_full && !self.state.map_full {
            tracing::warn!("the fast path's map is full; further endpoints use the bridge");
        }
        self.state.map_full = self.map_full;
    }

    /// Reads the map, marks everything for a check, and detaches the filters of handoff links that
    /// are no longer needed.
    fn reread(&mut self, host: &mut Netlink) -> Result<(), Error> {
        let mut installed = self.object.endpoints()?;
        let state = &mut *self.state;
        if self.mode == Mode::Plan {
            // A plan only lists removals, so withdrawn entries are still in the map. Ignore them.
            installed
                .retain(|key, _| state.installed.contains_key(key) || !state.pending.contains(key));
        }
        state.local_count = installed.values().filter(|value| value.is_local()).count();
        state.router_count = installed.values().filter(|value| value.is_router.get()).count();
        state.installed = installed;
        state.rules = self.object.rules()?;
        state.pending_rules.extend(state.desired.vnis());
        state.pending.extend(state.installed.keys());
        state.unverified.extend(state.desired.vnis());
        state.unverified.extend(filters::mounted_networks(self.mounts)?);
        state.devices.clear();

        let handoffs: BTreeSet<_> = state.desired.vnis().map(handoff_name).collect();
        for link in host.links()? {
            if is_handoff(&link.name) && !handoffs.contains(&link.name) {
                self.detach(host, &link)?;
            }
        }
        Ok(())
    }

    /// Checks the networks that have a slot, before a repaired underlay filter sends frames over
    /// their handoff links.
    fn repair_handoffs(&mut self, host: &mut Netlink) {
        for (vni, Network { slot, .. }) in self.state.networks.clone() {
            let result =
                match (self.state.desired.settings(vni), Netlink::network(self.mounts, vni)) {
                    (Some(settings), Ok(Some(mut inside))) => {
                        self.sync_links(host, &mut inside, vni, slot, settings).ok()
                    }
                    _ => None,
                };
            // A suspended network stays unverified, so `sync_network` tries again and reports the
            // error.
            if result.is_none() {
                self.suspend(vni);
            }
        }
    }

    /// Attaches the filter to the device that has the underlay address, before any peer is usable.
    /// That device usually routes to the peers, and adding its qdisc later would drop packets of
    /// running endpoints.
    fn prepare_underlay(&mut self, host: &mut Netlink) {
        let Some(address) = self.state.desired.underlay() else { return };
        if self.mode == Mode::Plan || self.state.prepared.replace(address) == Some(address) {
            return;
        }
        // `sync_devices` reports the failure if a peer needs the device.
        if let Ok(Some(link @ Link { is_ethernet: true, .. })) = host.link_with(address) {
            _ = self.attach(host, &link, Program::FromUnderlay, NO_SLOT);
        }
    }

    /// Attaches the filter to new underlay devices. A device that no longer routes to a peer keeps
    /// its filter, which then matches no entry. Removing the device's qdisc would drop the host's
    /// packets, and so would adding the qdisc again for a returning peer.
    fn sync_devices(&mut self, host: &mut Netlink, desired: &BTreeSet<u32>) {
        self.state.devices.retain(|index| desired.contains(index));
        for index in desired - &self.state.devices {
            let result = host.link_at(index).and_then(|link| match link {
                Some(link) if link.is_ethernet => {
                    self.attach(host, &link, Program::FromUnderlay, NO_SLOT).map(|()| true)
                }
                _ => Ok(false),
            });
            if self.failures.check(result) == Some(true) {
                self.state.devices.insert(index);
            }
        }
    }

    fn sync_network(
        &mut self,
        host: &mut Netlink,
        vni: u32,
        settings: Settings,
    ) -> Result<(), Error> {
        let Some(slot) = self.state.slot(vni) else { return Ok(()) };
        // A change of remote endpoints alone needs no access to the namespace.
        let mut inside = None;
        if self.state.unverified.contains(&vni)
            || self.state.pending.range(keys_of(vni)).any(|key| self.state.has_port(*key))
        {
            inside = Netlink::network(self.mounts, vni)?;
            match &mut inside {
                Some(inside) => self.sync_links(host, inside, vni, slot, settings)?,
                None => self.suspend(vni),
            }
        }
        if self.state.links(vni).is_none() {
            return Ok(());
        }
        for key in self.state.pending.range(keys_of(vni)).copied().collect::<Vec<_>>() {
            let result = self.sync_endpoint(inside.as_mut(), key, slot);
            if self.failures.check(result) == Some(true) {
                self.state.pending.remove(&key);
            } else {
                self.remove_entry(key);
            }
        }
        Ok(())
    }

    /// Returns `false` if the endpoint cannot have its entry yet. The caller must pass `inside` if
    /// the endpoint involves a port.
    fn sync_endpoint(
        &mut self,
        inside: Option<&mut Netlink>,
        key @ (vni, mac): Key,
        slot: u16,
    ) -> Result<bool, Error> {
        let is_local = self.state.is_local(key);
        let mut port = None;
        if let Some(inside) = inside.filter(|_| self.state.has_port(key)) {
            match inside.link_named(&port_name(mac))? {
                Some(link) if is_local => {
                    match self.attach(inside, &link, Program::FromEndpoint, slot) {
                        Ok(()) => port = Some(link.index),
                        // Ignore the error if the port is gone, as it is after its container exits.
                        Err(_) if inside.link_at(link.index)?.is_none() => {}
                        Err(e) => return Err(e),
                    }
                }
                Some(link) => self.detach(inside, &link)?,
                None => {}
            }
            self.state.networks.entry(vni).and_modify(|network| {
                match port {
                    Some(_) => network.ports.insert(mac),
                    None => network.ports.remove(&mac),
                };
            });
        }
        let group = self.state.desired.group(key);
        let value = match (self.state.desired.entry(key), port) {
            (Some(entry @ Entry::Local(..)), Some(port)) => {
                layout::endpoint(entry, port, slot, group)
            }
            (Some(entry @ (Entry::Remote(_, peer) | Entry::Router(_, peer))), _)
                if self.state.devices.contains(&peer.device) =>
            {
                layout::endpoint(entry, 0, slot, group)
            }
            (Some(_), _) => return Ok(false),
            (None, _) => {
                self.remove_entry(key);
                return Ok(true);
            }
        };
        self.set_entry(key, value)
    }

    /// Removes a network's entries until a later sync has verified it.
    fn suspend(&mut self, vni: u32) {
        let keys = self.state.installed.range(keys_of(vni)).map(|(key, _)| *key);
        for key in keys.collect::<Vec<_>>() {
            self.remove_entry(key);
        }
        self.state.set_links(vni, None);
        self.state.unverified.insert(vni);
    }

    /// Removes a network's entries, then its filters, and frees its slot only if all of that
    /// succeeded.
    fn remove_network(&mut self, host: &mut Netlink, vni: u32) -> Result<(), Error> {
        self.suspend(vni);
        if let Some(slot) = self.state.networks.get(&vni).map(|network| network.slot) {
            self.set_slot(vni, slot, Default::default())?;
            // Detach the filter from the host's end of the handoff link. If the network has no
            // slot, such a filter can only be from an earlier agent, and `reread` detaches it.
            if let Some(link) = host.link_named(&handoff_name(vni))? {
                self.detach(host, &link)?;
            }
        }
        if let Some(mut inside) = Netlink::network(self.mounts, vni)? {
            for link in inside.links()? {
                self.detach(&mut inside, &link)?;
            }
        }
        self.state.networks.remove(&vni);
        self.state.unverified.remove(&vni);
        self.state.pending.extract_if(keys_of(vni), |_| true).for_each(drop);
        Ok(())
    }
}
