//! Reads text files as editors and shells save them: UTF-8 or UTF-16, with or without a byte order
//! mark.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Decodes a text file and drops its byte order mark. Invalid sequences become U+FFFD, so a Latin-1
/// comment does no harm.
pub fn decode(bytes: &[u8]) -> String {
    let text = match utf16_unit(bytes) {
        Some(unit) => {
            let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
            String::from_utf16_lossy(&units)
        }
        None => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// The decoder of a code unit, if the text is UTF-16. Without a byte order mark, the first
/// character is taken to be ASCII (YAML 1.2, section 5.2).
pub fn utf16_unit(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// Reads and decodes a file of at most 1 MiB.
///
/// # Errors
/// The file cannot be read, or is larger.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is larger than 1 MiB"));
    }
    Ok(decode(&bytes))
}

const MAX_FILE_BYTES: usize = 1 << 20;
