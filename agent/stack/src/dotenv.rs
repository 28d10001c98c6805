//! Parses `.env` files: one `NAME=value` per line, with comments and quotes. Values are interpolated unless single-quoted.

use std::sync::Arc;

use super::diagnostic::{Findings, Place};
use super::interpolate::{self, Variables};

/// Adds the variables of a file to those before it; `environment` wins inside its values.
pub(super) fn read(
    file: &Arc<str>,
    text: &str,
    environment: &Variables,
    variables: &mut Variables,
    findings: &mut Findings,
) {
    let mut lines = text.lines().zip(1_u32..);
    while let Some((line, number)) = lines.next() {
        let content = line.trim_start();
        if content.is_empty() || content.starts_with('#') {
            continue;
        }
        let column = |rest: &str| {
            let bytes = line.len() - rest.len();
            u32::try_from(line[..bytes].chars().count() + 1).unwrap_or(u32::MAX)
        };
        let at = |rest: &str| Place { file: file.clone(), line: number, column: column(rest) };
        let assignment = content.strip_prefix("export ").map_or(content, str::trim_start);
        let Some((name, value)) = assignment.split_once(['=', ':']) else {
            // A name alone hands on what the environment has.
            if !is_name(assignment.trim_end()) {
                findings.error(&at(assignment), "expected `NAME=value`");
            }
            continue;
        };
        let name = name.trim_end();
        if !is_name(name) {
            findings.error(&at(assignment), format!("`{name}` is not a valid variable name"));
            continue;
        }
        let value = value.trim_start();
        let value_at = at(value);
        let Some((raw, literal)) = unquoted(value, &mut lines) else {
            findings.error(&value_at, "unterminated quoted value");
            continue;
        };
        let resolved = if literal {
            raw
        } else {
            let mut seen = variables.clone();
            seen.extend(environment.iter().map(|(name, value)| (name.clone(), value.clone())));
            match interpolate::substitute(&raw, &seen, &mut Vec::new()) {
                Ok(resolved) => resolved,
                Err(problem) => {
                    let (message, hint) = interpolate::describe(&problem, &raw);
                    findings.error(&value_at, message).maybe_hint(hint);
                    continue;
                }
            }
        };
        variables.insert(name.to_owned(), resolved);
    }
}

/// Returns the value without quotes and comment, and whether it is literal. A quoted value may span lines.
fn unquoted<'a>(
    value: &'a str,
    lines: &mut impl Iterator<Item = (&'a str, u32)>,
) -> Option<(String, bool)> {
    let quote = match value.chars().next() {
        Some(quote @ ('\'' | '"')) => quote,
        _ => {
            let end = value.find(" #").unwrap_or(value.len());
            let value = if value.starts_with('#') { "" } else { &value[..end] };
            return Some((value.trim_end().to_owned(), false));
        }
    };
    let mut text = String::new();
    let mut part = &value[1..];
    loop {
        let mut characters = part.chars();
        while let Some(character) = characters.next() {
            match character {
                '\\' if quote == '"' => unescape(characters.next(), &mut text),
                _ if character == quote => return Some((text, quote == '\'')),
                _ => text.push(character),
            }
        }
        part = lines.next()?.0;
        text.push('\n');
    }
}

fn unescape(escaped: Option<char>, text: &mut String) {
    match escaped {
        Some('n') => text.push('\n'),
        Some('r') => text.push('\r'),
        Some('t') => text.push('\t'),
        Some('"') => text.push('"'),
        Some('\\') | None => text.push('\\'),
        // Doubled, it stays a dollar when variables are replaced.
        Some('$') => text.push_str("$$"),
        Some(other) => text.extend(['\\', other]),
    }
}

fn is_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(text: &str) -> (Variables, Vec<String>) {
        let environment = [("OUT".to_owned(), "side".to_owned())].into();
        let mut variables = Variables::new();
        let mut findings = Findings::default();
        read(&".env".into(), text, &environment, &mut variables, &mut findings);
        let problems = findings.into_sorted(&[".env"]).iter().map(ToString::to_string).collect();
        (variables, problems)
    }

    #[test]
    fn values_come_out_of_quotes_comments_and_variables() {
        let (variables, problems) = variables(
            "# a comment\n\nA=1\nexport B = two words # note\nC='$A # kept'\nD=\"$A-${B}\\n\"\n\
             E=${OUT}\nF=\nG=\"two\nlines\"\nH=a#b\nI=\"\\$A\"\nJ\n",
        );
        let get = |name: &str| variables[name].as_str();
        assert_eq!((get("A"), get("B"), get("C")), ("1", "two words", "$A # kept"));
        assert_eq!((get("D"), get("E"), get("F")), ("1-two words\n", "side", ""));
        assert_eq!((get("G"), get("H"), get("I")), ("two\nlines", "a#b", "$A"));
        assert!(problems.is_empty(), "{problems:?}");
    }

    #[test]
    fn bad_lines_are_all_named() {
        let (_, problems) = variables("no assignment\n  1A=x\nB=${\nC='open\n");
        assert_eq!(
            problems,
            [
                ".env:1:1: error: expected `NAME=value`",
                ".env:2:3: error: `1A` is not a valid variable name",
                ".env:3:3: error: missing closing `}` in `${`",
                ".env:4:3: error: unterminated quoted value",
            ]
        );
    }
}
