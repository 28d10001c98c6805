//! Reads the keys and per-element counters of a set.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use nft::{Element, Family};
use tokio::task::spawn_blocking;

use super::reader::{self, Count};
use super::writer::close;
use crate::kernel::Kernel;
use crate::kernel::error::ObserveError;
use crate::kernel::netlink::blocking::ReadBudget;
use crate::state::NetnsKey;

impl Kernel {
    /// Whether a set may contain a key that ends in one of these addresses. It takes microseconds,
    /// and returns true if the set is large or cannot be read.
    pub fn set_may_contain(
        &self,
        ns: &NetnsKey,
        family: Family,
        set: &str,
        addresses: &BTreeSet<IpAddr>,
    ) -> bool {
        let keys = self.inner.writers.ask(ns, |socket| {
            socket.allow(ReadBudget::SHORT);
            reader::keys(socket, family, set)
        });
        let has = |key: &Vec<u8>| {
            let v4 = key.last_chunk::<4>().copied().map(IpAddr::from);
            let v6 = key.last_chunk::<16>().copied().map(IpAddr::from);
            v4.iter().chain(&v6).any(|address| addresses.contains(address))
        };
        match keys {
            Some(Ok(keys)) => keys.iter().any(has),
            Some(Err(error)) if error.errno == 0 => {
                // Close the socket, because its dump is unfinished.
                self.inner.writers.close(ns);
                true
            }
            Some(Err(_)) | None => true,
        }
    }

    /// Reads the per-element counters of a set or map declared with `counter`, including dynamic
    /// ones.
    ///
    /// # Errors
    ///
    /// If there is no such namespace or set.
    pub async fn counters(
        &self,
        ns: &NetnsKey,
        family: Family,
        set: &str,
    ) -> Result<BTreeMap<Element, Count>, ObserveError> {
        let name = ns.to_string();
        let open = self.open(ns);
        let open = open.map_err(|source| ObserveError::Open { ns: name.clone(), source })?;
        let enter = |source| ObserveError::Enter { ns: name.clone(), source };
        let mut writer = self.inner.writers.take(ns, &open).await.map_err(enter)?;
        let set = set.to_owned();
        let budget = ReadBudget::for_namespace(ns, COUNTERS_BYTES);
        // A large set is slow to dump, so stay off the async runtime.
        let counted = spawn_blocking(move || (writer.counted(family, &set, budget), writer));
        let (counted, writer) = counted.await.map_err(|e| enter(io::Error::other(e)))?;
        if matches!(&counted, Err(e) if e.errno == 0) {
            // Close the socket, because its dump is unfinished.
            close([writer]);
        } else {
            self.inner.writers.give_back(ns.clone(), writer);
        }
        counted.map_err(|source| ObserveError::Netlink {
            ns: name,
            what: "the counters of a set",
            source,
        })
    }
}

/// The extra read budget for the counters of a sandbox's table. A dynamic set has up to 65,536
/// elements.
const COUNTERS_BYTES: usize = 16 << 20;
