//! Decides whether the file system of the new host can hold the volumes.

use api::error::Failure;
use serde::Deserialize;

/// What must stay free on the new host, for the services to start.
const RESERVE_KIB: u64 = 64 << 10;
const RESERVE_INODES: u64 = 100;

/// The output of the operation `MeasureVolumes`.
#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct Measurement {
    pub(super) used_kib: u64,
    /// The size with the holes of sparse files.
    pub(super) apparent_kib: u64,
    pub(super) files: u64,
    free_kib: u64,
    /// `None` if the file system has no limit.
    free_inodes: Option<u64>,
    pub(super) time_decimals: u16,
    /// The earliest and the latest modification time of the files.
    modified_unix_seconds: [i64; 2],
    /// The earliest and the latest time that the file system can store.
    storable_unix_seconds: [i64; 2],
    /// The user, the group and the octal digits of the mode that a file has after `chown` and
    /// `chmod`, unless those take effect.
    forced_permissions: Option<[u32; 3]>,
    pub(super) ignores_case: bool,
    pub(super) has_rsync: bool,
    /// Whether the helper has `overlayd patch-blocks`.
    pub(super) can_patch: bool,
}

/// Fails unless the data of `size`, on `source`, fits in place of that of `room`, on `target`.
pub(super) fn check_capacity(
    size: &Measurement,
    room: &Measurement,
    source: &str,
    target: &str,
) -> Result<(), Failure> {
    let hint = "delete files from the disk of Docker's volumes there, or choose another node";
    let needed_kib = size.used_kib.saturating_add(RESERVE_KIB);
    let available_kib = room.free_kib.saturating_add(room.used_kib);
    if needed_kib > available_kib {
        return Err(Failure::new(format!("{target} has too little space"))
            .because_of(format!(
                "the move needs {} MiB, and {} MiB are free",
                needed_kib >> 10,
                available_kib >> 10
            ))
            .hint(hint));
    }
    let needed_inodes = size.files.saturating_add(RESERVE_INODES);
    let available_inodes = room.free_inodes.unwrap_or(u64::MAX).saturating_add(room.files);
    if needed_inodes > available_inodes {
        return Err(Failure::new(format!("{target} has too few inodes"))
            .because_of(format!("the move needs {needed_inodes}, and {available_inodes} are free"))
            .hint(hint));
    }
    let [earliest, latest] = room.storable_unix_seconds;
    let storable = earliest..=latest;
    if let Some(time) = size.modified_unix_seconds.iter().find(|time| !storable.contains(*time)) {
        return Err(Failure::new(format!("{target} cannot store the time of a file"))
            .because_of(format!(
                "the file was modified at Unix time {time}, and the file system stores \
                 {earliest} to {latest}"
            ))
            .hint(format!(
                "list such files on {source} with `find PATH -newermt @{latest} -o ! -newermt \
                 @{earliest}`, and correct them with `touch`; or choose another node"
            )));
    }
    if let Some([user, group, mode]) = room.forced_permissions
        && room.forced_permissions != size.forced_permissions
    {
        return Err(Failure::new(format!("{target} cannot store the owners and modes of files"))
            .because_of(format!(
                "after `chown 1:1` and `chmod 604`, a file in a volume there has {user}:{group} \
                 and {mode}"
            ))
            .hint(
                "put Docker's volumes there on a file system such as ext4, or choose another node",
            ));
    }
    Ok(())
}
