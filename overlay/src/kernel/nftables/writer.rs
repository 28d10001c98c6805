//! Changes set and map elements in batches, over one nfnetlink socket per namespace.
//!
//! ```text
//! us                                  kernel
//!  | begin                              |
//!  | DELSETELEM  table, set, key        |  removes an old value first, in the same transaction
//!  | NEWSETELEM  table, set, key, data  |  the last asks for an acknowledgement
//!  | end                                |
//!  | ---------------------------------> |  applied atomically
//! ```
//!
//! Tables are cached with their ruleset generation, and each write updates the cache. They are read
//! again after another program commits a transaction in the namespace, or after a write that the
//! cache cannot follow.
//!
//! A large change takes several batches. A rejected batch is retried with one message per element,
//! which identifies the element that the kernel rejects.

mod batches;
mod cache;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::thread;

pub(crate) use batches::Batches;
use batches::Change;
use cache::TableCache;
use parking_lot::Mutex;

use nft::{Element, Family, TABLE};

use super::constants::{DELTABLE, IN_TABLE, SUBSYSTEM, number};
use super::reader::{self, Count, Snapshot, TableDump, WantedTables};
use crate::kernel::error::{ElementsError, NetlinkError};
use crate::kernel::netlink::blocking::ReadBudget;
use crate::kernel::netlink::client::errno;
use crate::kernel::netlink::netfilter::{Attributes, Message, Netfilter, Refusal};
use crate::kernel::netns::{Netns, NetnsId};
use crate::state::NetnsKey;

/// Our tables in a namespace.
pub(crate) type Tables = Arc<BTreeMap<Family, TableDump>>;

/// Changes elements in one namespace.
#[derive(Debug)]
pub(crate) struct Writer {
    socket: Netfilter,
    /// The socket's namespace.
    ns: NetnsId,
    cache: Option<TableCache>,
}

/// Keeps writers open between reconcile passes. Closing a socket soon after a deletion blocks for
/// about 16 ms, which is also most of the cost of an `nft` process. Sockets therefore stay open,
/// and are closed on a separate thread.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<BTreeMap<NetnsKey, Writer>>);

impl Writers {
    /// Takes or opens a namespace's writer. The caller must give it back.
    pub(crate) async fn take(&self, key: &NetnsKey, ns: &Netns) -> io::Result<Writer> {
        match self.take_cached(key) {
            Some(writer) if writer.ns == ns.id()? => Ok(writer),
            // There is no cached writer, or it belongs to an earlier namespace of the same name.
            kept => {
                close(kept);
                Writer::open(ns).await
            }
        }
    }

    /// Takes the cached writer without checking that `key` still refers to its namespace. Code that
    /// replaces a namespace marks it dirty, and the next read checks the writer.
    pub(crate) fn take_cached(&self, key: &NetnsKey) -> Option<Writer> {
        self.0.lock().remove(key)
    }

    /// Makes a writer share its cached tables with another writer that has equal ones. Most
    /// sandboxes have the same tables, which can be large.
    pub(crate) fn share(&self, writer: &mut Writer) {
        let Some(TableCache { tables, .. }) = &mut writer.cache else { return };
        let cache = |other: &Writer| other.cache.as_ref().map(|cache| cache.tables.clone());
        let mut others: Vec<_> = self.0.lock().values().filter_map(cache).collect();
        others.sort_by_key(Arc::as_ptr);
        others.dedup_by_key(|other| Arc::as_ptr(other));
        if let Some(same) = others.into_iter().find(|other| other == tables) {
            *tables = same;
        }
    }

    /// Returns a writer to the pool. If the namespace already has one, a writer with cached tables
    /// is preferred.
    pub(crate) fn give_back(&self, key: NetnsKey, writer: Writer) {
        let mut all = self.0.lock();
        let spare = match all.get(&key) {
            Some(kept)
                if kept.ns == writer.ns && kept.cache.is_some() && writer.cache.is_none() =>
            {
                Some(writer)
            }
            _ => all.insert(key, writer),
        };
        close(spare);
    }

    /// Runs a short request on a namespace's socket, if one is open.
    pub(crate) fn ask<T>(
        &self,
        key: &NetnsKey,
        ask: impl FnOnce(&mut Netfilter) -> T,
    ) -> Option<T> {
        let mut all = self.0.lock();
        let socket = &mut all.get_mut(key)?.socket;
        socket.allow(ReadBudget::ALL);
        Some(ask(socket))
    }

    /// Closes a namespace's socket, because an open socket keeps the namespace alive.
    pub(crate) fn close(&self, key: &NetnsKey) {
        close(self.0.lock().remove(key));
    }

    /// Closes the sockets of all namespaces except `keys`.
    pub(crate) fn keep_only(&self, keys: &BTreeSet<NetnsKey>) {
        let gone = self.0.lock().extract_if(.., |key, _| !keys.contains(key)).collect::<Vec<_>>();
        close(gone);
    }
}

/// Closes sockets on a separate thread, because closing may block.
pub(crate) fn close(writers: impl IntoIterator<Item = impl Send + 'static>) {
    let writers: Vec<_> = writers.into_iter().collect();
    if !writers.is_empty() {
        // If the thread cannot be started, the sockets are closed on the calling thread.
        let _ = thread::Builder::new().name("close".into()).spawn(move || drop(writers));
    }
}

impl Writer {
    /// Opens a socket in a namespace.
    pub(crate) async fn open(ns: &Netns) -> io::Result<Self> {
        let (ns, socket) = (ns.id()?, Netfilter::open(ns).await?);
        Ok(Self { socket, ns, cache: None })
    }

    /// Removes our table of a family, with all that is in it.
    pub(crate) fn remove_table(&mut self, family: Family) -> Result<(), NetlinkError> {
        let body = Attributes::default().text(IN_TABLE, TABLE);
        let message = Message { kind: DELTABLE, flags: 0, family: number(family), body };
        self.cache = None;
        let removed = self.socket.batch(SUBSYSTEM, &[message], None);
        removed.map_err(|refusals| {
            refusals.into_iter().next().expect("a failed batch has at least one error").error
        })
    }

    /// Removes and adds elements. Removing a missing element is not an error.
    ///
    /// # Errors
    ///
    /// The kernel rejected a batch. Earlier batches remain applied, so the tables must be read
    /// again.
    pub(crate) async fn change(&mut self, change: &mut Batches) -> Result<(), ElementsError> {
        let mut cache = self.cache.take().and_then(|TableCache { generation, tables }| {
            Some(TableCache { generation, tables: change.follow(tables)? })
        });
        for (n, batch) in change.batches.iter().enumerate() {
            if n > 0 {
                tokio::task::yield_now().await;
            }
            let generation = cache.as_ref().map(|cache| cache.generation);
            if self.socket.batch(SUBSYSTEM, &batch.packed, generation).is_ok() {
                cache = cache.map(TableCache::next);
            } else {
                // Discard the cache, because another program may have changed the ruleset.
                cache = None;
                self.one_by_one(change.family, &batch.changes)?;
            }
        }
        self.cache = cache;
        Ok(())
    }

    /// Applies the changes in one transaction, with one message per element.
    fn one_by_one(&mut self, family: Family, changes: &[Change]) -> Result<(), ElementsError> {
        let mut missing = BTreeSet::new();
        loop {
            let mut places = batches::in_order(changes);
            places.retain(|(n, adds)| *adds || !missing.contains(n));
            let alone =
                |(n, adds): &(usize, bool)| batches::message(family, TABLE, *adds, &[&changes[*n]]);
            let messages: Vec<_> = places.iter().map(alone).collect();
            let Err(refusals) = self.socket.batch(SUBSYSTEM, &messages, None) else {
                return Ok(());
            };
            let place = |refusal: &Refusal| places.get(refusal.message?).copied();
            let gone = |refusal: &Refusal| match place(refusal) {
                Some((n, false)) if refusal.error.errno == errno::ENOENT => Some(n),
                _ => None,
            };
            let Some(refusal) = refusals.iter().find(|r| gone(r).is_none()) else {
                // The only errors are for elements that were already deleted, so retry without
                // them. The loop ends, because each retry has fewer elements.
                missing.extend(refusals.iter().filter_map(gone));
                continue;
            };
            let change = place(refusal).and_then(|(n, _)| changes.get(n));
            return Err(ElementsError {
                set: change.or(changes.first()).map_or("", |change| &change.set).into(),
                element: change.map(|change| change.element.to_string()),
                source: refusal.error.clone(),
            });
        }
    }

    /// Elements of a set with their counters.
    pub(crate) fn counted(
        &mut self,
        family: Family,
        set: &str,
        budget: ReadBudget,
    ) -> Result<BTreeMap<Element, Count>, NetlinkError> {
        self.socket.allow(budget);
        reader::counted(&mut self.socket, family, set)
    }

    /// Packets by named counter.
    pub(crate) fn counters(&mut self) -> Result<Vec<(String, u64)>, NetlinkError> {
        reader::counters(&mut self.socket)
    }

    /// The current state of our tables.
    pub(crate) fn tables(
        &mut self,
        wanted: Option<&WantedTables>,
        budget: ReadBudget,
    ) -> Result<Tables, NetlinkError> {
        self.socket.allow(budget);
        let generation = reader::generation(&mut self.socket)?;
        if let Some(cache) = self.cache.as_ref().filter(|k| k.generation == generation) {
            return Ok(cache.tables.clone());
        }
        self.cache = None;
        let Snapshot { tables, generation } = reader::snapshot(&mut self.socket, wanted)?;
        let tables = Arc::new(tables);
        self.cache = generation.map(|generation| TableCache { generation, tables: tables.clone() });
        Ok(tables)
    }
}
