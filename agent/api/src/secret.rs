//! Finds a join token or a key in the text that a user saved or pasted, and keeps secrets out of
//! messages.

/// A text with two different secrets, such as the whole output of `overlayd init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it holds different secrets, on lines {0} and {1}; keep only the one to use")]
pub struct AmbiguousSecret(usize, usize);

/// The word of `text` that `is_secret` accepts, whatever surrounds it: quotes, `KEY=`, a command
/// line or comments.
///
/// Returns the trimmed text if there is no such word, so that the secret's parser reports what is
/// wrong with it.
///
/// # Errors
/// There are two different secrets. They may grant different rights, so neither is picked.
pub fn find(text: &str, is_secret: impl Fn(&str) -> bool) -> Result<&str, AmbiguousSecret> {
    let lines = text.lines().zip(1..).filter(|(line, _)| !is_blank_or_comment(line));
    let words = lines.flat_map(|(line, number)| {
        line.split(|c| !is_word_character(c)).map(move |word| (word, number))
    });
    let mut secrets = words.filter(|(word, _)| is_secret(word));
    let Some((secret, line)) = secrets.next() else { return Ok(text.trim()) };
    match secrets.find(|(other, _)| !other.eq_ignore_ascii_case(secret)) {
        Some((_, other_line)) => Err(AmbiguousSecret(line, other_line)),
        None => Ok(secret),
    }
}

/// Whether a line is blank or a comment. A command that was copied with root's `#` prompt is not a
/// comment.
pub fn is_blank_or_comment(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || (line.starts_with('#') && !line.starts_with("# overlayd join "))
}

/// Whether `text` contains a join token, or a part of one.
pub fn has_token(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    // The length distinguishes a token from a host name such as `ovl1-a`.
    let mut words = text.split(|c| !is_word_character(c));
    words.any(|word| word.starts_with(TOKEN_PREFIX) && word.len() > 64)
}

/// Cuts `text` where a join token or a TSIG key starts, for a message about a value that is in the
/// wrong place.
pub fn redact(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    let end = |prefix: &str| Some(lower.find(prefix)? + prefix.len());
    match [TOKEN_PREFIX, "hmac-"].into_iter().filter_map(end).min() {
        Some(end) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn is_word_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-'
}

const TOKEN_PREFIX: &str = "ovl1-";
