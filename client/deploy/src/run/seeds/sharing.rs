//! Tells a seed on a file system that the hosts share from a copy of it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use api::error::Failure;

use crate::files::seeds::change_time;
use crate::host::Host;
use crate::model::{SeedCopy, SeedSource};

/// Whether the `copy` at `path` on `host` is the `source` at `local` itself.
///
/// Hosts that were cloned from one disk have equal inodes and file system IDs too. They differ in
/// the `ctime` of whatever was written since.
pub(super) async fn is_shared(
    host: &Host,
    path: &str,
    copy: &SeedCopy,
    local: &Path,
    source: &SeedSource,
) -> Result<bool, Failure> {
    if !copy.has_inode_of(source) {
        return Ok(false);
    }
    let mut suffixes = source.edits(&copy.record);
    suffixes.extend(source.digests.iter().flat_map(|digests| digests.keys().cloned()));
    let suffixes = suffixes.iter().map(|suffix| existing_prefix(local, suffix).into()).collect();
    // A service may write meanwhile.
    let before = last_change(local, &suffixes);
    let on_host = host.last_change(path, &suffixes).await?;
    Ok((before..=last_change(local, &suffixes)).contains(&on_host))
}

/// The longest part of `suffix` that exists in `local`. A deletion changes the time of that.
fn existing_prefix<'a>(local: &Path, mut suffix: &'a str) -> &'a str {
    while !Path::new(&join(local, suffix)).exists()
        && let Some((parent, _)) = suffix.rsplit_once('/')
    {
        suffix = parent;
    }
    suffix
}

fn last_change(local: &Path, suffixes: &BTreeSet<String>) -> Option<SystemTime> {
    suffixes.iter().filter_map(|suffix| change_time(join(local, suffix).as_ref())).max()
}

fn join(local: &Path, suffix: &str) -> String {
    format!("{}{suffix}", local.display())
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use super::*;

    #[test]
    fn a_deleted_file_is_dated_by_its_nearest_directory() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        fs::create_dir(directory.path().join("site"))?;
        fs::write(directory.path().join("site/index"), "page")?;
        for (suffix, expected) in
            [("/site/index", "/site/index"), ("/site/old/index", "/site"), ("/old", "")]
        {
            assert_eq!(existing_prefix(directory.path(), suffix), expected);
        }
        Ok(())
    }
}
