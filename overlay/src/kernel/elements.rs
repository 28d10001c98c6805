//! Changes elements of sets and maps without the `nft` program: batches over one netfilter socket per namespace.
//!
//! ```text
//! us                                  kernel
//!  | GETSET, once per set               |
//!  | ---------------------------------> |  key and data type, user data
//!  | begin                              |
//!  | DELSETELEM  table, set, key        |  an old value goes before the new one comes, in the same transaction
//!  | NEWSETELEM  table, set, key, data  |  the last asks for an acknowledgement
//!  | end                                |
//!  | ---------------------------------> |  all of it or nothing
//! ```
//!
//! What was read is kept with the generation of the rules that it was read at, and follows our own changes: as long as nobody else makes a
//! transaction in the namespace, nothing is read again.
//!
//! One message is one element, so what the kernel refuses is known by its place. A change that is larger than a batch is made in several.

mod known;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use known::Known;

use nft::{Elements, Family, TABLE, split};

use super::Kernel;
use super::error::{ElementsError, NetlinkError, ObserveError};
use super::layout::{Key, Layout};
use super::lists::Allowance;
use super::netfilter::{Attributes, CREATE, Message, Netfilter, Refusal};
use super::netlink::errno;
use super::netns::{Netns, NetnsId};
use super::nf_tables::{
    DELSETELEM, DELTABLE, ELEMENT_DATA, ELEMENT_KEY, ELEMENT_KEY_END, GETSET, IN_TABLE,
    LIST_ELEMENT, LIST_ELEMENTS, LIST_SET, LIST_TABLE, NEWSETELEM, SET_NAME, SUBSYSTEM, VALUE,
    number,
};
use super::nft_program::Listed;
use super::tables::{self, Count, Wanted};
use crate::state::NetnsKey;

/// A batch must fit the socket's send buffer, 208 KiB by default.
const BATCH_BYTES: usize = 64 << 10;

/// Our tables in a namespace.
pub(crate) type Tables = Arc<BTreeMap<Family, Listed>>;

/// Changes elements in one namespace.
#[derive(Debug)]
pub(crate) struct Writer {
    socket: Netfilter,
    /// Where the socket is.
    ns: NetnsId,
    /// `None` for sets that are left to `nft`.
    layouts: BTreeMap<(Family, String), Option<Layout>>,
    known: Option<Known>,
}

/// The writers between passes. A socket that is closed soon after something was removed waits for the kernel to be done with that, about 16 ms:
/// that, and not its start, is what an `nft` process takes. So sockets stay open, and are closed on a thread of their own.
#[derive(Debug, Default)]
pub(crate) struct Writers(Mutex<BTreeMap<NetnsKey, Writer>>);

impl Writers {
    /// The writer in a namespace, for a pass, which gives it back.
    pub(crate) async fn take(&self, key: &NetnsKey, ns: &Netns) -> io::Result<Writer> {
        let kept = self.all().remove(key);
        match kept {
            Some(mut writer) if writer.ns == ns.id()? => {
                writer.forget();
                Ok(writer)
            }
            // Another namespace has taken the name.
            kept => {
                close(kept);
                Writer::open(ns).await
            }
        }
    }

    /// Of two in one namespace the one that knows what stands is kept.
    pub(crate) fn give_back(&self, key: NetnsKey, writer: Writer) {
        let mut all = self.all();
        let spare = match all.get(&key) {
            Some(kept)
                if kept.ns == writer.ns && kept.known.is_some() && writer.known.is_none() =>
            {
                Some(writer)
            }
            _ => all.insert(key, writer),
        };
        close(spare);
    }

    /// Closes the socket in a namespace, which would keep it alive.
    pub(crate) fn close(&self, key: &NetnsKey) {
        close(self.all().remove(key));
    }

    /// Closes those in namespaces that are gone.
    pub(crate) fn keep_only(&self, keys: &BTreeSet<NetnsKey>) {
        let gone = self.all().extract_if(.., |key, _| !keys.contains(key)).collect::<Vec<_>>();
        close(gone);
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<NetnsKey, Writer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Closes sockets where nobody waits for it.
pub(crate) fn close(writers: impl IntoIterator<Item = impl Send + 'static>) {
    let writers: Vec<_> = writers.into_iter().collect();
    if !writers.is_empty() {
        // Without a thread they are closed here.
        let _ = thread::Builder::new().name("close".into()).spawn(move || drop(writers));
    }
}

/// What happens to one key.
struct Change<'a> {
    set: &'a str,
    element: &'a str,
    key: Key,
    remove: bool,
    /// With its data, in a map.
    add: Option<Option<Attributes>>,
}

impl Writer {
    /// Opens a socket in a namespace.
    pub(crate) async fn open(ns: &Netns) -> io::Result<Self> {
        let (ns, socket) = (ns.id()?, Netfilter::open(ns).await?);
        Ok(Self { socket, ns, layouts: BTreeMap::new(), known: None })
    }

    /// What notices of its changes say as their sender.
    pub(crate) fn port_id(&self) -> u32 {
        self.socket.port_id
    }

    /// A table was written anew: its sets may have other types.
    pub(crate) fn forget(&mut self) {
        self.layouts.clear();
    }

    /// Removes our table of a family, with all that is in it.
    pub(crate) fn remove_table(&mut self, family: Family) -> Result<(), NetlinkError> {
        let body = Attributes::default().text(IN_TABLE, TABLE);
        let message = Message { kind: DELTABLE, flags: 0, family: number(family), body };
        self.forget();
        self.known = None;
        let removed = self.socket.batch(SUBSYSTEM, &[message], None);
        removed.map_err(|refusals| refusals.into_iter().next().expect("one at least").error)
    }

    /// Removes and adds elements. `false` if a set or an element is of a type that is not known here: then nothing was done, and the `nft` program
    /// does it. An element that is to be removed and is not there is fine.
    ///
    /// # Errors
    ///
    /// Of the first batch that the kernel refuses; those before it were done. What stands must be observed anew.
    pub(crate) async fn change(
        &mut self,
        family: Family,
        add: &Elements,
        remove: &Elements,
    ) -> Result<bool, ElementsError> {
        self.socket.allow(Allowance::ALL);
        let Some(changes) = self.changes(family, add, remove)? else { return Ok(false) };
        let mut rest = &changes[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = rest.iter().take_while(|change| {
                bytes += change.bytes();
                bytes <= BATCH_BYTES
            });
            let (batch, later) = rest.split_at(fits.count().max(1));
            self.batch(family, batch)?;
            rest = later;
            if !rest.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok(true)
    }

    /// By set and key, so that what happens to a key happens at once.
    fn changes<'a>(
        &mut self,
        family: Family,
        add: &'a Elements,
        remove: &'a Elements,
    ) -> Result<Option<Vec<Change<'a>>>, ElementsError> {
        let mut changes: BTreeMap<(&str, &str), Change<'a>> = BTreeMap::new();
        let both = remove.iter().map(|r| (r, false)).chain(add.iter().map(|a| (a, true)));
        for ((set, elements), adds) in both {
            if elements.is_empty() {
                continue;
            }
            let Some(layout) = self.layout(family, set)? else { return Ok(None) };
            for element in elements {
                let (key, value) = split(element);
                let Some(bytes) = layout.key(key) else { return Ok(None) };
                let change = changes.entry((set, key)).or_insert_with(|| Change {
                    set,
                    element,
                    key: bytes,
                    remove: false,
                    add: None,
                });
                if !adds {
                    change.remove = true;
                    continue;
                }
                let data = value.map(|value| layout.data(value));
                if layout.is_map() != value.is_some() || matches!(data, Some(None)) {
                    return Ok(None);
                }
                (change.element, change.add) = (element, Some(data.flatten()));
            }
        }
        let mut changes: Vec<_> = changes.into_values().collect();
        // A range may overlap one that goes.
        changes.sort_by_key(|change| change.add.is_some());
        Ok(Some(changes))
    }

    fn layout(&mut self, family: Family, set: &str) -> Result<Option<&Layout>, ElementsError> {
        let key = (family, set.to_string());
        if !self.layouts.contains_key(&key) {
            let body = Attributes::default().text(IN_TABLE, TABLE).text(SET_NAME, set);
            let message = Message { kind: GETSET, flags: 0, family: number(family), body };
            let answers = self.socket.request(&message).map_err(|source| ElementsError {
                set: set.into(),
                element: None,
                source,
            })?;
            let layout = answers.first().and_then(|answer| Layout::read(answer));
            self.layouts.insert(key.clone(), layout);
        }
        Ok(self.layouts.get(&key).and_then(Option::as_ref))
    }

    /// In one transaction.
    fn batch(&mut self, family: Family, changes: &[Change<'_>]) -> Result<(), ElementsError> {
        let mut missing = BTreeSet::new();
        loop {
            let (messages, places) = messages(family, changes, &missing);
            let generation = self.known.as_ref().map(Known::generation);
            let Err(refusals) = self.socket.batch(SUBSYSTEM, &messages, generation) else {
                if self.known.as_mut().is_some_and(|known| !known.follow(family, changes)) {
                    self.known = None;
                }
                return Ok(());
            };
            if refusals.iter().any(|r| r.message.is_none() && r.error.errno == errno::ERESTART) {
                // Another hand was here since what is known was read.
                self.known = None;
                continue;
            }
            let place = |refusal: &Refusal| places.get(refusal.message?).copied();
            let gone = |refusal: &Refusal| match place(refusal) {
                Some((n, false)) if refusal.error.errno == errno::ENOENT => Some(n),
                _ => None,
            };
            let Some(refusal) = refusals.iter().find(|r| gone(r).is_none()) else {
                // All that is wrong is that some went by another hand: the others are tried without them. Each time there are fewer.
                missing.extend(refusals.iter().filter_map(gone));
                continue;
            };
            let change = place(refusal).and_then(|(n, _)| changes.get(n));
            return Err(ElementsError {
                set: change.or(changes.first()).map_or("", |change| change.set).into(),
                element: change.map(|change| change.element.into()),
                source: refusal.error.clone(),
            });
        }
    }

    /// All elements of a set; `None` if its types are not known here.
    fn list(
        &mut self,
        family: Family,
        set: &str,
    ) -> Result<Option<BTreeSet<String>>, ElementsError> {
        let Some(layout) = self.layout(family, set)?.cloned() else { return Ok(None) };
        let listed = tables::elements(&mut self.socket, family, set, &layout);
        listed.map_err(|source| ElementsError { set: set.into(), element: None, source })
    }

    /// Elements of a set with their counters; `None` if its types are not known here.
    pub(crate) fn counted(
        &mut self,
        family: Family,
        set: &str,
        allowance: Allowance,
    ) -> Result<Option<BTreeMap<String, Count>>, ElementsError> {
        self.socket.allow(allowance);
        let Some(layout) = self.layout(family, set)?.cloned() else { return Ok(None) };
        let counted = tables::counted(&mut self.socket, family, set, &layout);
        counted.map_err(|source| ElementsError { set: set.into(), element: None, source })
    }

    /// Packets by named counter.
    pub(crate) fn counters(&mut self) -> Result<Vec<(String, u64)>, NetlinkError> {
        tables::counters(&mut self.socket)
    }

    /// Our tables as they stand; `None` if one has elements that only the `nft` program knows.
    pub(crate) fn tables(
        &mut self,
        wanted: Option<&Wanted>,
        allowance: Allowance,
    ) -> Result<Option<Tables>, NetlinkError> {
        self.socket.allow(allowance);
        let generation = tables::generation(&mut self.socket)?;
        if let Some(known) = self.known.as_ref().filter(|k| k.generation() == generation) {
            return Ok(Some(known.tables()));
        }
        self.known = None;
        let Some(tables) = tables::read(&mut self.socket, wanted)? else { return Ok(None) };
        let tables = Arc::new(tables);
        if tables::generation(&mut self.socket)? == generation {
            self.known = Some(Known::new(generation, tables.clone()));
        }
        Ok(Some(tables))
    }
}

impl Change<'_> {
    /// About what its messages take.
    fn bytes(&self) -> usize {
        let data = self.add.as_ref().map_or(0, |data| data.as_ref().map_or(0, Attributes::len));
        2 * (self.set.len() + 2 * self.key.start.len() + 90) + data
    }

    fn message(&self, family: Family, kind: u16, data: Option<&Attributes>) -> Message {
        let value = |bytes: &[u8]| Attributes::default().put(VALUE, bytes);
        let mut element = Attributes::default().nest(ELEMENT_KEY, &value(&self.key.start));
        if let Some(end) = &self.key.end {
            element = element.nest(ELEMENT_KEY_END, &value(end));
        }
        if let Some(data) = data {
            element = element.nest(ELEMENT_DATA, data);
        }
        let list = Attributes::default().nest(LIST_ELEMENT, &element);
        let body = Attributes::default()
            .text(LIST_TABLE, TABLE)
            .text(LIST_SET, self.set)
            .nest(LIST_ELEMENTS, &list);
        let flags = if kind == NEWSETELEM { CREATE } else { 0 };
        Message { kind, flags, family: number(family), body }
    }
}

/// The messages of a batch, those that remove first; for each, which change it belongs to, and whether it adds.
fn messages(
    family: Family,
    changes: &[Change<'_>],
    missing: &BTreeSet<usize>,
) -> (Vec<Message>, Vec<(usize, bool)>) {
    let (mut messages, mut places) = (Vec::new(), Vec::new());
    for (n, change) in changes.iter().enumerate() {
        if change.remove && !missing.contains(&n) {
            messages.push(change.message(family, DELSETELEM, None));
            places.push((n, false));
        }
    }
    for (n, change) in changes.iter().enumerate() {
        if let Some(data) = &change.add {
            messages.push(change.message(family, NEWSETELEM, data.as_ref()));
            places.push((n, true));
        }
    }
    (messages, places)
}

impl Kernel {
    /// Reads the elements of a set or map of ours straight from the kernel, as [`Rules`](crate::Rules) have them; `None` if its types are known to the
    /// `nft` program alone.
    ///
    /// # Errors
    ///
    /// If there is no such namespace or set.
    pub async fn elements(
        &self,
        ns: &NetnsKey,
        family: Family,
        set: &str,
    ) -> Result<Option<BTreeSet<String>>, ObserveError> {
        let name = ns.to_string();
        let open = self.open(ns);
        let open = open.map_err(|source| ObserveError::Open { ns: name.clone(), source })?;
        let writer = Writer::open(&open).await;
        let mut writer =
            writer.map_err(|source| ObserveError::Enter { ns: name.clone(), source })?;
        let listed = writer.list(family, set);
        close([writer]);
        listed.map_err(|e| ObserveError::Netlink {
            ns: name,
            what: "the elements of a set",
            source: e.source,
        })
    }
}
