//! Rewrites what Compose's YAML parser accepts and YAML 1.2 does not: a comment without a space
//! before it, tabs that indent the lines of a `[…]` or `{…}`, a lone `-` inside those, and the
//! control characters that a wrong encoding leaves behind. Every value keeps its line and column.

use std::borrow::Cow;

use serde_saphyr::granit_parser::{ErrorKind, Options, Parser, ScanError, StrInput};

/// A parser with the options that are closest to Compose.
pub(super) fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let mut options = Options::default();
    options.emit_unresolved_aliases = true;
    options.emit_anchor_events = true;
    options.block_scalar_eof_without_line_feed = true;
    options.set_emit_comments(false);
    Parser::new_from_str_with_options(text, options)
}

/// The text to give to [`parser`].
///
/// Only the parser can tell a comment or an indentation from text, and it stops at its first error.
/// So each repair costs a pass, and their number is bounded.
pub(super) fn repaired(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text);
    if text.contains(is_forbidden) {
        let shift = |c| char::from_u32(u32::from(c) + PRIVATE_USE).filter(|_| is_forbidden(c));
        text = text.chars().map(|c| shift(c).unwrap_or(c)).collect();
    }
    let may_precede_comment = |(at, _)| text[..at].ends_with(|c| "\"'[]{},|>+-".contains(c));
    let may_have_lone_dash = LONE_DASHES.iter().any(|dash| text.contains(dash));
    if !may_have_lone_dash
        && !text.contains('\t')
        && !text.match_indices('#').any(may_precede_comment)
    {
        return text;
    }
    for _ in 0..MAX_RESCANNED_BYTES / text.len() {
        let Some(error) = first_error(&text) else { break };
        let Some((at, found)) = text.char_indices().nth(error.marker().index()) else { break };
        let line = text[..at].rfind('\n').map_or(0, |end| end + 1);
        let indent = text[line..].bytes().take_while(|byte| b" \t".contains(byte)).count();
        if found == '#' && !text[..at].ends_with(char::is_whitespace) {
            text.to_mut().insert(at, ' ');
        } else if matches!(error.kind(), ErrorKind::PlainScalarStartsWithDashFlowIndicator)
            && LONE_DASHES.iter().any(|dash| text[at..].starts_with(dash))
        {
            text.to_mut().replace_range(at..=at, SHIFTED_DASH);
        } else if text[line..line + indent].contains('\t') && ends_in_flow(&text[..line]) {
            text.to_mut().replace_range(line..line + indent, &" ".repeat(indent));
        } else {
            break;
        }
    }
    text
}

/// A scalar of the [`repaired`] text, with its dash or control characters restored.
pub(super) fn restored(scalar: Cow<'_, str>) -> String {
    if scalar.is_ascii() {
        return scalar.into_owned();
    }
    if scalar == SHIFTED_DASH {
        return "-".into();
    }
    let unshift = |c: char| char::from_u32(u32::from(c).checked_sub(PRIVATE_USE)?);
    scalar.chars().map(|c| unshift(c).filter(|c| is_forbidden(*c)).unwrap_or(c)).collect()
}

fn first_error(text: &str) -> Option<ScanError> {
    parser(text).find_map(Result::err)
}

fn ends_in_flow(text: &str) -> bool {
    first_error(text).is_some_and(|e| matches!(e.kind(), ErrorKind::UnclosedFlowCollection { .. }))
}

fn is_forbidden(character: char) -> bool {
    matches!(character, '\x7f'..='\u{84}' | '\u{86}'..='\u{9f}')
}

/// The offset that maps control characters to private-use characters, which the parser accepts.
const PRIVATE_USE: u32 = 0x10_ff00;
/// The private-use character that replaces a lone `-`.
const SHIFTED_DASH: &str = "\u{10ff2d}";
const LONE_DASHES: [&str; 3] = ["-,", "-]", "-}"];
/// The limit on a file's size times its number of repairs. Each repair parses the file again.
const MAX_RESCANNED_BYTES: usize = 4 << 20;
