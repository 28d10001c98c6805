//! Runs one listener task per namespace, which marks namespaces and links as dirty and wakes the
//! reconciler.
//!
//! A notification only says where to look. The reconcile pass reads the state itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, mem};

use futures_util::FutureExt as _;
use netlink_sys::constants::NETLINK_ROUTE;
use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::{info, warn};

use super::classify::{self, ExpectedNotifications, Notification};
use super::rulesets::listen_to_rules;
use super::shared_socket::SharedSocket;
use crate::kernel::Kernel;
use crate::kernel::conntrack::losses::{self, LossQueue, LostConnection};
use crate::kernel::netlink::notifications::{is_usable, listen_to};
use crate::kernel::netns::Netns;
use crate::kernel::nftables::writer::close;
use crate::state::NetnsKey;

/// Signals that kernel state may have changed in a managed namespace.
#[derive(Clone, Debug)]
pub struct ChangeNotifications(watch::Receiver<()>);

impl ChangeNotifications {
    /// Waits for the next change. Cancel-safe: if a change happened between two calls, the second
    /// returns immediately.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            // The kernel handle was dropped, so no further change can arrive.
            std::future::pending::<()>().await;
        }
    }
}

/// One task per namespace, with its sockets.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    changed: Arc<ChangeTracker>,
    tasks: Mutex<BTreeMap<NetnsKey, JoinHandle<()>>>,
    /// Opened with the first sandbox.
    shared: OnceCell<Option<SharedSocket>>,
}

/// The namespaces and links that must be read again.
#[derive(Debug, Default)]
pub(crate) struct DirtySet {
    pub(crate) namespaces: BTreeSet<NetnsKey>,
    /// Single links in the namespaces of networks, by VNI.
    pub(crate) links: BTreeMap<u32, BTreeSet<String>>,
}

/// State shared by all listener tasks.
#[derive(Debug, Default)]
struct ChangeTracker {
    wake: watch::Sender<()>,
    dirty: Mutex<DirtySet>,
    /// The number of link, address and route events in the host's namespace.
    host: AtomicU64,
    expected: Mutex<ExpectedNotifications>,
    losses: Arc<LossQueue>,
}

impl ChangeTracker {
    fn record(&self, key: &NetnsKey, notice: Notification) {
        match (notice, key) {
            (Notification::Nothing, _) => return,
            (Notification::Fact(subject, value), _)
                if self.expected.lock().has(key, &subject, value) =>
            {
                return;
            }
            (Notification::Link(name), NetnsKey::Network(vni)) => {
                self.dirty.lock().links.entry(*vni).or_default().insert(name)
            }
            _ => self.dirty.lock().namespaces.insert(key.clone()),
        };
        self.wake.send_replace(());
    }

    /// Counts an event in the host namespace, even if it concerns a foreign object.
    fn count(&self, key: &NetnsKey) {
        if *key == NetnsKey::Host {
            self.host.fetch_add(1, Ordering::Relaxed);
            self.wake.send_replace(());
        }
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        let tasks = self.tasks.get_mut();
        tasks.values().for_each(JoinHandle::abort);
    }
}

impl Kernel {
    /// Subscribes to changes in the host namespace and all mounted ones. overlayd's own changes are
    /// reported too, except changes to single entries, such as FDB entries and set elements.
    pub async fn notices(&self) -> ChangeNotifications {
        let notices = ChangeNotifications(self.inner.listeners.changed.wake.subscribe());
        self.listen().await;
        notices
    }

    /// Waits until open TCP connections have lost their conntrack entries, and returns them by
    /// namespace. Cancel-safe.
    pub async fn lost_connections(&self) -> BTreeMap<NetnsKey, Vec<LostConnection>> {
        self.inner.listeners.changed.losses.take().await
    }

    /// Returns and clears the dirty set.
    pub(crate) fn take_dirty(&self) -> DirtySet {
        mem::take(&mut *self.inner.listeners.changed.dirty.lock())
    }

    /// The notifications that recent steps will cause.
    pub(crate) fn expected(&self) -> MutexGuard<'_, ExpectedNotifications> {
        self.inner.listeners.changed.expected.lock()
    }

    /// A counter of changes to the host's links, addresses and routes. Cached values are valid
    /// until it changes. `None` while no listener runs in the host namespace.
    pub fn host_changes(&self) -> Option<u64> {
        let listens =
            self.tasks(|tasks| tasks.get(&NetnsKey::Host).is_some_and(|task| !task.is_finished()));
        listens.then(|| self.inner.listeners.changed.host.load(Ordering::Relaxed))
    }

    /// Marks every namespace as dirty.
    pub fn mark_all_dirty(&self) {
        let mounted = self.mounts().list().unwrap_or_default();
        self.mark_dirty([NetnsKey::Host].into_iter().chain(mounted));
    }

    /// Marks namespaces as dirty.
    pub(crate) fn mark_dirty(&self, keys: impl IntoIterator<Item = NetnsKey>) {
        for key in keys {
            self.inner.listeners.changed.record(&key, Notification::Change);
        }
    }

    /// Marks one link as dirty.
    pub(crate) fn mark_link_dirty(&self, key: NetnsKey, name: String) {
        self.inner.listeners.changed.record(&key, Notification::Link(name));
    }

    /// Starts a listener in every mounted namespace, and stops those whose namespace is gone.
    pub async fn listen(&self) {
        let mut keys = BTreeSet::from([NetnsKey::Host]);
        keys.extend(self.mounts().list().unwrap_or_default());
        let gone: Vec<NetnsKey> =
            self.tasks(|tasks| tasks.keys().filter(|key| !keys.contains(key)).cloned().collect());
        gone.iter().for_each(|key| self.ignore(key));
        self.inner.writers.keep_only(&keys);
        self.listen_in(keys).await;
    }

    /// Starts listeners in these namespaces, except missing and quarantined ones.
    pub(crate) async fn listen_in(&self, keys: BTreeSet<NetnsKey>) {
        for key in &keys - &self.quarantined() {
            if self.tasks(|tasks| tasks.get(&key).is_some_and(|task| !task.is_finished())) {
                continue;
            }
            // The periodic pass covers a namespace without a listener.
            let Ok(ns) = self.open(&key) else { continue };
            match self.inner.listeners.start(&key, &ns).await {
                Ok(task) => {
                    // Read the namespace again, because changes from before the listener started
                    // were missed.
                    self.mark_dirty([key.clone()]);
                    // Another caller may have started a listener meanwhile.
                    if let Some(other) = self.tasks(|tasks| tasks.insert(key, task)) {
                        other.abort();
                    }
                }
                Err(error) => warn!(namespace = %key, %error, "cannot listen for kernel events"),
            }
        }
    }

    /// Closes the sockets in a namespace, because open sockets keep the namespace alive.
    pub(crate) fn ignore(&self, key: &NetnsKey) {
        self.inner.writers.close(key);
        if let Some(task) = self.tasks(|tasks| tasks.remove(key)) {
            task.abort();
        }
    }

    fn tasks<T>(&self, f: impl FnOnce(&mut BTreeMap<NetnsKey, JoinHandle<()>>) -> T) -> T {
        f(&mut self.inner.listeners.tasks.lock())
    }
}

/// A namespace's notification sockets. Closing the nftables one waits for any running transaction,
/// which a sandbox can prolong at will, so all sockets are closed on a separate thread.
struct NotificationSockets(Vec<TokioSocket>);

impl Drop for NotificationSockets {
    fn drop(&mut self) {
        close(mem::take(&mut self.0));
    }
}

impl NotificationSockets {
    /// Opens the two netfilter sockets. `links` is the namespace's route socket.
    async fn open(key: &NetnsKey, ns: &Netns, links: TokioSocket) -> io::Result<Self> {
        let mut sockets = Self(vec![links, listen_to_rules(ns).await?]);
        sockets.0.push(losses::subscribe(key, ns).await?);
        Ok(sockets)
    }

    async fn follow(self, key: NetnsKey, changed: Arc<ChangeTracker>) {
        let [links, rules, losses] = &self.0[..] else { return };
        // cancel-safe: either returns only if a socket has failed, and a new listener then starts
        tokio::select! {
            () = record_changes(&key, &changed, links, RuleChanges::Own(rules)) => {}
            () = changed.losses.fill(&key, losses) => {}
        }
    }
}

impl Listeners {
    async fn start(&self, key: &NetnsKey, ns: &Netns) -> io::Result<JoinHandle<()>> {
        let links = listen_to(ns, NETLINK_ROUTE, route_groups(key)).await?;
        let changed = self.changed.clone();
        if let Some(transactions) = self.subscribe(key, ns).await {
            return Ok(tokio::spawn(follow_shared(key.clone(), changed, links, transactions)));
        }
        let sockets = NotificationSockets::open(key, ns, links).await?;
        changed.count(key);
        Ok(tokio::spawn(sockets.follow(key.clone(), changed)))
    }

    /// See [`SharedSocket::subscribe`].
    async fn subscribe(&self, key: &NetnsKey, ns: &Netns) -> Option<mpsc::Receiver<()>> {
        let NetnsKey::Sandbox(_) = key else { return None };
        let open = || async {
            let socket = SharedSocket::open(self.changed.losses.clone()).await;
            socket.inspect_err(|error| info!(%error, "each sandbox gets its own sockets")).ok()
        };
        self.shared.get_or_init(open).await.as_ref()?.subscribe(key, ns)
    }
}

/// Follows a sandbox through the shared socket, and through its own if that closes.
async fn follow_shared(
    key: NetnsKey,
    changed: Arc<ChangeTracker>,
    links: TokioSocket,
    transactions: mpsc::Receiver<()>,
) {
    record_changes(&key, &changed, &links, RuleChanges::Shared(transactions)).await;
    // After an error, the periodic pass starts a new listener.
    let Ok(ns) = Netns::of_socket(links.socket_ref()) else { return };
    let Ok(sockets) = NotificationSockets::open(&key, &ns, links).await else { return };
    drop(ns);
    changed.record(&key, Notification::Change);
    sockets.follow(key, changed).await;
}

fn route_groups(key: &NetnsKey) -> Vec<u32> {
    let mut groups = vec![
        libc::RTNLGRP_LINK,
        libc::RTNLGRP_IPV4_IFADDR,
        libc::RTNLGRP_IPV6_IFADDR,
        libc::RTNLGRP_IPV4_ROUTE,
        libc::RTNLGRP_IPV6_ROUTE,
        libc::RTNLGRP_IPV4_RULE,
        libc::RTNLGRP_IPV6_RULE,
    ];
    if matches!(key, NetnsKey::Network(_)) {
        groups.push(libc::RTNLGRP_NEIGH);
    }
    groups
}

/// The source of a namespace's nftables notifications.
enum RuleChanges<'a> {
    Own(&'a TokioSocket),
    Shared(mpsc::Receiver<()>),
}

impl RuleChanges<'_> {
    /// Cancel-safe.
    async fn next(&mut self, buffer: &mut Vec<u8>) -> io::Result<Notification> {
        match self {
            Self::Own(socket) => socket.recv(buffer).await.map(|()| classify::of_rules(buffer)),
            Self::Shared(transactions) => match transactions.recv().await {
                Some(()) => Ok(Notification::Change),
                None => Err(io::ErrorKind::BrokenPipe.into()),
            },
        }
    }
}

async fn record_changes(
    key: &NetnsKey,
    changed: &ChangeTracker,
    links: &TokioSocket,
    mut rules: RuleChanges<'_>,
) {
    let mut buffers = [(); 2].map(|()| Vec::with_capacity(BUFFER_BYTES));
    loop {
        let mut read = next(key, changed, links, &mut rules, &mut buffers).await;
        // Drain the notifications that are already queued.
        for left in (0..AT_ONCE).rev() {
            // Any error may mean lost events, so it is treated as a change.
            let is_usable = is_usable(&read);
            changed.record(key, read.unwrap_or(Notification::Change));
            if !is_usable {
                return;
            }
            let more = (left > 0).then(|| next(key, changed, links, &mut rules, &mut buffers));
            match more.and_then(|more| more.now_or_never()) {
                Some(more) => read = more,
                None => break,
            }
        }
        if matches!(key, NetnsKey::Sandbox(_)) {
            // Rate limit, so that a sandbox cannot keep the host busy. Excess notifications
            // overflow the sockets and are dropped.
            sleep(PAUSE).await;
        }
    }
}

/// The next notification from either socket. Cancel-safe: an unread one stays queued.
async fn next(
    key: &NetnsKey,
    changed: &ChangeTracker,
    links: &TokioSocket,
    rules: &mut RuleChanges<'_>,
    [of_links, of_rules]: &mut [Vec<u8>; 2],
) -> io::Result<Notification> {
    of_links.clear();
    of_rules.clear();
    tokio::select! {
        read = links.recv(of_links) => {
            changed.count(key);
            read.map(|()| classify::of_routing(key, of_links))
        }
        read = rules.next(of_rules) => read,
    }
}

/// The delay between batches of notifications from one sandbox.
const PAUSE: Duration = Duration::from_secs(1);
/// The batch limit, which exceeds what a socket can queue.
const AT_ONCE: usize = 1_000;
/// The maximum size of a notification (`linux/netlink.h` NLMSG_GOODSIZE).
const BUFFER_BYTES: usize = 8 << 10;
