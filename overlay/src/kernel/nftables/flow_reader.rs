//! Reads the flow counters of a namespace.

use std::fs;
use std::time::{Duration, SystemTime};

use nft::Family;
use tokio::task::spawn_blocking;

use super::reader::{self, Count};
use crate::flow_counters::{FlowKey, FlowSets};
use crate::kernel::Kernel;
use crate::kernel::error::{NetlinkError, ObserveError};
use crate::kernel::netlink::blocking::ReadBudget;
use crate::kernel::netlink::client::errno;
use crate::kernel::netlink::netfilter::Netfilter;
use crate::state::NetnsKey;

/// The flow counters of one namespace at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowReading {
    /// When the namespace was first mounted. This distinguishes it from a later namespace of the
    /// same name, which may reuse its inode number.
    pub mounted_at: Option<SystemTime>,
    /// The handle of the table, or 0 without one. A rewritten table has a new handle, and its
    /// counters start at zero.
    pub table: u64,
    /// The elements. While the kernel resizes a set, some may be missing or repeated.
    pub counters: Vec<FlowCounter>,
    /// Whether a set is full, so that new flows are not counted.
    pub is_full: bool,
}

/// One element of a flow set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowCounter {
    /// What it counts.
    pub key: FlowKey,
    /// The totals since the element was created.
    pub count: Count,
    /// The time since its last packet.
    pub idle: Duration,
    /// When it expires, unless another packet arrives.
    pub expires_in: Duration,
}

impl Kernel {
    /// Reads the flow counters of a sandbox, or the denied flows of a network or the host. Returns
    /// `None` for a quarantined sandbox.
    ///
    /// # Errors
    ///
    /// The namespace does not exist, its table was rewritten during the read, or its sets are
    /// larger than declared.
    pub async fn flow_counters(&self, ns: &NetnsKey) -> Result<Option<FlowReading>, ObserveError> {
        if self.quarantined().contains(ns) {
            return Ok(None);
        }
        let enter = |source| ObserveError::Enter { ns: ns.to_string(), source };
        let mount = self.mounts().path(ns).ok();
        let mounted_at = mount.and_then(|path| fs::metadata(path).ok()?.modified().ok());
        let mut result = None;
        // A sandbox's sets are small, so the reconciler's open socket can be borrowed. That saves a
        // thread and a socket.
        if matches!(ns, NetnsKey::Sandbox(_)) {
            let kernel = self.clone();
            let ns = ns.clone();
            let borrowed = spawn_blocking(move || {
                let writers = &kernel.inner.writers;
                let result = writers.ask(&ns, |socket| read(socket, &ns));
                if matches!(&result, Some(Err(error)) if error.errno == 0) {
                    // Close the socket, because its dump is unfinished.
                    writers.close(&ns);
                }
                result
            });
            result = borrowed.await.map_err(|error| enter(std::io::Error::other(error)))?;
        }
        let result = match result {
            Some(result) => result,
            None => {
                let open = self.open(ns);
                let key = ns.clone();
                let open =
                    open.map_err(|source| ObserveError::Open { ns: ns.to_string(), source })?;
                let inside =
                    move || Netfilter::open_here().map(|mut netfilter| read(&mut netfilter, &key));
                open.spawn(inside).await.map_err(enter)?.map_err(enter)?
            }
        };
        let what = "the flow counters";
        result
            .map(|reading| Some(FlowReading { mounted_at, ..reading }))
            .map_err(|source| ObserveError::Netlink { ns: ns.to_string(), what, source })
    }
}

fn read(socket: &mut Netfilter, ns: &NetnsKey) -> Result<FlowReading, NetlinkError> {
    socket.allow(ReadBudget::for_namespace(ns, 0));
    let Some(table) = reader::table_handle(socket, Family::Inet)? else {
        return Ok(FlowReading::default());
    };
    let all: &[FlowSets] = match ns {
        NetnsKey::Sandbox(_) => &[FlowSets::Client, FlowSets::Server],
        NetnsKey::Host => &[FlowSets::Sources],
        _ => &[FlowSets::Denied],
    };
    let mut reading = FlowReading { table, ..FlowReading::default() };
    for (sets, name) in all.iter().flat_map(|sets| sets.names().map(|name| (*sets, name))) {
        let elements = match reader::expiring(socket, Family::Inet, name) {
            Err(error) if error.errno == errno::ENOENT => continue,
            elements => elements?,
        };
        reading.is_full |= elements.len() >= sets.size();
        for (key, count, expires_in) in elements.into_iter().take(sets.size()) {
            let expires_in = expires_in.min(sets.timeout());
            let idle = sets.timeout().saturating_sub(expires_in);
            let counter = |key| FlowCounter { key, count, idle, expires_in };
            reading.counters.extend(sets.decode(&key).map(counter));
        }
    }
    if !reading.counters.is_empty() && reader::table_handle(socket, Family::Inet)? != Some(table) {
        return Err(NetlinkError::interrupted());
    }
    Ok(reading)
}
