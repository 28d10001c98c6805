//! Cleans up the values of variables and flags.

/// Removes surrounding white space and quotes. `docker run --env-file` and `echo` on Windows leave
/// both in a value.
pub(crate) fn unquote(text: &str) -> &str {
    let text = text.trim();
    let inside = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    let inside = inside('"').or_else(|| inside('\''));
    inside.filter(|inside| !inside.contains(['"', '\''])).map_or(text, str::trim)
}
