//! The two sides of the protocol. Each hashes its own blocks, at the same time as the other.
//!
//! | Once for each | Sender | Receiver |
//! |---|---|---|
//! | Session | | Whether it has AES instructions |
//! | | Whether the hash uses AES, and its key | |
//! | File | The size, time and path | Whether it has another version of that file |
//! | Segment | | The hashes of the pages |
//! | | Whether to continue, and the changed pages | The hashes of their pieces |
//! | | The changed pieces, and their data | |
//! | Session | An empty message | |
//!
//! Blocks are named by their positions in a list that each side computes, so no offset is sent.

use std::fs::File;
use std::io::{self, Write};

use rustix::fs::{OFlags, Timestamps, futimens};

use super::blocks::{
    Block, divide, hash_blocks, open_regular, read_blocks, subdivide, total_bytes, write_blocks,
};
use super::hash::{BlockHasher, HASH_BYTES, KEY_BYTES, has_aes_instructions, random_key};
use super::wire::{Channel, FileVersion};

/// Each round trip covers one segment, which bounds the memory.
const SEGMENT_BYTES: usize = 64 << 20;
const PAGE_BYTES: usize = 8192;
/// A changed page is compared again in pieces, because a database changes only a few of its rows.
const PIECE_BYTES: usize = 512;

/// Offers those of the `paths` that are still regular files below `root`.
pub(super) fn send<'a>(
    channel: &mut Channel,
    root: &File,
    paths: impl IntoIterator<Item = &'a [u8]>,
) -> io::Result<()> {
    let uses_aes = channel.read_flag()? && has_aes_instructions();
    let key = random_key()?;
    channel.write_flag(uses_aes)?;
    channel.write(&key)?;
    let hasher = BlockHasher::new(&key, uses_aes)?;
    for path in paths {
        let Some(file) = open_regular(root, path, OFlags::RDONLY) else { continue };
        // The time precedes all reads, so the next pass notices a write during this one.
        let version = FileVersion::from_metadata(&file.metadata()?);
        channel.write_offer(version, path)?;
        if channel.read_flag()? {
            send_changes(channel, &hasher, &file, version.size)?;
        }
    }
    channel.write(&[])
}

fn send_changes(
    channel: &mut Channel,
    hasher: &BlockHasher,
    file: &File,
    size: u64,
) -> io::Result<()> {
    let mut changed_bytes = 0;
    for segment in divide(0, size, SEGMENT_BYTES) {
        let pages = subdivide(&[segment], PAGE_BYTES);
        let (positions, pages) = find_changed(channel, hasher, file, &pages)?;
        changed_bytes += total_bytes(&pages) as u64;
        // rsync compresses faster, so it gets a file that is mostly new, such as a reused log segment.
        let continues = changed_bytes <= size / 2;
        channel.write_flag(continues)?;
        if !continues {
            break;
        }
        channel.write_selection(&positions)?;
        if pages.is_empty() {
            continue;
        }
        let pieces = subdivide(&pages, PIECE_BYTES);
        let (positions, pieces) = find_changed(channel, hasher, file, &pieces)?;
        channel.write_selection(&positions)?;
        channel.write_compressed(&read_blocks(file, &pieces)?)?;
    }
    Ok(())
}

/// Reads the receiver's hashes, and returns the blocks that differ, and their positions.
fn find_changed(
    channel: &mut Channel,
    hasher: &BlockHasher,
    file: &File,
    blocks: &[Block],
) -> io::Result<(Vec<u32>, Vec<Block>)> {
    let originals = hash_blocks(file, blocks, hasher)?;
    let copies = channel.read_exactly(blocks.len() * HASH_BYTES)?;
    let (copies, _) = copies.as_chunks::<HASH_BYTES>();
    let mut positions = Vec::new();
    let mut changed = Vec::new();
    for (position, block) in blocks.iter().enumerate() {
        if originals[position] != copies[position] {
            positions.push(position as u32);
            changed.push(*block);
        }
    }
    Ok((positions, changed))
}

/// Updates existing files below `root`, and writes an rsync pattern for each to `patterns`. Such a
/// file has the size and the time of the original, so rsync skips its contents.
pub(super) fn receive(
    channel: &mut Channel,
    root: &File,
    patterns: &mut impl Write,
) -> io::Result<()> {
    channel.write_flag(has_aes_instructions())?;
    let uses_aes = channel.read_flag()?;
    let hasher = BlockHasher::new(&channel.read_exactly(KEY_BYTES)?, uses_aes)?;
    while let Some((version, path)) = channel.read_offer()? {
        let Some(file) = open_regular(root, &path, OFlags::RDWR) else {
            channel.write_flag(false)?;
            continue;
        };
        let differs = FileVersion::from_metadata(&file.metadata()?) != version;
        channel.write_flag(differs)?;
        if differs && receive_changes(channel, &hasher, &file, version)? {
            patterns.write_all(&rsync_pattern(&path))?;
        }
    }
    Ok(())
}

/// Returns whether the file is up to date. Otherwise it is empty, so that rsync searches nothing.
fn receive_changes(
    channel: &mut Channel,
    hasher: &BlockHasher,
    file: &File,
    version: FileVersion,
) -> io::Result<bool> {
    file.set_len(version.size)?;
    for segment in divide(0, version.size, SEGMENT_BYTES) {
        let pages = subdivide(&[segment], PAGE_BYTES);
        channel.write(hash_blocks(file, &pages, hasher)?.as_flattened())?;
        if !channel.read_flag()? {
            file.set_len(0)?;
            return Ok(false);
        }
        let pages = channel.read_selection(&pages)?;
        if pages.is_empty() {
            continue;
        }
        let pieces = subdivide(&pages, PIECE_BYTES);
        channel.write(hash_blocks(file, &pieces, hasher)?.as_flattened())?;
        let pieces = channel.read_selection(&pieces)?;
        write_blocks(file, &pieces, &channel.read_compressed(total_bytes(&pieces))?)?;
    }
    // libfuse 2 ignores a call that sets only one time.
    let times = Timestamps { last_access: version.modified, last_modification: version.modified };
    futimens(file, &times)?;
    Ok(true)
}

/// A line that matches the path. A wildcard stands for each byte that could have a meaning there.
fn rsync_pattern(path: &[u8]) -> Vec<u8> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_/.-".contains(&byte);
    let mut pattern = b"/".to_vec();
    for &byte in path.strip_prefix(b"./").unwrap_or(path) {
        pattern.push(if is_plain(byte) { byte } else { b'?' });
    }
    pattern.push(b'\n');
    pattern
}
