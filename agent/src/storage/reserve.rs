//! A file that holds disk space, so that the local state can be rewritten on a full disk. A
//! container could otherwise not restart, because each start attaches a new endpoint.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use super::data_dir::write_whole;
use super::space;

/// As [`write_whole`], but borrows the space from the reserve beside `path` if the disk is full.
pub(super) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut result = write_whole(path, bytes);
    let Ok(reserve) = open(path) else { return result };
    let size = reserve.metadata().map_or(0, |metadata| metadata.len());
    let mut left = size;
    // Another program can take the released space first.
    while left > 0 && result.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull) {
        left = left.saturating_sub(bytes.len() as u64 + BLOCK_BYTES);
        reserve.set_len(left)?;
        reserve.sync_all()?;
        result = write_whole(path, bytes);
    }
    let wanted =
        if size < SIZE_BYTES && space::has_room(path, SIZE_BYTES) { SIZE_BYTES } else { size };
    // Some file systems allocate a range only as a whole. A later write retries a failure.
    for end in [left + (wanted - left) / 2, wanted].into_iter().filter(|end| *end > left) {
        let _ = fallocate(&reserve, FallocateFlags::empty(), 0, end);
    }
    result
}

fn open(sibling: &Path) -> io::Result<File> {
    let path = sibling.with_file_name("reserve");
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

const SIZE_BYTES: u64 = 2 << 20;
const BLOCK_BYTES: u64 = 4 << 10;
