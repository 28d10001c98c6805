//! Parses `.env` files with Compose's grammar: `[export] NAME=value` or `NAME: value`, with
//! comments and quotes. Values are interpolated unless single-quoted.
//!
//! An invalid line is a notice, and becomes an error where overlayd needs its variable. No message
//! quotes any part of the file.

use std::sync::Arc;

use super::diagnostic::{Findings, Place};
use super::interpolate::Variables;
use super::limits::{Limit, MAX_FILE_BYTES, Size};
use super::template::{self, Problem};

/// Adds a file's variables to those already read. `environment` takes precedence during
/// interpolation.
pub(super) fn read(
    file: &Arc<str>,
    text: &str,
    environment: &Variables,
    variables: &mut Variables,
    findings: &mut Findings,
) {
    let place = Place { file: file.clone(), line: 1, column: 1 };
    let rest = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut reader = Reader { rest, place, multiline: None, environment, variables, findings };
    let result = if text.len() > MAX_FILE_BYTES { Err(Limit::FileBytes) } else { reader.all() };
    if let Err(limit) = result {
        reader.findings.error(&reader.place, limit.to_string());
    }
}

struct Reader<'a> {
    /// The text that has not been read, and its place.
    rest: &'a str,
    place: Place,
    /// The last value that spans several lines.
    multiline: Option<Multiline<'a>>,
    environment: &'a Variables,
    variables: &'a mut Variables,
    findings: &'a mut Findings,
}

struct Multiline<'a> {
    name: &'a str,
    text: &'a str,
    last_line: u32,
}

impl<'a> Reader<'a> {
    fn all(&mut self) -> Result<(), Limit> {
        loop {
            self.advance_to(self.rest.trim_start());
            match self.rest.chars().next() {
                None => return Ok(()),
                Some('#') => self.skip_line(),
                Some(_) => self.statement()?,
            }
        }
    }

    fn statement(&mut self) -> Result<(), Limit> {
        self.findings.budget.charge(Size { values: 1, bytes: 0 })?;
        if let Some(rest) = self.rest.strip_prefix("export").filter(|r| r.starts_with(is_blank)) {
            self.advance_to(rest.trim_start_matches(is_blank));
        }
        let in_name = |c: char| c.is_alphanumeric() || "_.-[]".contains(c) || is_blank(c);
        let after_name = self.rest.trim_start_matches(in_name);
        let name = self.rest[..self.rest.len() - after_name.len()].trim_end();
        let is_bare = after_name.is_empty() || after_name.starts_with('\n');
        if name.contains(' ') || !(is_bare || after_name.starts_with(['=', ':'])) {
            // Any of the first words may be the variable that was meant, as in `set PORT=80`.
            let left = self.rest.split(['=', '\n']).next().unwrap_or_default();
            let words = left.split(|c: char| !c.is_alphanumeric() && c != '_');
            let names: Vec<_> = words.filter(|word| !word.is_empty()).take(3).collect();
            self.reject(
                &names,
                "expected `NAME=value`, with letters, digits and `_.-[]` in the name",
            );
            self.skip_line();
        } else if is_bare {
            // Skip a name without a value. It refers to the environment, which takes precedence
            // anyway.
            self.advance_to(after_name);
        } else {
            self.advance_to(after_name[1..].trim_start_matches(is_blank));
            self.value(name)?;
        }
        Ok(())
    }

    fn value(&mut self, name: &'a str) -> Result<(), Limit> {
        let (text, rest) = match self.rest.chars().next() {
            Some(quote @ ('\'' | '"')) => {
                let Some(quoted) = quoted(&self.rest[1..], quote) else {
                    self.reject(&[name], "unterminated quoted value");
                    self.skip_line();
                    return Ok(());
                };
                quoted
            }
            _ => {
                let (line, rest) = self.rest.split_once('\n').unwrap_or((self.rest, ""));
                let value = line.split_once(" #").map_or(line, |(value, _)| value);
                (value.trim_end().to_owned(), rest)
            }
        };
        if self.rest.starts_with('\'') || !text.contains('$') {
            self.variables.insert(name.to_owned(), text);
        } else {
            self.interpolate(name, &text)?;
        }
        let text = self.rest[..self.rest.len() - rest.len()].trim_end();
        self.advance_to(rest);
        if text.contains('\n') {
            self.multiline = Some(Multiline { name, text, last_line: self.place.line });
        }
        Ok(())
    }

    fn interpolate(&mut self, name: &str, text: &str) -> Result<(), Limit> {
        let environment = self.environment;
        let variables = &*self.variables;
        let lookup =
            |name: &str| environment.get(name).or_else(|| variables.get(name)).map(String::as_str);
        match template::expand(text, &lookup, &mut self.findings.budget) {
            Ok(expansion) => {
                let invalid = &self.findings.unset.invalid;
                match expansion.missing.iter().find_map(|name| invalid.get(*name)).cloned() {
                    Some(origin) => self.invalidate(name, origin),
                    None => _ = self.variables.insert(name.to_owned(), expansion.text),
                }
            }
            Err(Problem::TooLarge(limit)) => return Err(limit),
            Err(Problem::Required { .. }) => {
                self.reject(&[name], "the value requires a variable that is not set");
            }
            Err(Problem::Unclosed | Problem::Malformed(_) | Problem::StrayDollar) => {
                self.reject(&[name], "invalid `${`; put a literal value in single quotes");
            }
        }
        Ok(())
    }

    /// Reports an invalid line that was meant to define one of `names`.
    fn reject(&mut self, names: &[&str], reason: &str) {
        self.findings
            .notice(&self.place, format!("invalid line: {reason}"))
            .hint("overlayd skips the line, but Docker Compose will refuse the file");
        names.iter().for_each(|name| self.invalidate(name, self.place.clone()));
        // Invalid text after a closing quote means that a stray quote has swallowed the definitions
        // before it.
        if let Some(value) = self.multiline.take_if(|value| value.last_line == self.place.line) {
            let lines = value.text.lines().skip(1);
            let swallowed =
                lines.filter_map(|line| line.split_once(['=', ':'])?.0.split_whitespace().last());
            swallowed
                .chain([value.name])
                .for_each(|name| self.invalidate(name, self.place.clone()));
        }
    }

    fn invalidate(&mut self, name: &str, origin: Place) {
        // These settings take effect even if no Compose file refers to them, so the error is
        // reported here.
        let is_setting = ["COMPOSE_FILE", "COMPOSE_PROFILES", "COMPOSE_PROJECT_NAME"];
        if is_setting.contains(&name) && !self.environment.contains_key(name) {
            self.findings.error(&origin, format!("variable `{name}` has no valid definition"));
        }
        self.variables.remove(name);
        self.findings.unset.invalid.insert(name.to_owned(), origin);
    }

    fn skip_line(&mut self) {
        self.advance_to(self.rest.split_once('\n').map_or("", |(_, rest)| rest));
    }

    /// Moves to `rest`, a suffix of the unread text.
    fn advance_to(&mut self, rest: &'a str) {
        for character in self.rest[..self.rest.len() - rest.len()].chars() {
            match character {
                '\n' => (self.place.line, self.place.column) = (self.place.line + 1, 1),
                _ => self.place.column += 1,
            }
        }
        self.rest = rest;
    }
}

/// Reads up to the closing quote, which may be on a later line. Returns the value and the text
/// after the quote.
fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            character if character == quote => return Some((value, characters.as_str())),
            '\\' => match characters.next()? {
                escaped if escaped == quote => value.push(quote),
                escaped if quote == '\'' => value.extend(['\\', escaped]),
                '0' => characters = octal(characters.as_str(), &mut value).chars(),
                escaped => unescape(escaped, &mut value),
            },
            character => value.push(character),
        }
    }
}

fn unescape(escaped: char, value: &mut String) {
    match escaped {
        'a' => value.push('\x07'),
        'b' => value.push('\x08'),
        'f' => value.push('\x0c'),
        'n' => value.push('\n'),
        'r' => value.push('\r'),
        't' => value.push('\t'),
        'v' => value.push('\x0b'),
        '\\' => value.push('\\'),
        // Escape the `$`. Interpolation turns `$$` back into `$`.
        '$' => value.push_str("$$"),
        other => value.extend(['\\', other]),
    }
}

/// Reads the three octal digits after `\0`, and returns the remaining text. If the digits are
/// missing or invalid, the backslash is kept and the `0` is dropped, as in Compose.
fn octal<'a>(text: &'a str, value: &mut String) -> &'a str {
    let digits = text.get(..3).filter(|digits| !digits.starts_with('+'));
    let code = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
    value.push(code.map_or('\\', char::from));
    if code.is_some() { &text[3..] } else { text }
}

/// White space within a line.
fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\x0b' | '\x0c' | '\r' | '\u{85}' | '\u{a0}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> (Variables, Vec<String>) {
        let environment = [("OUT".to_owned(), "side".to_owned())].into();
        let mut variables = Variables::new();
        let mut findings = Findings::default();
        read(&".env".into(), text, &environment, &mut variables, &mut findings);
        let found = findings.into_sorted(&[".env"]).into_iter();
        let show = |place: Option<Place>, message| format!("{}: {message}", place.expect("placed"));
        (variables, found.map(|d| show(d.place, d.message)).collect())
    }

    /// The expected values come from Compose 5.5.1.
    #[test]
    fn every_form_gives_the_value_that_compose_reads() {
        let cases = [
            ("# c\n\n  export\tA = two words # note", "two words"),
            ("\u{feff}A: 1\r\n", "1"),
            ("2FA=x\nGRÖSSE=x\na.b-c[0]=x\n=x\nBARE\nexport\nexport \nA=1\nA\nBARE", "1"),
            ("export=1\nA=$export", "1"),
            ("A=a#b\t#c", "a#b\t#c"),
            ("A= #c", "#c"),
            ("A=a\\nb\\$OUT", "a\\nb\\side"),
            ("A=$2y$10$.x$", "$2y$10$.x$"),
            ("OUT=inside\nA=$A$OUT", "side"),
            ("B=1\nA=\"$B-${B}\\$B$$B\\\\$B\"#c", "1-1$B$B\\1"),
            ("A='$OUT # \\n\\\\' # c", "$OUT # \\n\\\\"),
            ("A='it\\'s\nB=1\n'", "it's\nB=1\n"),
            ("A=\"a\r\nb\"\r\n", "a\r\nb"),
            ("A=\"\\\"\\a\\t\\c\\x41\\'\"", "\"\x07\t\\c\\x41\\'"),
            ("A=\"\\0101\\0377\\012\\0400\\0\"", "Aÿ\\12\\400\\"),
            ("B=\"x\"A=2", "2"),
        ];
        for (text, expected) in cases {
            let (variables, problems) = parse(text);
            assert_eq!(variables.get("A").map(String::as_str), Some(expected), "{text}");
            assert!(problems.is_empty(), "{text}: {problems:?}");
        }
    }

    #[test]
    fn invalid_lines_are_located_but_not_quoted_and_later_lines_are_read() {
        let (variables, problems) =
            parse("hunter 2\nB=${hunter2\nC=${hunter2:?hunter2}\n  D='hunter2\nE=1\n");
        assert_eq!(
            problems,
            [
                ".env:1:1: invalid line: expected `NAME=value`, with letters, digits and `_.-[]` in the name",
                ".env:2:3: invalid line: invalid `${`; put a literal value in single quotes",
                ".env:3:3: invalid line: the value requires a variable that is not set",
                ".env:4:5: invalid line: unterminated quoted value",
            ]
        );
        assert_eq!(variables, [("E".to_owned(), "1".to_owned())].into());
    }
}
