//! The host-local state in `<data-dir>/local`: sandboxes, uplink slots and held ports. It is never
//! replicated.

mod format;
mod legacy;
mod load;
#[cfg(test)]
mod release_tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::error::Failure;
use desired::local::PersistentState;

use super::reserve;

/// The host-local state. It is stored as one file, and can be watched.
#[derive(Debug)]
pub(crate) struct LocalStore {
    path: PathBuf,
    /// Whether the last write failed.
    last_write_failed: AtomicBool,
    current: tokio::sync::watch::Sender<Arc<PersistentState>>,
}

impl LocalStore {
    /// Reads the file, or converts the `local.redb` beside it; the state is empty if
    /// neither exists. `mounted` names the sandboxes whose namespaces are mounted on this host.
    ///
    /// # Errors
    /// A file cannot be read, was written by a newer overlayd, or is damaged while a mounted
    /// sandbox depends on it.
    pub(crate) fn open(path: &Path, mounted: &[String]) -> Result<Self, Failure> {
        let persisted = load::load(path, mounted)?;
        let current = tokio::sync::watch::Sender::new(Arc::new(persisted));
        Ok(Self { path: path.to_owned(), last_write_failed: AtomicBool::new(false), current })
    }

    /// If the last write failed, retries it and returns the error if it still fails.
    pub(crate) fn retry_failed_write(&self) -> Option<LocalStoreError> {
        let mut error = None;
        if self.last_write_failed.load(Ordering::Relaxed) {
            // Holding the watch's lock excludes concurrent updates.
            self.current.send_if_modified(|current| {
                error = self.save(current).err();
                false
            });
        }
        error
    }

    /// The current state.
    pub(crate) fn state(&self) -> Arc<PersistentState> {
        self.current.borrow().clone()
    }

    /// Watches the state.
    pub(crate) fn watch(&self) -> tokio::sync::watch::Receiver<Arc<PersistentState>> {
        self.current.subscribe()
    }

    /// Applies a change and stores it durably before any reader sees it.
    ///
    /// # Errors
    /// The write fails. Nothing has changed.
    pub(crate) fn update(
        &self,
        change: impl FnOnce(&mut PersistentState),
    ) -> Result<(), LocalStoreError> {
        let mut result = Ok(());
        self.current.send_if_modified(|current| {
            let mut next = PersistentState::clone(current);
            change(&mut next);
            if next == **current {
                return false;
            }
            result = self.save(&next);
            let saved = result.is_ok();
            if saved {
                *current = Arc::new(next);
            }
            saved
        });
        result
    }

    /// Rewrites the whole state. It is small, because a host has only hundreds of endpoints.
    fn save(&self, persisted: &PersistentState) -> Result<(), LocalStoreError> {
        let written = reserve::write(&self.path, &format::encode(persisted));
        self.last_write_failed.store(written.is_err(), Ordering::Relaxed);
        Ok(written?)
    }
}

/// The state file cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("cannot write the local state file")]
pub(crate) struct LocalStoreError(#[from] io::Error);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::process::Command;

    use desired::local::{EngineEndpoint, EngineInterface, LocalEndpoint};
    use gossip::service::Protocol;
    use gossip::{EndpointId, NetworkId};
    use keeper::ports::HostPort;
    use keeper::process::Process;

    use super::*;

    /// A 1 MiB file system that is unmounted on drop.
    struct Small(tempfile::TempDir);

    impl Small {
        fn mount() -> Self {
            let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
            let mount = ["-t", "tmpfs", "-o", "size=1m", "ovt-small"];
            let mounted = Command::new("mount").args(mount).arg(dir.path()).status();
            assert!(mounted.is_ok_and(|status| status.success()), "cannot mount a tmpfs");
            Self(dir)
        }
    }

    impl Drop for Small {
        fn drop(&mut self) {
            let done = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
            assert!(done.is_ok_and(|status| status.success()));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_full_disk_refuses_changes_until_there_is_room() {
        let small = Small::mount();
        let [path, rest] = ["local", "rest"].map(|name| small.0.path().join(name));
        let store = LocalStore::open(&path, &[]).expect("a new file");
        // This change needs more space than the file already occupies.
        let change = |store: &LocalStore, vni: u32| {
            store.update(|persisted| {
                persisted.uplinks.extend((vni..vni + 9_000).map(|vni| (vni, 1)))
            })
        };
        assert!(std::fs::write(&rest, vec![0; 2 << 20]).is_err(), "it is full");
        for _ in 0..2 {
            assert!(change(&store, 1).is_err() && store.state().uplinks.is_empty());
        }
        std::fs::remove_file(&rest).expect("ours");
        change(&store, 1).expect("there is room");
        assert!(store.retry_failed_write().is_none());
        drop(store);
        assert_eq!(LocalStore::open(&path, &[]).expect("ours").state().uplinks.len(), 9_000);
    }

    #[test]
    fn the_state_survives_a_restart() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let path = temp.path().join("local");
        let id = EndpointId::from_bytes([7; 16]);
        let endpoint = LocalEndpoint {
            sandbox: "s".into(),
            ifname: "eth0".into(),
            default_route: true,
            process: Some(Process { pid: 1, start_ticks: 2, boot: [3; 16] }),
        };
        let port = |port, address| HostPort { protocol: Protocol::Udp, port, address };
        let held = [port(53, None), port(53, Some([192, 0, 2, 1].into()))];
        let store = LocalStore::open(&path, &[]).expect("a new file");
        store
            .update(|persisted| {
                persisted.endpoints.insert(id, endpoint.clone());
                assert_eq!(
                    (persisted.take_uplink(9), persisted.take_uplink(8)),
                    (Some(0), Some(1))
                );
                persisted.held.extend(held);
                let addresses = vec!["172.18.0.2/16".parse().expect("an address")];
                let elsewhere = Some(EngineInterface { ifname: "eth1".into(), addresses });
                let engine = EngineEndpoint {
                    key: "/x".into(),
                    mounted: true,
                    elsewhere,
                    daemon: Some(Process { pid: 7, start_ticks: 8, boot: [9; 16] }),
                };
                persisted.engines.insert(id, engine);
                persisted.given.insert(id, "/run/netns/s".into());
                persisted.name_servers.insert("s".into(), vec![[192, 0, 2, 53].into()]);
                persisted.docker_networks.insert("d".into(), NetworkId::from_bytes([1; 16]));
            })
            .expect("a disk");
        let before = store.state();
        drop(store);
        let store = LocalStore::open(&path, &[]).expect("our own file");
        assert_eq!(store.state(), before);
        store
            .update(|persisted| {
                persisted.endpoints = Default::default();
                persisted.engines.clear();
                persisted.given.clear();
                persisted.docker_networks.clear();
                persisted.held.remove(&held[0]);
            })
            .expect("a disk");
        drop(store);
        let persisted = LocalStore::open(&path, &[]).expect("our own file").state();
        assert_eq!((persisted.endpoints.len(), persisted.uplinks.len()), (0, 2));
        assert!(
            persisted.engines.is_empty()
                && persisted.given.is_empty()
                && persisted.docker_networks.is_empty()
        );
        assert_eq!(persisted.held, BTreeSet::from([held[1]]));
    }

    #[test]
    fn a_slot_that_was_given_back_is_used_again() {
        let mut persisted = PersistentState::default();
        let slots = [1, 2, 1].map(|vni| persisted.take_uplink(vni));
        assert_eq!(slots, [Some(0), Some(1), Some(0)]);
        persisted.uplinks.remove(&1);
        assert_eq!(persisted.take_uplink(3), Some(0));
    }
}
