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
    use crate::simulation::execution::up;
    use crate::simulation::stacks::{database, with_failure};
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
}
