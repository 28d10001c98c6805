//! The individual changes to the kernel. Each does nothing if the kernel already matches. In
//! `Mode::Plan`, a change is listed instead of applied.

use std::fmt::Arguments;

use fastpath_core::tables::{Endpoint, Network};
use overlay::NetnsKey;

use super::{Mode, Pass};
use crate::desired::Key;
use crate::error::Error;
use crate::filters::{self, Layer, Occupant};
use crate::netlink::{Link, Netlink};
use crate::object::Program;

impl Pass<'_> {
    /// Records a step, and returns whether to carry it out.
    pub(super) fn step(&mut self, namespace: &NetnsKey, step: Arguments<'_>) -> bool {
        match self.mode {
            Mode::Apply => tracing::trace!("{namespace}: {step}"),
            Mode::Plan => self.planned.push(format!("{namespace}: {step}")),
        }
        self.mode == Mode::Apply
    }

    pub(super) fn attach(
        &mut self,
        netlink: &mut Netlink,
        link: &Link,
        program: Program,
        slot: u16,
    ) -> Result<(), Error> {
        let occupant = filters::find(netlink, link, Layer::FastPath)?;
        if occupant.is(self.object.program(program), slot) {
            return Ok(());
        }
        let step = format_args!("attach fast path filter {} to {}", program.name(), link.name);
        if !self.step(&netlink.namespace, step) {
            return Ok(());
        }
        let program = self.object.program(program);
        filters::attach(netlink, link, Layer::FastPath, &occupant, program, slot)
    }

    pub(super) fn detach(&mut self, netlink: &mut Netlink, link: &Link) -> Result<(), Error> {
        let Occupant::Ours(ours) = filters::find(netlink, link, Layer::FastPath)? else {
            return Ok(());
        };
        let step = format_args!("detach fast path filter {} from {}", ours.name, link.name);
        if self.step(&netlink.namespace, step) {
            filters::detach(netlink, link, &ours)?;
        }
        Ok(())
    }

    pub(super) fn set_slot(&mut self, vni: u32, slot: u16, value: Network) -> Result<(), Error> {
        let verb = if value == Network::default() { "clear" } else { "write" };
        if self.object.network(slot)? != value
            && self.step(&NetnsKey::Network(vni), format_args!("{verb} fast path slot {slot}"))
        {
            self.object.set_network(slot, value)?;
        }
        Ok(())
    }

    /// Returns `false` if the map is full.
    pub(super) fn set_entry(&mut self, key: Key, value: Endpoint) -> Result<bool, Error> {
        match self.state.installed.get(&key) {
            Some(installed) if *installed == value => return Ok(true),
            None if self.map_full => return Ok(false),
            _ => {}
        }
        if self.step(&NetnsKey::Network(key.0), format_args!("write fast path entry {}", key.1))
            && !self.object.set_endpoint(key, value)?
        {
            self.map_full = true;
            return Ok(false);
        }
        self.forget(key);
        self.state.local_count += usize::from(value.is_local());
        self.state.router_count += usize::from(value.is_router.get());
        self.state.installed.insert(key, value);
        Ok(true)
    }

    /// Removes an entry from the map. A failure is recorded instead of returned, and the next
    /// withdrawal tries again.
    pub(super) fn remove_entry(&mut self, key: Key) {
        if self.state.installed.contains_key(&key)
            && self
                .step(&NetnsKey::Network(key.0), format_args!("remove fast path entry {}", key.1))
            && self.failures.check(self.object.remove_endpoint(key)).is_none()
        {
            self.state.outdated.insert(key);
        } else {
            self.forget(key);
        }
    }

    fn forget(&mut self, key: Key) {
        if let Some(value) = self.state.installed.remove(&key) {
            self.state.local_count -= usize::from(value.is_local());
            self.state.router_count -= usize::from(value.is_router.get());
        }
    }
}
