//! Parses the part of Go's template language that Swarm files use: fields, `index` on the service's
//! labels, string constants, comments and trim markers.

/// A piece of a template.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Part<'a> {
    Text(&'a str),
    /// A chain of fields, such as `.Task.Slot`.
    Field(&'a str),
    /// The key in `index .Service.Labels "KEY"`.
    Label(&'a str),
}

const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// Splits a template. `None` if it is invalid, or uses more of the language.
pub(super) fn parse(mut rest: &str) -> Option<Vec<Part<'_>>> {
    let mut parts = Vec::new();
    while let Some((text, inside)) = rest.split_once("{{") {
        let (text, inside) = match inside.strip_prefix('-').filter(|next| next.starts_with(SPACES))
        {
            Some(inside) => (text.trim_end_matches(SPACES), inside),
            None => (text, inside),
        };
        let (part, after) = action(inside.trim_start_matches(SPACES))?;
        parts.extend([Part::Text(text), part]);
        let end = after.trim_start_matches(SPACES);
        rest = match end.strip_prefix("-}}").filter(|_| after.starts_with(SPACES)) {
            Some(rest) => rest.trim_start_matches(SPACES),
            None => end.strip_prefix("}}")?,
        };
    }
    parts.push(Part::Text(rest));
    Some(parts)
}

/// Returns a template that gives `text`, whatever follows it.
pub(super) fn escape(text: &str) -> String {
    if text.contains("{{") || text.ends_with('{') {
        text.replace('{', "{{`{`}}")
    } else {
        text.to_owned()
    }
}

/// Splits the action at the start of `text` from the rest.
fn action(text: &str) -> Option<(Part<'_>, &str)> {
    if let Some(comment) = text.strip_prefix("/*") {
        return Some((Part::Text(""), comment.split_once("*/")?.1));
    }
    if let Some((constant, rest)) = string(text) {
        return Some((Part::Text(constant), rest));
    }
    match word(text) {
        ("index", rest) => {
            let (map, rest) = word(rest.trim_start_matches(SPACES));
            let (key, rest) = string(rest.trim_start_matches(SPACES))?;
            (map == ".Service.Labels").then_some((Part::Label(key), rest))
        }
        (field, rest) => field.starts_with('.').then_some((Part::Field(field), rest)),
    }
}

fn word(text: &str) -> (&str, &str) {
    let end = text.find(|next: char| !next.is_alphanumeric() && !"._".contains(next));
    text.split_at(end.unwrap_or(text.len()))
}

/// Splits off a string constant without escape sequences.
fn string(text: &str) -> Option<(&str, &str)> {
    match text.strip_prefix('`') {
        Some(raw) => raw.split_once('`'),
        None => text.strip_prefix('"')?.split_once('"').filter(|(inner, _)| !inner.contains('\\')),
    }
}
