//! Loads this host's state at startup: migrates `local.redb`, and handles damaged files.
//!
//! A migration merges `local.redb` into `local`, writes that atomically, and only then renames
//! `local.redb` to `local.redb.migrated`. The merge is idempotent, so the next start completes a
//! migration that a crash or a full disk interrupted.
//!
//! A damaged file is kept as `NAME.damaged`, unless a mounted sandbox is missing from the state
//! that could be read. Starting without that sandbox would disconnect its endpoints, so the agent
//! exits instead and the data plane keeps running.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use api::error::Failure;
use desired::local::PersistentState;
use gossip::net::keep_damaged;
use tracing::{info, warn};

use super::format::{self, FormatError};
use super::legacy;
use crate::storage::data_dir::write_whole;

/// Returns the state stored at `path`. `mounted` names the sandboxes whose namespaces are mounted
/// on this host.
pub(super) fn load(path: &Path, mounted: &[String]) -> Result<PersistentState, Failure> {
    let legacy_path = legacy_path(path);
    let mut damaged = Vec::new();
    let current = read(path, format::decode, &mut damaged)?;
    let legacy = read(&legacy_path, legacy::decode, &mut damaged)?;
    let migrates = legacy.is_some();
    let persisted = match (current, legacy) {
        (Some(current), Some(legacy)) => merge(current, legacy),
        (current, legacy) => current.or(legacy).unwrap_or_default(),
    };

    let unknown = mounted.iter().filter(|name| persisted.endpoints.inside(name).next().is_none());
    if let (Some(file), unknown @ 1..) = (damaged.first(), unknown.count()) {
        return Err(file.refusal(unknown));
    }
    for DamagedFile { path, why } in damaged {
        let copy = keep_damaged(&path).map_err(|error| io_failure("rename", &path, &error))?;
        warn!(copy = %copy.display(), why, "set a damaged state file aside; no running endpoint depends on it");
    }
    if migrates {
        let copy = legacy_path.with_added_extension("migrated");
        let written = write_whole(path, &format::encode(&persisted));
        match written.and_then(|()| fs::rename(&legacy_path, &copy)) {
            Ok(()) => info!(copy = %copy.display(), "migrated local.redb"),
            // Only warn, because a member must keep running on a full disk.
            Err(error) => warn!(%error, "local.redb was read; the next start migrates it"),
        }
    }
    Ok(persisted)
}

fn legacy_path(path: &Path) -> PathBuf {
    path.with_added_extension("redb")
}

struct DamagedFile {
    path: PathBuf,
    why: String,
}

impl DamagedFile {
    fn refusal(&self, sandboxes: usize) -> Failure {
        let path = self.path.display();
        Failure::new(format!("{path} is damaged"))
            .because_of(self.why.clone())
            .because_of(format!(
                "starting without it would disconnect running sandboxes ({sandboxes} on this host)"
            ))
            .hint(format!(
                "they keep running without the agent. Put back an intact copy of the file, or disconnect them: \
                 mv {path} {path}.damaged, start the agent, and restart the endpoints that overlayd status lists"
            ))
    }
}

/// Returns `None` for a missing file, and for a damaged one, which it adds to `damaged`.
fn read(
    path: &Path,
    decode: fn(&[u8]) -> Result<PersistentState, FormatError>,
    damaged: &mut Vec<DamagedFile>,
) -> Result<Option<PersistentState>, Failure> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_failure("read", path, &error)),
    }
    match decode(&bytes) {
        Ok(persisted) => Ok(Some(persisted)),
        Err(FormatError::Damaged(why)) => {
            damaged.push(DamagedFile { path: path.to_owned(), why });
            Ok(None)
        }
        Err(error @ FormatError::Newer { .. }) => {
            let path = path.display();
            Err(Failure::new(format!("cannot read {path}")).because(&error).hint(format!(
                "install the newer overlayd that wrote it. If none ever ran here, the file is damaged: \
                 mv {path} {path}.damaged starts without this host's endpoints"
            )))
        }
    }
}

fn io_failure(action: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("cannot {action} {}", path.display()))
        .because(error)
        .hint("check that its file system is healthy and writable: dmesg, findmnt")
}

/// Adds the entries that only `legacy` has.
///
/// Either file can be the stale one, if agents that knew only one of them have taken turns. A stale
/// endpoint has no record, so the agent removes it at startup. Held ports are not merged: a stale
/// port would take another process's traffic, and the keeper reports its ports again.
fn merge(mut current: PersistentState, legacy: PersistentState) -> PersistentState {
    for (id, endpoint) in legacy.endpoints.iter() {
        if !current.endpoints.contains_key(id) {
            current.endpoints.insert(*id, endpoint.clone());
            current.engines.extend(legacy.engines.get(id).map(|engine| (*id, engine.clone())));
            current.given.extend(legacy.given.get(id).map(|path| (*id, path.clone())));
        }
    }
    for (docker_id, network) in legacy.docker_networks {
        current.docker_networks.entry(docker_id).or_insert(network);
    }
    for (vni, slot) in legacy.uplinks {
        if !current.uplinks.values().any(|taken| *taken == slot) {
            current.uplinks.entry(vni).or_insert(slot);
        }
    }
    current
}

/// The read limit for either state file, far above what tens of thousands of endpoints need. A
/// longer file fails to decode.
const MAX_FILE_BYTES: u64 = 256 << 20;
