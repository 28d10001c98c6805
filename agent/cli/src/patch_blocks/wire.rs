//! Messages on a pair of streams. Each has its length in front, and numbers are little-endian.
//!
//! The peer is untrusted, so every read states the size that it accepts. Nothing is read ahead.

use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;

use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use rustix::fs::Timespec;

/// Linux's `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;

/// What rsync compares to decide whether a file has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FileVersion {
    pub(super) size: u64,
    pub(super) modified: Timespec,
}

impl FileVersion {
    const ENCODED_BYTES: usize = 20;

    pub(super) fn from_metadata(metadata: &Metadata) -> Self {
        let modified = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
        Self { size: metadata.size(), modified }
    }

    /// Returns the rest of the message too.
    fn decode(message: &[u8]) -> Option<(Self, &[u8])> {
        let (size, rest) = message.split_first_chunk()?;
        let (seconds, rest) = rest.split_first_chunk()?;
        let (nanoseconds, rest) = rest.split_first_chunk()?;
        let size = u64::try_from(i64::from_le_bytes(*size)).ok()?;
        let modified = Timespec {
            tv_sec: i64::from_le_bytes(*seconds),
            tv_nsec: u32::from_le_bytes(*nanoseconds).into(),
        };
        (modified.tv_nsec < 1_000_000_000).then_some((Self { size, modified }, rest))
    }
}

pub(super) struct Channel {
    input: File,
    output: File,
}

impl Channel {
    pub(super) fn new(input: File, output: File) -> Self {
        Self { input, output }
    }

    pub(super) fn write(&mut self, message: &[u8]) -> io::Result<()> {
        let length = u32::try_from(message.len()).map_err(io::Error::other)?;
        self.output.write_all(&[&length.to_le_bytes(), message].concat())
    }

    fn read(&mut self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > max_bytes {
            return Err(invalid("a message that is too long"));
        }
        let mut message = vec![0; length];
        self.fill(&mut message)?;
        Ok(message)
    }

    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the connection has closed"),
            _ => error,
        })
    }

    pub(super) fn read_exactly(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let message = self.read(length)?;
        if message.len() < length {
            return Err(invalid("a message that is too short"));
        }
        Ok(message)
    }

    pub(super) fn write_flag(&mut self, flag: bool) -> io::Result<()> {
        self.write(&[flag.into()])
    }

    pub(super) fn read_flag(&mut self) -> io::Result<bool> {
        Ok(self.read_exactly(1)? == [1])
    }

    pub(super) fn write_offer(&mut self, version: FileVersion, path: &[u8]) -> io::Result<()> {
        let FileVersion { size, modified } = version;
        let nanoseconds = u32::try_from(modified.tv_nsec).map_err(io::Error::other)?;
        let mut message = size.to_le_bytes().to_vec();
        message.extend(modified.tv_sec.to_le_bytes());
        message.extend(nanoseconds.to_le_bytes());
        message.extend(path);
        self.write(&message)
    }

    /// Returns a file's version and path, or `None` for the empty message that follows the last one.
    pub(super) fn read_offer(&mut self) -> io::Result<Option<(FileVersion, Vec<u8>)>> {
        let message = self.read(FileVersion::ENCODED_BYTES + MAX_PATH_BYTES)?;
        if message.is_empty() {
            return Ok(None);
        }
        let (version, path) =
            FileVersion::decode(&message).ok_or_else(|| invalid("an invalid size or time"))?;
        Ok(Some((version, path.to_vec())))
    }

    /// Writes ascending positions in a list that both sides have.
    pub(super) fn write_selection(&mut self, positions: &[u32]) -> io::Result<()> {
        let positions = Vec::from_iter(positions.iter().map(|position| position.to_le_bytes()));
        self.write(positions.as_flattened())
    }

    /// Returns the selected ones of the `candidates`, each at most once.
    pub(super) fn read_selection<T: Copy>(&mut self, candidates: &[T]) -> io::Result<Vec<T>> {
        let message = self.read(candidates.len() * size_of::<u32>())?;
        let (positions, []) = message.as_chunks() else {
            return Err(invalid("a message that is too short"));
        };
        let mut selected = Vec::new();
        let mut lowest = 0;
        for position in positions {
            let position = u32::from_le_bytes(*position) as usize;
            if !(lowest..candidates.len()).contains(&position) {
                return Err(invalid("an invalid block number"));
            }
            selected.push(candidates[position]);
            lowest = position + 1;
        }
        Ok(selected)
    }

    pub(super) fn write_compressed(&mut self, data: &[u8]) -> io::Result<()> {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(data)?;
        self.write(&encoder.finish()?)
    }

    /// Reads data that has exactly `length` bytes once it is decompressed.
    pub(super) fn read_compressed(&mut self, length: usize) -> io::Result<Vec<u8>> {
        // Random data grows, by much less than this.
        let message = self.read(2 * length + 64)?;
        let mut decoder = DeflateDecoder::new(message.as_slice());
        let mut data = vec![0; length];
        if decoder.read_exact(&mut data).is_err() || !matches!(decoder.read(&mut [0]), Ok(0)) {
            return Err(invalid("data that does not fit its blocks"));
        }
        Ok(data)
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the other host sent {what}"))
}
