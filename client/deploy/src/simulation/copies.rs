//! Models the entries of copied files, with their types, permissions and contents.

use std::collections::BTreeMap;
use std::io;

use crate::files::comparison::{DIRECTORY, LINK, Permissions, REGULAR};

/// One upload, by path.
#[derive(Clone, Debug)]
pub(super) struct CopiedFiles {
    /// Types and permissions.
    entries: BTreeMap<String, (u32, Permissions)>,
    contents: BTreeMap<String, String>,
}

impl CopiedFiles {
    pub(super) fn unpack(archive: &str) -> io::Result<Self> {
        let private = Permissions { mode: 0o700, owner: (0, 0) };
        let mut entries = BTreeMap::from([(".".into(), (DIRECTORY, private))]);
        let mut contents = BTreeMap::new();
        for entry in tar::Archive::new(archive.as_bytes()).entries()? {
            let entry = entry?;
            let header = entry.header().clone();
            let file_type = match header.entry_type() {
                tar::EntryType::Directory => DIRECTORY,
                tar::EntryType::Symlink => LINK,
                _ => REGULAR,
            };
            let owner = (header.uid()? as u32, header.gid()? as u32);
            let permissions = Permissions { mode: header.mode()?, owner };
            let path = header.path()?.display().to_string();
            entries.insert(path.clone(), (file_type, permissions));
            contents.insert(path, io::read_to_string(entry)?);
        }
        Ok(Self { entries, contents })
    }

    pub(super) fn content(&self, path: &str) -> Option<&str> {
        self.contents.get(path).map(String::as_str)
    }

    /// The listing of `paths`, unless one is missing.
    pub(super) fn inspect(&self, paths: &str) -> Option<String> {
        let found = paths.split_terminator('\0').map(|path| {
            let (file_type, Permissions { mode, owner: (user, group) }) = self.entries.get(path)?;
            Some(format!("{:x} {user} {group}\n", file_type | mode))
        });
        found.collect()
    }

    pub(super) fn set_permissions(&mut self, paths: &str, mode: &str, owner: &str) -> Option<()> {
        let mode = u32::from_str_radix(mode, 8).ok()?;
        let (user, group) = owner.split_once(':')?;
        let owner = (user.parse().ok()?, group.parse().ok()?);
        for path in paths.split_terminator('\0') {
            self.entries.get_mut(path)?.1 = Permissions { mode, owner };
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use crate::simulation::execution::{succeeds, up};
    use crate::simulation::outcome::Command;
    use crate::simulation::project::File;
    use crate::simulation::stacks::{database, failing_over, with, with_failure};
    use crate::simulation::state::State;
    use crate::simulation::with_paused_clock;

    fn listings(state: &mut State) -> Vec<String> {
        state.docker("h2").copies.values().filter_map(|copy| copy.inspect("0\0")).collect()
    }

    #[test]
    fn permissions_are_corrected_in_place_and_a_rollback_undoes_that() {
        with_paused_clock(async {
            let mut state = up(&State::new(), database("one")).await.state;
            for copy in state.docker("h2").copies.values_mut() {
                copy.set_permissions("0\0", "600", "7:7");
            }
            let mut failed = up(&state, with_failure(database("one"))).await;
            assert_eq!(listings(&mut failed.state), ["8180 7 7\n"], "{}", failed.output);
            let mut corrected = up(&state, database("one")).await;
            assert_eq!(listings(&mut corrected.state), ["8124 0 0\n"], "{}", corrected.output);
            assert!(!corrected.output.contains("replace"), "{}", corrected.output);
        });
    }

    #[test]
    fn rerun_replaces_a_container_whose_files_are_missing() {
        with_paused_clock(async {
            let mut state = up(&State::new(), database("one")).await.state;
            state.docker("h2").copies.clear();
            let mut repaired = up(&state, database("one")).await;
            assert_eq!(listings(&mut repaired.state), ["8124 0 0\n"], "{}", repaired.output);
        });
    }

    /// The mode and the content of the file that the standby on h2 mounts.
    fn standbys_file(state: &State) -> (String, &str) {
        let host = &state.hosts["h2"];
        let [standby] = &host.containers[..] else { panic!("{:?}", host.containers) };
        assert!(standby.is_standby());
        let (directory, name) = standby.spec.binds["/app.conf"].rsplit_once('/').expect("a path");
        let copy = &host.copies[directory];
        let listing = copy.inspect(&format!("{name}\0")).expect("the file");
        (listing[..4].to_owned(), copy.content(name).expect("the file"))
    }

    #[test]
    fn a_standby_follows_its_files() -> std::io::Result<()> {
        let directory = tempfile::Builder::new().prefix("ovt-copies").tempdir()?;
        let source = directory.path().join("app.conf");
        fs::write(&source, "text")?;
        let mount = json!({"type": "bind", "source": "./app.conf", "target": "/app.conf", "read_only": true});
        let config = with(failing_over("one"), "volumes", json!([mount]));
        let file = File::in_directory(directory.path(), config);
        with_paused_clock(async {
            fs::set_permissions(&source, fs::Permissions::from_mode(0o600))?;
            let first = succeeds(&State::new(), Command::Save, &file).await.state;
            assert_eq!(standbys_file(&first), ("8180".into(), "text"));

            fs::set_permissions(&source, fs::Permissions::from_mode(0o644))?;
            let mut widened = succeeds(&first, Command::Up, &file).await.state;
            assert_eq!(standbys_file(&widened), ("81a4".into(), "text"));

            widened.docker("h2").copies.clear();
            let repaired = succeeds(&widened, Command::Up, &file).await.state;
            assert_eq!(standbys_file(&repaired), ("81a4".into(), "text"));
            assert_eq!(repaired.starts()[0], first.starts()[0], "the replica was replaced");
            Ok(())
        })
    }
}
