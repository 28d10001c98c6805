//! Keeps each network's table of learned addresses equal to what its sandboxes have learned.
//!
//! An answer changes only its own elements. Anything else marks the network as dirty. A dirty
//! network's table is read, its valid elements are adopted, and the difference is written. A restart
//! of the keeper, a changed list and a repair all take that path. All methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, Instant};
use std::{io, mem};

use api::error::Chain;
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

#[derive(Default)]
pub(super) struct Tables {
    /// `None` until the agent has sent them. The tables of an earlier keeper stay until then.
    views: Option<Views>,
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
    pub(super) fn add_network(&mut self, vni: u32, ns: Weak<Netns>) {
        self.open.remove(&vni);
        self.namespaces.insert(vni, ns);
        self.dirty.insert(vni);
    }

    pub(super) fn add_sandbox(&mut self, sandbox: String, resolved: ResolvedNames) {
        self.resolved.insert(sandbox, resolved);
    }

    pub(super) fn set_views(&mut self, views: &Views) {
        let before = self.views.replace(views.clone()).unwrap_or_default();
        for (sandbox, both) in before.changed(views) {
            if both[1].is_none() {
                self.resolved.remove(sandbox);
            }
            let [old, new] =
                both.map(|view| view?.filter.as_ref().filter(|it| !it.entries.is_empty()));
            if old == new {
                continue;
            }
            self.dirty.extend(old.iter().chain(&new).flat_map(|it| &it.endpoints).map(|it| it.0));
            let Some(filter) = new else {
                self.sandboxes.remove(sandbox);
                continue;
            };
            let learned = self.sandboxes.entry(sandbox.clone()).or_default();
            learned.set_filter(filter.clone());
            // A running container may not resolve a newly listed name again.
            for (address, name) in self.resolved.get(sandbox).into_iter().flat_map(|it| it.all()) {
                let answer = Answer { name, addresses: vec![address], ttl: Duration::ZERO };
                for (server, mark) in learned.admitted_by(&answer) {
                    learned.adopt(server, mark, &answer.name, Instant::now());
                }
            }
        }
    }

    /// Returns whether the answer's addresses are in all of the sandbox's tables.
    pub(super) fn admit(&mut self, sandbox: &str, answer: &Answer) -> bool {
        self.change(sandbox, |learned| learned.learn(answer, Instant::now()));
        self.sync();
        let endpoints = self.sandboxes.get(sandbox).map(|it| &it.filter().endpoints);
        endpoints.is_some_and(|all| all.iter().all(|(vni, _)| self.open.contains_key(vni)))
    }

    /// Removes expired addresses, and finds the tables that may need a repair.
    pub(super) fn check(&mut self) {
        for sandbox in Vec::from_iter(self.sandboxes.keys().cloned()) {
            self.change(&sandbox, |learned| learned.expire(Instant::now()));
        }
        let stale = self.open.iter_mut().filter_map(|(vni, it)| it.is_stale().then_some(vni));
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

    fn change(&mut self, sandbox: &str, edit: impl FnOnce(&mut LearnedAddresses) -> Change) {
        let Some(addresses) = self.sandboxes.get_mut(sandbox) else { return };
        let Change { added, removed } = edit(addresses);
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
            let here = addresses.filter().endpoints.iter().filter(|it| it.0 == vni);
            users.extend(here.map(|(_, mac)| (*mac, sandbox.clone())));
        }
        if users.is_empty() {
            return if found.is_some() { table.remove() } else { Ok(()) };
        }
        if found.is_none() {
            Handle::current().block_on(LearnedTable::create(ns))?;
        }
        let (found, now) = (found.unwrap_or_default(), Instant::now());
        for (mac, server, mark) in found.values().flatten().filter_map(learned::parse) {
            if let Some(addresses) = users.get(&mac).and_then(|it| self.sandboxes.get_mut(it)) {
                addresses.adopt(server, mark, "", now);
            }
        }
        let mut wanted = Elements::new();
        for (mac, sandbox) in users {
            for (server, mark) in self.sandboxes[&sandbox].servers() {
                learned::add(&mut wanted, mac, server, mark);
            }
        }
        table.change(&ElementsChange::between(&found, &wanted))?;
        self.open.insert(vni, table);
        Ok(())
    }
}
