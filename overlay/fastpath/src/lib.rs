#![doc = include_str!("../README.md")]

mod desired;
mod error;
mod features;
mod filters;
pub mod flow_table;
mod input;
mod layout;
mod loader;
mod netlink;
mod object;
mod pass;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use overlay::kernel::Kernel;
use overlay::{Intent, MacAddr};
use tokio::sync::Mutex;

pub use error::Error;
use features::Features;
use input::Input;
pub use input::{Peer, Peers};
pub use layout::BackendTraffic;
use object::Object;
use pass::{Mode, Pass, State};

/// The loaded programs and their maps. Dropping this value detaches nothing.
///
/// The host's namespace is that of the runtime's blocking threads.
pub struct FastPath {
    driver: Arc<Mutex<Driver>>,
    invalidated: bool,
    endpoints: (usize, usize),
    features: Features,
}

struct Driver {
    kernel: Kernel,
    object: Object,
    state: State,
}

impl FastPath {
    /// Loads the programs and attaches nothing. The maps are empty, except for the counters of an
    /// earlier agent. Blocks while the verifier runs.
    ///
    /// # Errors
    ///
    /// The kernel refused a map or a program.
    pub fn load(kernel: Kernel) -> Result<Self, Error> {
        let mut object = Object::load()?;
        if let Some(earlier) = filters::uplink_program(kernel.mounts()) {
            object.copy_counters(earlier);
        }
        let driver = Driver { kernel, object, state: State::default() };
        let features = driver.object.features;
        let driver = Arc::new(Mutex::new(driver));
        Ok(Self { driver, invalidated: false, endpoints: (0, 0), features })
    }

    /// Describes the traffic that is slower than it could be on this host.
    pub fn limits(&self) -> Vec<String> {
        self.features.limits()
    }

    /// Removes every entry that the intent and the peers no longer allow. Call it before a
    /// reconcile pass.
    ///
    /// The first call also turns off the programs of a previous agent.
    ///
    /// # Errors
    ///
    /// Something could not be removed, so a fast path may remain. The next call tries again.
    pub async fn withdraw(&mut self, intent: &Intent, peers: &Peers) -> Result<(), Error> {
        self.run(Input::new(intent, peers), |pass, input| pass.withdraw(input)).await
    }

    /// Removes all entries, so that every packet takes the bridge until the next sync. Unlike
    /// [`remove`], it changes no qdisc and so drops no packet.
    ///
    /// # Errors
    ///
    /// As [`withdraw`](Self::withdraw).
    pub async fn withdraw_all(&mut self) -> Result<(), Error> {
        self.run(Input::default(), |pass, input| pass.withdraw(input)).await
    }

    /// Removes entries as `withdraw` does, and then adds the missing filters and entries. Call it
    /// after a reconcile pass, and when the peers change.
    ///
    /// A link that does not exist yet is not an error, and neither is a full map. Later calls try
    /// again.
    ///
    /// # Errors
    ///
    /// The first step that failed. All steps that do not depend on it have run.
    pub async fn sync(&mut self, intent: &Intent, peers: &Peers) -> Result<(), Error> {
        self.run(Input::new(intent, peers), |pass, input| pass.sync(input)).await
    }

    /// Makes the next [`sync`](Self::sync) reread links, filters and maps, and repair them.
    ///
    /// Call it when a link may have been recreated although its endpoint or network did not change.
    pub fn invalidate(&mut self) {
        self.invalidated = true;
    }

    /// Reads the kernel and lists the steps of a full sync, one per line. Changes nothing.
    ///
    /// # Errors
    ///
    /// The kernel could not be read.
    pub async fn plan(&self, intent: &Intent, peers: &Peers) -> Result<Vec<String>, Error> {
        let input = Input::new(intent, peers);
        let mut driver = Arc::clone(&self.driver).lock_owned().await;
        blocking(move || {
            let Driver { kernel, object, state } = &mut *driver;
            let mut state = state.clone();
            state.invalidate();
            let mut pass = Pass::new(Mode::Plan, kernel.mounts(), object, &mut state);
            pass.sync(input);
            pass.finish()
        })
        .await?
    }

    /// Deletes the conntrack entries of cached connections whose data has gone unacknowledged since
    /// the last call. Conntrack has not seen that data, and would keep them for days. Calls must be
    /// further apart than TCP's longest retransmission timeout, 120 s. Idle counters expire too.
    ///
    /// # Errors
    ///
    /// A router's entries could not be deleted.
    pub async fn expire_connections(&mut self) -> Result<(), Error> {
        self.run(Input::default(), |pass, _| pass.expire_connections()).await
    }

    /// Lets handshakes between two ephemeral ports skip the routers for a short time, and creates
    /// the conntrack entries of those that have done so. Call it every second.
    ///
    /// # Errors
    ///
    /// The lease could not be written.
    pub async fn renew_lease(&mut self) -> Result<(), Error> {
        if !self.driver.lock().await.state.needs_lease() {
            return Ok(());
        }
        self.run(Input::default(), |pass, _| pass.renew_lease()).await
    }

    /// As [`renew_lease`](Self::renew_lease), but further handshakes take the routers.
    ///
    /// # Errors
    ///
    /// The lease could not be written.
    pub async fn end_lease(&mut self) -> Result<(), Error> {
        self.run(Input::default(), |pass, _| pass.track_provisional(0)).await
    }

    /// The VTEPs of the peers that the programs have exchanged packets with since the last call.
    ///
    /// # Errors
    ///
    /// The map could not be read.
    pub async fn take_used_peers(&self) -> Result<Vec<IpAddr>, Error> {
        self.driver.lock().await.object.take_used_peers()
    }

    /// Returns flows to a network's router, whose conntrack entries for them have changed. Each is
    /// an IP protocol number, and the two ends after the router's NAT.
    pub async fn forget_flows(&self, vni: u32, flows: &[(u8, [SocketAddr; 2])]) {
        let mut driver = self.driver.lock().await;
        for (protocol, ends) in flows {
            driver.object.forget_flow(vni, *protocol, *ends);
        }
    }

    /// Removes the counters of the backends in these subnets.
    pub async fn reset_counters(&self, subnets: &[IpNet]) {
        self.driver.lock().await.object.reset_counters(subnets);
    }

    /// The programs' counters.
    pub async fn backend_traffic(&self) -> Vec<BackendTraffic> {
        self.driver.lock().await.object.backend_traffic()
    }

    /// Whether both endpoints or remote routers have entries.
    pub async fn has_entries(&self, vni: u32, ends: [MacAddr; 2]) -> bool {
        let driver = self.driver.lock().await;
        ends.into_iter().all(|mac| driver.state.is_installed((vni, mac)))
    }

    /// The numbers of local and of remote endpoints that have entries.
    pub fn endpoints(&self) -> (usize, usize) {
        self.endpoints
    }

    async fn run(&mut self, input: Input, work: fn(&mut Pass<'_>, Input)) -> Result<(), Error> {
        // The lock is taken before the thread starts, so that a cancelled call cannot run after a
        // later one.
        let mut driver = Arc::clone(&self.driver).lock_owned().await;
        if std::mem::take(&mut self.invalidated) {
            driver.state.invalidate();
        }
        let (result, endpoints) = blocking(move || {
            let Driver { kernel, object, state } = &mut *driver;
            let mut pass = Pass::new(Mode::Apply, kernel.mounts(), object, state);
            work(&mut pass, input);
            (pass.finish(), state.endpoints())
        })
        .await?;
        self.endpoints = endpoints;
        result.map(drop)
    }
}

impl fmt::Debug for FastPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FastPath").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

/// Whether unencrypted networks have endpoints that were started without the fast path. Their links
/// need a qdisc, and a link drops its outgoing packets while the qdisc is added. That takes about
/// 0.1 ms, or several milliseconds on a busy host.
///
/// # Errors
///
/// The links could not be read.
pub async fn would_interrupt(kernel: &Kernel, vxlan_port: u16) -> Result<bool, Error> {
    let mounts = kernel.mounts().clone();
    blocking(move || filters::would_interrupt(&mounts, vxlan_port)).await?
}

/// Detaches overlayd's filters in the host and in all networks, whichever agent attached them.
/// Returns their number.
///
/// Call [`FastPath::invalidate`] before syncing an existing [`FastPath`] again.
///
/// # Errors
///
/// The first namespace or filter that failed. The others have been tried.
pub async fn remove(kernel: &Kernel) -> Result<usize, Error> {
    let mounts = kernel.mounts().clone();
    blocking(move || filters::remove_all(&mounts)).await?
}

async fn blocking<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    tokio::task::spawn_blocking(f).await.map_err(|e| Error::new("cannot update the fast path", &e))
}
