//! The addresses that this host reserves for its replicas, in `<data-dir>/replica-addresses`.
//!
//! The labels of the containers repeat them, so a missing or damaged file is rebuilt once Docker
//! responds. The file covers the time before that, and the replicas whose containers were pruned.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use allocator::Allocator;
use api::compose::is_numbered_holder;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::data_dir::REPLICA_ADDRESSES;
use super::reserve;

/// The replica that an address is reserved for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) project: String,
    /// The service's key in its Compose file.
    pub(crate) service: String,
    /// What tells the replica from the service's others on this host.
    pub(crate) replica: String,
}

impl Holder {
    /// The full name of the service.
    pub(crate) fn service_name(&self) -> String {
        format!("{}_{}", self.project, self.service).to_lowercase()
    }

    /// Whether a container with these values of Compose's labels belongs to the service.
    pub(crate) fn is_service(&self, project: Option<&String>, service: Option<&String>) -> bool {
        project == Some(&self.project) && service == Some(&self.service)
    }
}

/// The holder of each reserved address. Subnets do not overlap, so an address implies its network.
pub(crate) type Holders = BTreeMap<IpAddr, Holder>;

/// The reservations. The allocator learns of each change once it is durable. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaAddressStore {
    path: PathBuf,
    allocator: Arc<Allocator>,
    entries: Arc<Mutex<Entries>>,
    /// Held for a whole change, and taken before `entries`. Readers do not wait for the disk.
    writing: Arc<Mutex<()>>,
}

#[derive(Debug, Default)]
struct Entries {
    holders: Holders,
    /// When each address was last requested, unless a container has had it since.
    requested: BTreeMap<IpAddr, Instant>,
}

impl ReplicaAddressStore {
    /// Reads what an earlier agent has stored, and passes it to the allocator.
    pub(crate) fn open(data_dir: &Path, allocator: Arc<Allocator>) -> Self {
        let path = data_dir.join(REPLICA_ADDRESSES);
        let stored = std::fs::read(&path).ok().and_then(|file| serde_json::from_slice(&file).ok());
        let entries = Entries { holders: stored.unwrap_or_default(), ..Entries::default() };
        allocator.set_replica_addresses(service_names(&entries.holders));
        Self { path, allocator, entries: Arc::new(Mutex::new(entries)), writing: Arc::default() }
    }

    pub(crate) fn holders(&self) -> Holders {
        self.entries.lock().holders.clone()
    }

    pub(crate) fn holder(&self, address: IpAddr) -> Option<Holder> {
        self.entries.lock().holders.get(&address).cloned()
    }

    /// Reserves an address for a container that is about to be created.
    ///
    /// # Errors
    /// The file cannot be written. Nothing has changed.
    pub(crate) async fn insert(&self, address: IpAddr, holder: Holder) -> io::Result<()> {
        self.replace(move |entries| {
            entries.requested.insert(address, Instant::now());
            let mut holders = entries.holders.clone();
            holders.insert(address, holder);
            holders
        })
        .await
    }

    /// Gives `holder` the addresses of a pruned replica, unless it has some already.
    /// `siblings` names the replicas that keep theirs.
    ///
    /// # Errors
    /// The file cannot be written. Nothing has changed.
    pub(crate) async fn take_over(
        &self,
        holder: Holder,
        siblings: BTreeSet<String>,
    ) -> io::Result<()> {
        self.replace(move |entries| taken_over(entries.holders.clone(), &holder, &siblings)).await
    }

    /// Reserves the addresses that containers have. It releases any other, unless that was requested
    /// recently or its holder `is_expected`.
    ///
    /// # Errors
    /// The file cannot be written. Nothing has changed.
    pub(crate) async fn reconcile(
        &self,
        of_containers: Holders,
        is_expected: impl Fn(&Holder) -> bool + Send + 'static,
    ) -> io::Result<()> {
        self.replace(move |entries| entries.retained(of_containers, is_expected, Instant::now()))
            .await
    }

    /// Stores the holders that `change` returns. The change completes even if it is cancelled.
    async fn replace(
        &self,
        change: impl FnOnce(&mut Entries) -> Holders + Send + 'static,
    ) -> io::Result<()> {
        let store = self.clone();
        spawn_blocking(move || store.replace_blocking(change)).await?
    }

    fn replace_blocking(&self, change: impl FnOnce(&mut Entries) -> Holders) -> io::Result<()> {
        let _one_at_a_time = self.writing.lock();
        let holders = change(&mut self.entries.lock());
        if holders != self.holders() {
            reserve::write(&self.path, &serde_json::to_vec(&holders)?)?;
            self.allocator.set_replica_addresses(service_names(&holders));
            self.entries.lock().holders = holders;
        }
        Ok(())
    }
}

impl Entries {
    /// The reservations after [`ReplicaAddressStore::reconcile`].
    fn retained(
        &mut self,
        mut of_containers: Holders,
        is_expected: impl Fn(&Holder) -> bool,
        now: Instant,
    ) -> Holders {
        self.requested.retain(|address, since| {
            now < *since + CREATION_TIMEOUT && !of_containers.contains_key(address)
        });
        for (address, holder) in &self.holders {
            let is_needed =
                of_containers.contains_key(address) || self.requested.contains_key(address);
            if is_needed || is_expected(holder) {
                // The stored holder wins over a label.
                of_containers.insert(*address, holder.clone());
            }
        }
        of_containers
    }
}

/// The reservations after [`ReplicaAddressStore::take_over`].
fn taken_over(mut holders: Holders, successor: &Holder, siblings: &BTreeSet<String>) -> Holders {
    if holders.values().any(|holder| holder == successor) {
        return holders;
    }
    let is_pruned = |holder: &&Holder| {
        successor.is_service(Some(&holder.project), Some(&holder.service))
            && is_numbered_holder(&holder.replica)
            && !siblings.contains(&holder.replica)
    };
    if let Some(pruned) = holders.values().find(is_pruned).cloned() {
        for holder in holders.values_mut().filter(|holder| **holder == pruned) {
            holder.clone_from(successor);
        }
    }
    holders
}

fn service_names(holders: &Holders) -> BTreeMap<IpAddr, String> {
    holders.iter().map(|(address, holder)| (*address, holder.service_name())).collect()
}

/// How long a requested address waits for its container, or for a record that expects one.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_stays_for_its_container_a_recent_request_or_an_expected_replica() {
        let holder = Holder { project: "shop".into(), service: "db".into(), replica: "1".into() };
        let address = IpAddr::from([10, 0, 0, 2]);
        let one = Holders::from([(address, holder)]);
        let none = Holders::new;
        let now = Instant::now();
        let requested = || Entries { holders: one.clone(), requested: [(address, now)].into() };

        assert_eq!(requested().retained(none(), |_| false, now), one);
        assert_eq!(requested().retained(none(), |_| false, now + CREATION_TIMEOUT), none());
        assert_eq!(requested().retained(none(), |_| true, now + CREATION_TIMEOUT), one);

        let mut entries = requested();
        assert_eq!(entries.retained(one.clone(), |_| false, now), one);
        assert_eq!(entries.retained(none(), |_| false, now), none(), "its container is gone");
        assert_eq!(Entries::default().retained(one.clone(), |_| false, now), one, "a lost file");
    }

    #[test]
    fn replica_takes_over_all_addresses_of_one_pruned_replica() {
        let holder = |service: &str, replica: &str| Holder {
            project: "shop".into(),
            service: service.into(),
            replica: replica.into(),
        };
        let holders = |of_db: [&str; 5]| {
            let mut all = vec![holder("cache", "extra-3")];
            all.extend(of_db.map(|replica| holder("db", replica)));
            Holders::from_iter((2..).map(|last| IpAddr::from([10, 0, 0, last])).zip(all))
        };
        let siblings = BTreeSet::from(["only".to_owned(), "extra-2".to_owned()]);
        let successor = holder("db", "only");

        let before = holders(["0123456789abcdef", "extra-2", "extra-3", "extra-4", "extra-3"]);
        let after = holders(["0123456789abcdef", "extra-2", "only", "extra-4", "only"]);
        assert_eq!(taken_over(before, &successor, &siblings), after);
        assert_eq!(taken_over(after.clone(), &successor, &siblings), after, "a repeated request");
    }
}
