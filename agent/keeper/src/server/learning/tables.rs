//! Keeps each network's table of learned addresses equal to what its sandboxes have learned.
//!
//! An answer changes only its own elements. Anything else marks the network as dirty. A dirty
//! network's table is read, its valid elements are adopted, and the difference is written. A restart
//! of the keeper, a changed list and a repair all take that path. All methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Instant;
use std::{io, mem};

use api::error::Chain;
use dns::NameFilter;
use dns::server::{Answer, ResolvedNames};
use overlay::Elements;
use overlay::kernel::LearnedTable;
use overlay::kernel::netns::Netns;
use overlay::outbound::learned;
use overlay::plan::ElementsChange;
use tokio::runtime::Handle;
use tracing::warn;
use types::Diff;

use super::Views;
use super::addresses::{Change, LearnedAddresses};
use super::files::LeaseFiles;

pub(super) struct Tables {
    files: LeaseFiles,
    /// `None` until the agent has sent them. The tables of an earlier keeper stay until then.
    views: Option<Views>,
    /// The views that `sandboxes` reflects. They lag after a panic, until a check applies the rest.
    applied_views: Views,
    resolved: BTreeMap<String, ResolvedNames>,
    sandboxes: BTreeMap<String, LearnedAddresses>,
    namespaces: BTreeMap<u32, Weak<Netns>>,
    /// The tables that are in use and up to date.
    open: BTreeMap<u32, LearnedTable>,
    dirty: BTreeSet<u32>,
    /// The errors of the tables that could not be written. The periodic check retries them.
    failed: BTreeMap<u32, String>,
}

impl Tables {
    pub(super) fn new(run_dir: &Path) -> Self {
        let (views, applied_views, resolved, sandboxes) = Default::default();
        let (namespaces, open, dirty, failed) = Default::default();
        let files = LeaseFiles::new(run_dir);
        Self { files, views, applied_views, resolved, sandboxes, namespaces, open, dirty, failed }
    }

    pub(super) fn add_network(&mut self, vni: u32, ns: Weak<Netns>) {
        self.open.remove(&vni);
        self.namespaces.insert(vni, ns);
        self.dirty.insert(vni);
    }

    pub(super) fn add_sandbox(&mut self, sandbox: String, resolved: ResolvedNames) {
        self.resolved.insert(sandbox, resolved);
    }

    pub(super) fn set_views(&mut self, views: Views) {
        if self.views.is_none() {
            self.files.retain(|sandbox| views.contains_key(sandbox));
        }
        self.views = Some(views);
        self.apply_views();
    }

    fn apply_views(&mut self) {
        let Some(views) = self.views.clone() else { return };
        for (sandbox, both) in self.applied_views.clone().changed(&views) {
            if both[1].is_none() {
                self.resolved.remove(sandbox);
                self.files.remove(sandbox);
            }
            let [old, new] =
                both.map(|view| view?.filter.as_ref().filter(|filter| !filter.entries.is_empty()));
            if old != new {
                let endpoints = old.iter().chain(&new).flat_map(|filter| &filter.endpoints);
                self.dirty.extend(endpoints.map(|(vni, _)| *vni));
                self.set_filter(sandbox, new);
            }
        }
        self.applied_views = views;
    }

    fn set_filter(&mut self, sandbox: &str, filter: Option<&Arc<NameFilter>>) {
        let Some(filter) = filter else {
            // The file stays, because a list can be replaced by removing it first.
            self.sandboxes.remove(sandbox);
            return;
        };
        let old = self.sandboxes.get(sandbox);
        let now = Instant::now();
        let leases = old.map_or_else(|| self.files.load(sandbox, now), LearnedAddresses::leases);
        let mut learned = LearnedAddresses::new(filter.clone(), leases, now);
        // A running container may not resolve a newly listed name again.
        let resolved = self.resolved.get(sandbox).map(ResolvedNames::all).unwrap_or_default();
        for (address, name) in resolved.into_iter().rev() {
            if old.is_none_or(|old| old.filter().matching(&name).next().is_none()) {
                learned.adopt_address(&name, address, now);
            }
        }
        // The caller marks the networks as dirty, so their tables are compared as a whole.
        learned.take_change();
        self.files.save(sandbox, &learned.leases());
        self.sandboxes.insert(sandbox.into(), learned);
    }

    /// Returns the addresses that did not fit, once the others are in all of the sandbox's tables.
    pub(super) fn admit(&mut self, sandbox: &str, answer: &Answer) -> Option<BTreeSet<IpAddr>> {
        let excess = self.sandboxes.get_mut(sandbox)?.learn(answer, Instant::now());
        self.write_change(sandbox);
        self.sync();
        let endpoints = &self.sandboxes.get(sandbox)?.filter().endpoints;
        excess.filter(|_| endpoints.iter().all(|(vni, _)| self.open.contains_key(vni)))
    }

    /// Removes expired addresses, and finds the tables that may need a repair.
    pub(super) fn check(&mut self) {
        self.apply_views();
        self.sandboxes.values_mut().for_each(|addresses| addresses.expire(Instant::now()));
        for sandbox in Vec::from_iter(self.sandboxes.keys().cloned()) {
            self.write_change(&sandbox);
        }
        let stale = self.open.iter_mut().filter_map(|(vni, table)| table.is_stale().then_some(vni));
        self.dirty.extend(stale.chain(self.failed.keys()));
    }

    /// Makes the next [`sync`](Self::sync) read all tables again.
    pub(super) fn invalidate(&mut self) {
        self.dirty.extend(self.namespaces.keys());
    }

    /// The error of a table that cannot be written.
    pub(super) fn failure(&self) -> Option<String> {
        self.failed.values().next().cloned()
    }

    /// The sandboxes in which another address would evict one that is in use.
    pub(super) fn full_sandboxes(&self) -> Vec<String> {
        let now = Instant::now();
        let full = self.sandboxes.iter().filter(|(_, addresses)| addresses.is_full(now));
        full.map(|(sandbox, _)| sandbox.clone()).collect()
    }

    /// Writes what has changed in a sandbox's addresses to its file and its tables.
    fn write_change(&mut self, sandbox: &str) {
        let Some(addresses) = self.sandboxes.get_mut(sandbox) else { return };
        let Some(Change { added, removed }) = addresses.take_change() else { return };
        self.files.save(sandbox, &addresses.leases());
        for (vni, mac) in &addresses.filter().endpoints {
            let [add, remove] = [&added, &removed].map(|servers| {
                let mut elements = Elements::new();
                servers.iter().for_each(|(at, mark)| learned::add(&mut elements, *mac, *at, *mark));
                elements
            });
            let change = ElementsChange { add, remove };
            if self.open.get_mut(vni).is_some_and(|table| table.change(&change).is_err()) {
                self.dirty.insert(*vni);
            }
        }
    }

    /// Releases removed namespaces, and updates the tables of dirty networks.
    pub(super) fn sync(&mut self) {
        for (vni, _) in self.namespaces.extract_if(.., |_, ns| ns.strong_count() == 0) {
            self.open.remove(&vni);
            self.failed.remove(&vni);
        }
        if self.views.is_none() {
            return;
        }
        for vni in mem::take(&mut self.dirty) {
            let Some(ns) = self.namespaces.get(&vni).and_then(Weak::upgrade) else { continue };
            match self.sync_network(vni, &ns) {
                Ok(()) => _ = self.failed.remove(&vni),
                Err(error) => {
                    let error = Chain(&error).to_string();
                    if self.failed.insert(vni, error.clone()).is_none() {
                        warn!(vni, error, "cannot write the addresses of allow_to names");
                    }
                }
            }
        }
    }

    fn sync_network(&mut self, vni: u32, ns: &Netns) -> io::Result<()> {
        let mut table = self.open.remove(&vni).map_or_else(|| LearnedTable::open(ns), Ok)?;
        let found = table.read()?;
        let mut users = BTreeMap::new();
        for (sandbox, addresses) in &self.sandboxes {
            let here = addresses.filter().endpoints.iter().filter(|endpoint| endpoint.0 == vni);
            users.extend(here.map(|(_, mac)| (*mac, sandbox.clone())));
        }
        if users.is_empty() {
            return if found.is_some() { table.remove() } else { Ok(()) };
        }
        if found.is_none() {
            Handle::current().block_on(LearnedTable::create(ns))?;
        }
        let found = found.unwrap_or_default();
        let now = Instant::now();
        for (mac, server, mark) in found.values().flatten().filter_map(learned::parse) {
            if let Some(addresses) =
                users.get(&mac).and_then(|sandbox| self.sandboxes.get_mut(sandbox))
            {
                addresses.adopt_element(server, mark, now);
            }
        }
        let mut wanted = Elements::new();
        for (mac, sandbox) in &users {
            for (server, mark) in self.sandboxes[sandbox].servers() {
                learned::add(&mut wanted, *mac, server, mark);
            }
        }
        // Adopted addresses also go into the sandbox's other tables. This one is not open now.
        users.values().for_each(|sandbox| self.write_change(sandbox));
        table.change(&ElementsChange::between(&found, &wanted))?;
        self.open.insert(vni, table);
        Ok(())
    }
}
