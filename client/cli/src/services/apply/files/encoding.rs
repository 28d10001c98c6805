//! Decodes files as editors save them: UTF-8 or UTF-16, with or without a byte order mark.

use api::encoding::utf16_unit;
use compose::FileKind;

/// The text of a file, without its byte order mark. An error describes the problem and its fix.
pub(super) fn decode(bytes: &[u8], kind: FileKind) -> Result<String, String> {
    let text = match utf16_unit(bytes) {
        Some(unit) => utf16(bytes, unit)?,
        None => utf8(bytes, kind)?,
    };
    // UTF-32 and binary files can decode without an error, but contain NUL characters.
    if let Some(at) = text.find('\0') {
        return Err(invalid(&text[..at], "has a NUL character"));
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        text.push(character.map_err(|_| invalid(&text, "is not valid UTF-16"))?);
    }
    if rest.is_empty() { Ok(text) } else { Err(invalid(&text, "is not valid UTF-16")) }
}

/// Decodes UTF-8. In Compose's env files, each invalid byte becomes U+FFFD. Compose does the same
/// with a Latin-1 file, so the resulting labels match those of the containers.
fn utf8(bytes: &[u8], kind: FileKind) -> Result<String, String> {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        if kind != FileKind::Env && !chunk.invalid().is_empty() {
            return Err(invalid(&text, "is not valid UTF-8"));
        }
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    Ok(text)
}

/// Describes a problem that follows the text `before`.
fn invalid(before: &str, problem: &str) -> String {
    format!("line {} {problem}; save the file as UTF-8", before.matches('\n').count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_decode_with_and_without_a_mark() {
        let text = "a: größe 🚢\r\n";
        for mark in ["", "\u{feff}"] {
            let marked = format!("{mark}{text}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [little, big, marked.into_bytes()] {
                assert_eq!(decode(&bytes, FileKind::Compose).as_deref(), Ok(text));
            }
        }
    }

    #[test]
    fn latin1_is_tolerated_only_in_env_files() {
        let bytes = b"A=1\n# \xe4\xa0!\n";
        assert_eq!(decode(bytes, FileKind::Env).as_deref(), Ok("A=1\n# \u{fffd}\u{fffd}!\n"));
        let error = decode(bytes, FileKind::Compose).expect_err("Latin-1");
        assert_eq!(error, "line 2 is not valid UTF-8; save the file as UTF-8");
    }

    #[test]
    fn truncated_utf16_and_utf32_are_refused() {
        for bytes in [&b"\xff\xfea\0b"[..], b"\xff\xfe\x00\xd8a\0", b"\xff\xfe\0\0a\0\0\0"] {
            assert!(decode(bytes, FileKind::Env).is_err(), "{bytes:?}");
        }
    }
}
