//! Runs each side against recorded messages, or against the other side. `tests/patch_blocks.rs` runs
//! the binary.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, symlink};
use std::thread;

use rustix::fs::{FileType, Mode, OFlags, Timespec, mknodat};
use tempfile::TempDir;

use super::blocks::open_regular;
use super::hash::{BlockHasher, KEY_BYTES};
use super::session::{receive, send};
use super::wire::{Channel, FileVersion};

const PAGE: usize = 8192;
const OLD: [u8; PAGE + 600] = [7; _];

/// A directory with the file `file`.
fn volume(contents: &[u8]) -> io::Result<(TempDir, File)> {
    let directory = tempfile::Builder::new().prefix("ovt-").tempdir()?;
    fs::write(directory.path().join("file"), contents)?;
    let root = File::open(directory.path())?;
    Ok((directory, root))
}

/// A channel whose peer has written these messages, and never reads.
fn recorded(messages: impl FnOnce(&mut Channel) -> io::Result<()>) -> io::Result<Channel> {
    let mut input = tempfile::tempfile()?;
    messages(&mut Channel::new(tempfile::tempfile()?, input.try_clone()?))?;
    input.rewind()?;
    Ok(Channel::new(input, tempfile::tempfile()?))
}

fn connected() -> io::Result<(Channel, Channel)> {
    let (first_input, second_output) = io::pipe()?;
    let (second_input, first_output) = io::pipe()?;
    let channel = |input: OwnedFd, output: OwnedFd| Channel::new(input.into(), output.into());
    Ok((
        channel(first_input.into(), first_output.into()),
        channel(second_input.into(), second_output.into()),
    ))
}

/// Offers a version of [`OLD`], continues with `messages`, and returns what becomes of the file.
fn receive_recorded(
    messages: impl FnOnce(&mut Channel) -> io::Result<()>,
) -> io::Result<(io::Result<()>, Vec<u8>)> {
    let (directory, root) = volume(&OLD)?;
    let mut channel = recorded(|sender| {
        sender.write_flag(true)?;
        sender.write(&[0; KEY_BYTES])?;
        let modified = Timespec { tv_sec: 1, tv_nsec: 0 };
        sender.write_offer(FileVersion { size: OLD.len() as u64, modified }, b"./file")?;
        sender.write_flag(true)?;
        messages(sender)?;
        sender.write(&[])
    })?;
    let result = receive(&mut channel, &root, &mut io::sink());
    Ok((result, fs::read(directory.path().join("file"))?))
}

fn receive_blocks(
    pages: &[u32],
    pieces: &[u32],
    data_bytes: usize,
) -> io::Result<(io::Result<()>, Vec<u8>)> {
    receive_recorded(|sender| {
        sender.write_selection(pages)?;
        sender.write_selection(pieces)?;
        sender.write_compressed(&vec![1; data_bytes])
    })
}

#[test]
fn last_piece_ends_with_the_file() -> io::Result<()> {
    let (result, contents) = receive_blocks(&[1], &[1], 88)?;
    result?;
    assert!(contents == [&OLD[..PAGE + 512], &[1; 88]].concat());
    Ok(())
}

#[test]
fn sender_cannot_write_outside_the_compared_blocks() -> io::Result<()> {
    let cases: [(&[u32], &[u32], usize, &str); _] = [
        (&[2], &[0], 512, "an invalid block number"),
        (&[u32::MAX], &[0], 512, "an invalid block number"),
        (&[0, 0], &[0], 512, "an invalid block number"),
        (&[1], &[2], 512, "an invalid block number"),
        (&[1], &[1, 0], 600, "an invalid block number"),
        (&[0, 1, 2], &[0], 512, "a message that is too long"),
        (&[1], &[1], 89, "data that does not fit its blocks"),
        (&[1], &[1], 87, "data that does not fit its blocks"),
        (&[1], &[1], 1 << 20, "a message that is too long"),
    ];
    for (pages, pieces, data_bytes, expected) in cases {
        let (result, contents) = receive_blocks(pages, pieces, data_bytes)?;
        let error = result.expect_err(expected).to_string();
        assert_eq!(error, format!("the other host sent {expected}"), "{pages:?} {pieces:?}");
        assert!(contents == OLD, "{pages:?} {pieces:?}");
    }
    Ok(())
}

#[test]
fn offer_with_an_impossible_size_or_time_is_refused() -> io::Result<()> {
    for (size, tv_nsec) in [(1 << 63, 0), (0, 1_000_000_000)] {
        let version = FileVersion { size, modified: Timespec { tv_sec: 0, tv_nsec } };
        let mut channel = recorded(|sender| sender.write_offer(version, b"./file"))?;
        assert!(channel.read_offer().is_err(), "{size} {tv_nsec}");
    }
    Ok(())
}

#[test]
fn missing_hashes_do_not_count_as_equal() -> io::Result<()> {
    let (_directory, root) = volume(&OLD)?;
    let mut channel = recorded(|receiver| {
        receiver.write_flag(true)?;
        receiver.write_flag(true)?;
        receiver.write(&[0; 8])
    })?;
    let error = send(&mut channel, &root, [b"./file".as_slice()]).expect_err("two pages");
    assert_eq!(error.to_string(), "the other host sent a message that is too short");
    Ok(())
}

#[test]
fn only_regular_files_below_the_root_are_opened() -> io::Result<()> {
    let (outside, _) = volume(b"outside")?;
    let path = outside.path().join("root");
    fs::create_dir_all(path.join("directory"))?;
    fs::write(path.join("directory/file"), "inside")?;
    symlink("directory/file", path.join("link"))?;
    symlink("directory", path.join("linked"))?;
    let root = File::open(&path)?;
    mknodat(&root, "pipe", FileType::Fifo, Mode::RWXU, 0)?;
    let absolute = format!("{}/directory/file", path.display());

    let opens = |path: &str| open_regular(&root, path.as_bytes(), OFlags::RDWR).is_some();
    assert!(opens("./directory/file"));
    for path in [
        "./../file",
        &absolute,
        "link",
        "linked/file",
        "pipe",
        "directory",
        "gone",
        "directory/file\0",
    ] {
        assert!(!opens(path), "{path}");
    }
    Ok(())
}

#[test]
fn file_that_shrinks_after_its_offer_is_padded_with_zeros() -> io::Result<()> {
    let (directory, root) = volume(&[7; 40 * PAGE])?;
    let original = File::options().write(true).open(directory.path().join("file"))?;
    let (mut sender, mut receiver) = connected()?;
    let sending = thread::spawn(move || send(&mut sender, &root, [b"./file".as_slice()]));

    // This receiver has no AES instructions.
    receiver.write_flag(false)?;
    assert!(!receiver.read_flag()?);
    let hasher = BlockHasher::new(&receiver.read_exactly(KEY_BYTES)?, false)?;
    receiver.read_offer()?;
    original.set_len(40 * PAGE as u64 - 100)?;
    receiver.write_flag(true)?;
    let mut padded = [7; PAGE];
    padded[PAGE - 100..].fill(0);
    let mut hashes = hasher.hash(&mut [7; PAGE])?.repeat(39);
    hashes.extend(hasher.hash(&mut padded)?);
    receiver.write(&hashes)?;
    assert!(receiver.read_flag()?);
    let changed_pages = receiver.read_selection(&Vec::from_iter(0..40))?;
    assert!(changed_pages.is_empty(), "{changed_pages:?}");
    assert!(receiver.read_offer()?.is_none());
    sending.join().expect("no panic")
}

/// Patches a copy that has `old`, and returns its contents and the patterns.
fn patch(old: &[u8], new: &[u8]) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let (_source, source_root) = volume(new)?;
    let (target, target_root) = volume(old)?;
    File::open(target.path().join("file"))?.set_modified(std::time::UNIX_EPOCH)?;
    let (mut sender, mut receiver) = connected()?;
    let sending = thread::spawn(move || send(&mut sender, &source_root, [b"./file".as_slice()]));
    let mut patterns = Vec::new();
    receive(&mut receiver, &target_root, &mut patterns)?;
    sending.join().expect("no panic")?;
    Ok((fs::read(target.path().join("file"))?, patterns))
}

#[test]
fn change_that_keeps_the_crc_is_copied() -> io::Result<()> {
    let old = [0; 4 * PAGE];
    let mut new = old;
    // The polynomial of CRC-32.
    new[100..105].copy_from_slice(&[0x41, 0x06, 0x71, 0xdb, 0x01]);
    let crc = |data: &[u8]| {
        let mut crc = flate2::Crc::new();
        crc.update(data);
        crc.sum()
    };
    assert_eq!(crc(&old), crc(&new));
    let (contents, patterns) = patch(&old, &new)?;
    assert!(contents == new);
    assert_eq!(patterns, b"/file\n");
    Ok(())
}

#[test]
fn random_data_fits_its_message() -> io::Result<()> {
    let old = vec![0; 200 * PAGE];
    for length in [1, 512, 100 * PAGE] {
        let mut new = old.clone();
        File::open("/dev/urandom")?.read_exact_at(&mut new[..length], 0)?;
        assert!(patch(&old, &new)?.0 == new, "{length}");
    }
    Ok(())
}

#[test]
fn length_is_checked_before_its_message_is_read() -> io::Result<()> {
    let mut input = tempfile::tempfile()?;
    input.write_all(&u32::MAX.to_le_bytes())?;
    input.rewind()?;
    let error = Channel::new(input, tempfile::tempfile()?).read_offer().err().expect("4 GiB");
    assert_eq!(error.to_string(), "the other host sent a message that is too long");
    Ok(())
}
