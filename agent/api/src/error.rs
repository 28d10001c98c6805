//! Formats errors for logs and terminals: what failed, why, and what to do.
//!
//! A library error describes its own layer and keeps its cause as its source. [`Chain`] prints the
//! whole chain on one line for the log. In a command, [`Hint`] adds the next step to an error, and
//! [`report`] formats it for the terminal.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

#[cfg(feature = "io")]
use crate::client::ClientError;
pub use crate::failure::Failure;

/// Prints an error with all its causes on one line, outermost first.
///
/// A cause is omitted if the previous message already ends with its text.
#[derive(Clone, Copy, Debug)]
pub struct Chain<'a>(pub &'a (dyn Error + 'static));

impl fmt::Display for Chain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&layers(self.0).join(": "))
    }
}

/// Adds the next step to an error.
pub trait Hint<T> {
    /// Converts the error to a [`Failure`] with this hint. An existing hint is kept, because it is
    /// closer to the cause.
    ///
    /// # Errors
    /// The error it was called on.
    fn hint(self, hint: impl Into<String>) -> anyhow::Result<T>;
}

impl<T, E: Into<anyhow::Error>> Hint<T> for Result<T, E> {
    fn hint(self, hint: impl Into<String>) -> anyhow::Result<T> {
        self.map_err(|error| {
            let mut failure = flatten(&error.into());
            failure.hint.get_or_insert_with(|| hint.into());
            failure.into()
        })
    }
}

/// Formats an error for the terminal, with a final newline.
///
/// ```
/// use api::error::{Failure, report};
///
/// let error = anyhow::Error::from(Failure::new("no answer").hint("ask again")).context("cannot join");
/// assert_eq!(report(&error), "error: cannot join\n  why: no answer\n  try: ask again\n");
/// ```
pub fn report(error: &anyhow::Error) -> String {
    let failure = flatten(error);
    let mut text = format!("error: {}\n", indent(&failure.message));
    for why in &failure.causes {
        text.push_str(&format!("  why: {}\n", indent(why)));
    }
    if let Some(hint) = &failure.hint {
        text.push_str(&format!("  try: {}\n", indent(hint)));
    }
    harmless(&text, &['\n']).into_owned()
}

/// Escapes control and bidirectional formatting characters in Rust syntax, except those in
/// `allowed`. Names come from other nodes, and could otherwise inject terminal escape sequences.
pub fn harmless<'a>(text: &'a str, allowed: &[char]) -> Cow<'a, str> {
    let needs_escape = |c: char| is_terminal_control(c) && !allowed.contains(&c);
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    Cow::Owned(shown)
}

/// Whether `c` is a control character, a line separator or a bidirectional formatting character.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Prepares untrusted text for use within a line: escapes it with [`harmless`], and truncates it to
/// 500 characters.
pub fn escape_untrusted(text: &str) -> String {
    match text.char_indices().nth(MAX_UNTRUSTED_CHARS) {
        None => harmless(text, &[]).into_owned(),
        Some((end, _)) => format!("{}…", harmless(&text[..end], &[])),
    }
}

/// An alias of [`escape_untrusted`], for existing users of this crate.
pub fn told(text: &str) -> String {
    escape_untrusted(text)
}

const MAX_UNTRUSTED_CHARS: usize = 500;

/// Converts an error chain to one [`Failure`]. The chain may contain a `Failure` at any depth.
fn flatten(error: &anyhow::Error) -> Failure {
    let mut lines = Vec::new();
    let mut hint = None;
    let mut next: Option<&(dyn Error + 'static)> = Some(error.as_ref());
    while let Some(layer) = next {
        #[cfg(feature = "io")]
        let of_client = layer.downcast_ref::<ClientError>().map(ClientError::failure);
        #[cfg(not(feature = "io"))]
        let of_client: Option<Failure> = None;
        if let Some(failure) = layer.downcast_ref::<Failure>().or(of_client.as_ref()) {
            lines.push(failure.message.clone());
            lines.extend(failure.causes.iter().cloned());
            hint = failure.hint.clone();
            break;
        }
        lines.push(layer.to_string());
        next = layer.source();
    }
    let mut lines = without_repeats(lines).into_iter();
    let what = Failure::new(lines.next().unwrap_or_default());
    Failure { causes: lines.collect(), hint, ..what }
}

/// The messages of an error and its causes.
fn layers(error: &(dyn Error + 'static)) -> Vec<String> {
    let mut lines = vec![error.to_string()];
    let mut next = error.source();
    while let Some(cause) = next {
        lines.push(cause.to_string());
        next = cause.source();
    }
    without_repeats(lines)
}

fn without_repeats(lines: Vec<String>) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    for line in lines {
        if !kept.last().is_some_and(|above| above.ends_with(&line)) {
            kept.push(line);
        }
    }
    kept
}

/// Indents continuation lines to align with the first.
fn indent(text: &str) -> String {
    text.trim_end().replace('\n', "\n       ")
}

/// The hint for a node that is waiting for a peer to confirm its database.
pub const WAITING_HINT: &str = "start another member; if none can start soon and this disk is not a backup, snapshot \
    or copy, run overlayd node trust-disk; if the others are permanently gone, run overlayd node rm NAME on a manager";
/// The hint for a node that has used its record quota.
pub const FULL_HINT: &str = "remove unused endpoints on that node, or run overlayd node leave there and join it as a new node";
/// The hint for a node whose identity two machines use.
pub const FORKED_HINT: &str = "if a copy of the machine is running, run overlayd node new-identity on the copy; \
    then restart overlayd on the original";

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot read {path}")]
    struct Outer {
        path: &'static str,
        #[source]
        source: std::io::Error,
    }

    fn outer() -> Outer {
        Outer { path: "/x", source: std::io::Error::other("disk on fire") }
    }

    #[test]
    fn a_chain_is_one_line_with_every_cause() {
        assert_eq!(Chain(&outer()).to_string(), "cannot read /x: disk on fire");
    }

    #[test]
    fn a_repeated_cause_is_omitted() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot read: {source}")]
        struct Says {
            source: std::io::Error,
        }
        let error = Says { source: std::io::Error::other("disk on fire") };
        assert_eq!(Chain(&error).to_string(), "cannot read: disk on fire");
    }

    #[test]
    fn a_report_says_what_failed_why_and_what_to_do() {
        let error =
            Err::<(), _>(outer()).hint("replace the disk").expect_err("a hint keeps the error");
        let error = error.context("cannot start");
        assert_eq!(
            report(&error),
            "error: cannot start\n  why: cannot read /x\n  why: disk on fire\n  try: replace the disk\n"
        );
    }

    #[test]
    fn the_hint_nearest_to_the_cause_stays() {
        let inner = Err::<(), _>(outer()).hint("inner");
        let error = inner.hint("outer").expect_err("a hint keeps the error");
        assert!(report(&error).ends_with("  try: inner\n"));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(harmless("web-é ok\n", &['\n']), "web-é ok\n");
        assert_eq!(escape_untrusted("a\nb\u{1b}"), "a\\nb\\u{1b}");
        assert_eq!(
            escape_untrusted(&"é".repeat(1_000_000)).chars().count(),
            MAX_UNTRUSTED_CHARS + 1
        );
        assert_eq!(harmless("a\u{1b}[2Jb\r\u{9b}\u{202e}", &[]), "a\\u{1b}[2Jb\\r\\u{9b}\\u{202e}");
        let error = anyhow::Error::from(Failure::new("no node \u{7}x").because_of("a\nb"));
        assert_eq!(report(&error), "error: no node \\u{7}x\n  why: a\n       b\n");
    }
}
