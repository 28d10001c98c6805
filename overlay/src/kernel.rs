//! The Linux driver: observes kernel state and applies plans.
//!
//! A netlink socket belongs to the namespace of the thread that opens it, so sockets are opened on
//! short-lived threads inside each namespace. An open socket keeps its namespace alive. The
//! long-lived sockets (notifications, nftables elements) are therefore closed before a namespace is
//! unmounted, and all others at the end of a reconcile pass.

mod apply;
mod conntrack;
mod error;
pub mod heap;
mod host;
mod monitor;
mod neighbours;
mod netlink;
pub mod netns;
mod nftables;
mod observe;
pub mod packet_socket;
mod prefix_routes;
mod preflight;
pub mod tap;
mod tunnel_endpoints;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

pub use apply::executor::ApplyReport;
pub use conntrack::bypassed::{track_connections, untrack_connections};
pub use conntrack::eviction::{Flow, FlowsError};
pub use conntrack::losses::LostConnection;
pub use conntrack::time_wait::{adapt_time_wait, restore_time_wait};
pub use conntrack::usage::current_conntrack_usage;
pub use error::{ApplyError, ElementsError, NetlinkError, NftError, ObserveError, StepError};
pub use host::current_netns;
pub use host::engine_settings;
pub use host::forwarding::{host_forwarding, poll_host_forwarding, with_current_modes};
pub use host::parent_links::{HostLink, host_links};
pub use host::path_mtu_cache::PathMtuCache;
pub use host::port_owners::{
    PortOwner, Transport, accept_queue, listeners, port_owner, port_owners,
};
pub use host::routing::{filtered_uplinks, host_routing};
pub use host::sysctl_files::SysctlFiles;
pub use host::sysctls::keep_router_advertisements;
pub use host::tcp_listeners::listening_tcp_ports;
pub use host::underlay_routes::{
    UnderlayDevice, UnderlayRoute, UnderlayRoutes, peer_routes, underlay_routes,
};
pub use monitor::listeners::ChangeNotifications;
pub use monitor::rulesets::RulesetNotices;
pub use neighbours::arp_probe::probe_address;
pub use neighbours::limits::neighbour_limits;
pub use netlink::route_socket::RouteSocket;
pub use nftables::drop_counters::Drops;
pub use nftables::flow_reader::{FlowCounter, FlowReading};
pub use nftables::learned::LearnedTable;
pub use nftables::nft_program::create_table;
pub use nftables::reader::Count;
pub use nftables::trace::{Trace, TraceReport, TracedDrop, TracedProbe};
pub use nftables::traffic_reader::TrafficReader;
pub use observe::incremental::{Observation, PreviousPass};
pub use observe::sandbox_addresses::SandboxAddresses;
pub use observe::sandbox_interfaces::{Interface, set_loopback_up};
pub use preflight::ProbeError;
pub use preflight::tables::{
    MINIMUM_VERSIONS, NftFeature, TablesError, installed_versions, try_tables,
};
pub use wireguard::{Tunnel, has_wireguard};

use parking_lot::{Mutex, MutexGuard};

use crate::state::NetnsKey;
use monitor::listeners::Listeners;
use neighbours::recent_addresses::RecentAddresses;
use netns::{Mounts, Netns, NetnsError, NetnsId};
use nftables::writer::Writers;
use tunnel_endpoints::WrittenEndpoints;

/// A handle to the kernel of a host. The host namespace is that of the thread that created the
/// handle. Clones share state.
#[derive(Clone, Debug)]
pub struct Kernel {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    host: Netns,
    mounts: Mounts,
    listeners: Listeners,
    writers: Writers,
    /// The identity of each sandbox's namespace, cached on first use.
    mounted: Mutex<BTreeMap<String, NetnsId>>,
    recent_addresses: Mutex<RecentAddresses>,
    tunnel_endpoints: Mutex<WrittenEndpoints>,
    /// Sandboxes that are neither read nor changed.
    quarantined: Mutex<BTreeSet<NetnsKey>>,
    /// Whether `br_netfilter` was loaded at the last observation. Loading it adds sysctls to every
    /// namespace.
    filters_bridges: AtomicBool,
    last_operation: Mutex<Instant>,
    /// The polled sysctls of the host's namespace.
    host_sysctls: Mutex<SysctlFiles>,
}

impl Kernel {
    /// Opens the host namespace. Network and sandbox namespaces are mounted in `<run-dir>/netns`.
    ///
    /// # Errors
    ///
    /// The thread's namespace cannot be opened, or the directory cannot be created.
    pub fn new(run_dir: &Path) -> io::Result<Self> {
        let inner = Inner {
            host: Netns::current()?,
            mounts: Mounts::new(run_dir)?,
            listeners: Listeners::default(),
            writers: Writers::default(),
            mounted: Mutex::default(),
            recent_addresses: Mutex::default(),
            tunnel_endpoints: Mutex::default(),
            quarantined: Mutex::default(),
            filters_bridges: AtomicBool::default(),
            last_operation: Mutex::new(Instant::now()),
            host_sysctls: Mutex::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// When the last namespace read or plan step began. It shows whether a long pass is advancing.
    pub fn last_operation(&self) -> Instant {
        *self.inner.last_operation.lock()
    }

    fn begin_operation(&self) {
        *self.inner.last_operation.lock() = Instant::now();
    }

    /// Where the namespaces are mounted.
    pub fn mounts(&self) -> &Mounts {
        &self.inner.mounts
    }

    /// Creates a sandbox's namespace and mounts it.
    ///
    /// # Errors
    ///
    /// As [`Mounts::create`].
    pub fn create_sandbox(&self, name: &str) -> Result<Netns, NetnsError> {
        self.replaced(name, |ns| self.mounts().create(ns))
    }

    /// Mounts the namespace at a path, such as `/proc/PID/ns/net`, as a sandbox's.
    ///
    /// # Errors
    ///
    /// As [`Mounts::mount`].
    pub fn mount_sandbox(&self, name: &str, from: &Path) -> Result<Netns, NetnsError> {
        self.replaced(name, |ns| self.mounts().mount(ns, from))
    }

    /// Replaces or removes a sandbox's namespace, and drops what is cached about it.
    fn replaced<T>(&self, name: &str, by: impl FnOnce(&NetnsKey) -> T) -> T {
        let ns = NetnsKey::Sandbox(name.into());
        let replaced = by(&ns);
        self.mounted().remove(name);
        self.mark_dirty([ns]);
        replaced
    }

    /// Unmounts a sandbox's namespace, which destroys it unless a process or the keeper holds it. A
    /// missing mount is not an error.
    ///
    /// # Errors
    ///
    /// As [`Mounts::unmount`].
    pub fn unmount_sandbox(&self, name: &str) -> Result<(), NetnsError> {
        // A concurrent reconcile pass may keep a socket in the namespace. The next pass closes it.
        self.replaced(name, |ns| {
            self.ignore(ns);
            self.mounts().unmount(ns)
        })
    }

    /// Finds the sandbox, among those given, whose mount is this namespace.
    ///
    /// # Errors
    ///
    /// `fstat(2)` failed.
    pub fn sandbox_of<'a>(
        &self,
        netns: &Netns,
        among: impl IntoIterator<Item = &'a String>,
    ) -> io::Result<Option<&'a String>> {
        let wanted = netns.id()?;
        let mut mounted = self.mounted();
        Ok(among.into_iter().find(|name| {
            if mounted.get(*name).is_some_and(|known| *known != wanted) {
                return false;
            }
            // Check even on a cache hit: the namespace may have been unmounted and its inode number
            // reused.
            let there = self.open(&NetnsKey::Sandbox((*name).clone())).ok();
            let there = there.and_then(|there| there.id().ok());
            mounted.extend(there.map(|id| ((*name).clone(), id)));
            there == Some(wanted)
        }))
    }

    fn mounted(&self) -> MutexGuard<'_, BTreeMap<String, NetnsId>> {
        self.inner.mounted.lock()
    }

    /// Sets the quarantined sandboxes. They are neither read nor changed, and their notifications
    /// are ignored.
    pub async fn set_quarantined(&self, sandboxes: BTreeSet<NetnsKey>) {
        let quarantined = || self.inner.quarantined.lock();
        if *quarantined() == sandboxes {
            return;
        }
        sandboxes.iter().for_each(|sandbox| self.ignore(sandbox));
        *quarantined() = sandboxes;
        self.listen().await;
    }

    fn quarantined(&self) -> BTreeSet<NetnsKey> {
        self.inner.quarantined.lock().clone()
    }

    fn open(&self, ns: &NetnsKey) -> Result<Netns, NetnsError> {
        match ns {
            NetnsKey::Host => self.inner.host.try_clone().map_err(|source| NetnsError::Open {
                path: "/proc/thread-self/ns/net".into(),
                source,
            }),
            _ => Netns::open(&self.inner.mounts.path(ns)?),
        }
    }
}
