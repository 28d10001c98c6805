//! Opens the files of the volumes, and reads, hashes and writes their blocks.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};

use super::hash::{BlockHash, BlockHasher};

/// Adjacent blocks share a system call. This many pages stay in the processor's cache.
const BLOCKS_PER_CALL: usize = 32;

/// A range of a file.
#[derive(Clone, Copy)]
pub(super) struct Block {
    pub(super) offset: u64,
    pub(super) length: usize,
}

impl Block {
    fn end(self) -> u64 {
        self.offset + self.length as u64
    }
}

/// Divides the range from `start` to `end` into blocks. The last one may be shorter.
pub(super) fn divide(start: u64, end: u64, block_bytes: usize) -> impl Iterator<Item = Block> {
    (start..end).step_by(block_bytes).map(move |offset| Block {
        offset,
        length: (end - offset).min(block_bytes as u64) as usize,
    })
}

pub(super) fn subdivide(blocks: &[Block], block_bytes: usize) -> Vec<Block> {
    blocks.iter().flat_map(|block| divide(block.offset, block.end(), block_bytes)).collect()
}

pub(super) fn total_bytes(blocks: &[Block]) -> usize {
    blocks.iter().map(|block| block.length).sum()
}

/// Returns `None` for a path that is missing, is no regular file, leaves `root`, or passes through a
/// symbolic link. rsync then handles that path.
pub(super) fn open_regular(root: &File, path: &[u8], access: OFlags) -> Option<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    // Opening a device or a pipe has effects, so the type is checked first.
    let found = openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve);
    let found = File::from(found.ok()?);
    if !found.metadata().ok()?.is_file() {
        return None;
    }
    let same_file = format!("/proc/self/fd/{}", found.as_raw_fd());
    // Without `NONBLOCK`, this would wait for a lease that the service holds.
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
    open(same_file, flags, Mode::empty()).ok().map(File::from)
}

pub(super) fn hash_blocks(
    file: &File,
    blocks: &[Block],
    hasher: &BlockHasher,
) -> io::Result<Vec<BlockHash>> {
    let mut hashes = Vec::with_capacity(blocks.len());
    let longest = blocks.iter().map(|block| block.length).max().unwrap_or_default();
    let mut buffer = vec![0; longest * BLOCKS_PER_CALL];
    for (range, run) in runs(blocks) {
        read_padded(file, range.offset, &mut buffer[..range.length])?;
        let mut start = 0;
        for block in run {
            hashes.push(hasher.hash(&mut buffer[start..start + block.length])?);
            start += block.length;
        }
    }
    Ok(hashes)
}

/// Returns the data of all blocks, joined.
pub(super) fn read_blocks(file: &File, blocks: &[Block]) -> io::Result<Vec<u8>> {
    let mut data = vec![0; total_bytes(blocks)];
    let mut start = 0;
    for (range, _) in runs(blocks) {
        read_padded(file, range.offset, &mut data[start..start + range.length])?;
        start += range.length;
    }
    Ok(data)
}

/// Writes what [`read_blocks`] has returned.
pub(super) fn write_blocks(file: &File, blocks: &[Block], data: &[u8]) -> io::Result<()> {
    let mut start = 0;
    for (range, _) in runs(blocks) {
        file.write_all_at(&data[start..start + range.length], range.offset)?;
        start += range.length;
    }
    Ok(())
}

/// Groups adjacent blocks, and gives each group the range that it covers.
fn runs(blocks: &[Block]) -> impl Iterator<Item = (Block, &[Block])> {
    blocks
        .chunk_by(|first, second| first.end() == second.offset)
        .flat_map(|adjacent| adjacent.chunks(BLOCKS_PER_CALL))
        .map(|run| (Block { offset: run[0].offset, length: total_bytes(run) }, run))
}

/// Pads with zeros, because the file may have shrunk.
fn read_padded(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(length) => filled += length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[filled..].fill(0);
    Ok(())
}
