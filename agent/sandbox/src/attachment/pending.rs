//! Detaches that the agent has not yet carried out: one marker file each in `<run-dir>/detach`.
//!
//! The agent's bind mount keeps a namespace alive after its container has exited, so the agent
//! cannot detect the exit itself. It reads the markers at startup and periodically. A plugin that
//! creates the same attachment again completes its pending detach first. A reboot clears both the
//! run directory and the endpoints.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use api::client::Client;

use super::{Attachment, Plugin};

/// A pending detach: the agent must remove this node's endpoints that have all these labels.
#[derive(Debug)]
pub struct PendingDetach {
    path: PathBuf,
    /// The labels of the attachment.
    pub labels: BTreeMap<String, String>,
}

impl PendingDetach {
    /// The marker for an attachment. It does not exist until it is written.
    pub fn for_attachment(attachment: &Attachment, client: &Client) -> Self {
        Self::in_dir(attachment, client.socket().parent().unwrap_or(Path::new("/")))
    }

    fn in_dir(attachment: &Attachment, run_dir: &Path) -> Self {
        let Attachment { plugin, network, container, ifname } = attachment;
        let name = [plugin.word(), network, container, ifname].join(":");
        Self { path: run_dir.join(DIRECTORY).join(name), labels: attachment.labels() }
    }

    /// Lists the existing markers.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn all(run_dir: &Path) -> io::Result<Vec<Self>> {
        let entries = match std::fs::read_dir(run_dir.join(DIRECTORY)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut all = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            let name = name.to_string_lossy();
            let [word, rest @ ..] = &name.split(':').collect::<Vec<_>>()[..] else { continue };
            let plugin = Plugin::ALL.into_iter().find(|plugin| plugin.word() == *word);
            if let (Some(plugin), [network, container, ifname]) = (plugin, rest) {
                let [network, container, ifname] =
                    [network, container, ifname].map(|part| (*part).to_owned());
                let attachment = Attachment { plugin, network, container, ifname };
                all.push(Self::in_dir(&attachment, run_dir));
            }
        }
        Ok(all)
    }

    /// Creates the marker file. Does nothing without a run directory, because then no agent has
    /// endpoints.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(&self) -> io::Result<()> {
        let directory = self.path.parent().expect("it is in a directory");
        if !directory.parent().is_some_and(Path::is_dir) {
            return Ok(());
        }
        std::fs::create_dir_all(directory)?;
        std::fs::write(&self.path, [])
    }

    /// Whether the marker file exists.
    pub fn is_written(&self) -> bool {
        self.path.exists()
    }

    /// Removes the marker file after the detach has completed.
    ///
    /// # Errors
    /// It cannot be removed.
    pub fn settle(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    /// Removes all markers and their directory.
    ///
    /// # Errors
    /// They cannot be removed.
    pub fn forget_all(run_dir: &Path) -> io::Result<()> {
        match std::fs::remove_dir_all(run_dir.join(DIRECTORY)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Whether this detach applies to an endpoint with these labels.
    pub fn applies_to(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

const DIRECTORY: &str = "detach";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_is_read_back_and_matches_only_its_attachment() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let attachment = |container: &str| Attachment {
            plugin: Plugin::Netavark,
            network: "app-net".into(),
            container: container.into(),
            ifname: "eth0".into(),
        };
        assert!(PendingDetach::all(dir.path()).expect("none yet").is_empty());
        let note = PendingDetach::in_dir(&attachment("c1"), dir.path());
        note.write().expect("writable");
        let all = PendingDetach::all(dir.path()).expect("readable");
        assert_eq!(all.len(), 1);
        let mut labels = attachment("c1").labels();
        labels.insert("mine".into(), "too".into());
        assert!(all[0].applies_to(&labels));
        assert!(!all[0].applies_to(&attachment("c2").labels()));
        assert!(!all[0].applies_to(&BTreeMap::new()));
        all[0].settle().expect("removable");
        all[0].settle().expect("twice is once");
        assert!(!note.is_written());
        note.write().expect("writable");
        PendingDetach::forget_all(dir.path()).expect("removable");
        PendingDetach::forget_all(dir.path()).expect("twice is once");
        assert_eq!(std::fs::read_dir(dir.path()).expect("readable").count(), 0);
    }

    #[test]
    fn no_marker_is_written_without_a_run_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [network, container, ifname] = ["n", "c", "eth0"].map(str::to_owned);
        let attachment = Attachment { plugin: Plugin::Cni, network, container, ifname };
        let note = PendingDetach::in_dir(&attachment, &dir.path().join("no"));
        note.write().expect("nothing to do");
        assert!(!note.is_written() && !dir.path().join("no").exists());
    }
}
