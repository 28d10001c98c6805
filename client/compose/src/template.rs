//! Compose's variable syntax: `$VAR`, `${VAR}`, `${VAR:-default}`, `${VAR:?message}`,
//! `${VAR:+value}`, the same without the colon, and `$$`. Any other `$` is literal.

pub(super) mod swarm;

use std::collections::BTreeMap;
use std::ops::Range;

use super::limits::{Budget, Limit, MAX_DEPTH, MAX_SUBSTITUTED_BYTES, Size};

/// A template with its variables replaced.
#[derive(Debug, Default)]
pub(super) struct Expansion<'a> {
    pub(super) text: String,
    /// The parts of `text` that are a variable's value, in order, with the variable's name.
    pub(super) values: Vec<(&'a str, Range<usize>)>,
    /// The variables that were looked up and are not set.
    pub(super) missing: Vec<&'a str>,
    /// The missing variables that have no default.
    pub(super) blank: Vec<&'a str>,
    /// The first invalid part that Swarm's syntax leaves out of `text`.
    pub(super) skipped: Option<Problem<'a>>,
}

/// An interpolation error. It holds parts of the template, never a variable's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Problem<'a> {
    /// `${` without a `}` on the same line.
    Unclosed,
    /// Invalid syntax between the braces.
    Malformed(&'a str),
    /// A `$` that starts no variable, in Swarm's syntax.
    StrayDollar,
    /// `${name:?reason}` of a variable that has no value.
    Required {
        name: &'a str,
        reason: &'a str,
    },
    TooLarge(Limit),
}

/// Replaces the variables of `template`, and charges their values to `budget`.
pub(super) fn expand<'a, 'v>(
    template: &'a str,
    lookup: &dyn Fn(&str) -> Option<&'v str>,
    budget: &mut Budget,
) -> Result<Expansion<'a>, Problem<'a>> {
    let closing = closing_braces(template);
    let output = Expansion::default();
    let mut expander = Expander { template, closing, lookup, budget, substituted: 0, output };
    expander.expand(0..template.len(), 0)?;
    Ok(expander.output)
}

struct Expander<'a, 'v, 'e> {
    template: &'a str,
    closing: BTreeMap<usize, usize>,
    lookup: &'e dyn Fn(&str) -> Option<&'v str>,
    budget: &'e mut Budget,
    /// Bytes of the output that came from variables.
    substituted: usize,
    output: Expansion<'a>,
}

impl<'a, 'v> Expander<'a, 'v, '_> {
    fn expand(&mut self, range: Range<usize>, depth: usize) -> Result<(), Problem<'a>> {
        if depth > MAX_DEPTH {
            return Err(Problem::TooLarge(Limit::DefaultsDepth));
        }
        let template = &self.template[..range.end];
        let mut at = range.start;
        while let Some(literal) = template[at..].find('$') {
            self.output.text += &template[at..at + literal];
            at += literal + 1;
            let rest = &template[at..];
            let name = leading_name(rest);
            if rest.starts_with('{') {
                at = self.braced(at..range.end, depth)?;
            } else if name.is_empty() {
                self.output.text.push('$');
                at += usize::from(rest.starts_with('$'));
            } else {
                self.variable(name)?;
                at += name.len();
            }
        }
        self.output.text += &template[at..];
        Ok(())
    }

    /// Expands the `{…}` that `range` starts with, and returns the offset after it.
    fn braced(&mut self, range: Range<usize>, depth: usize) -> Result<usize, Problem<'a>> {
        let template = &self.template[..range.end];
        let inner = range.start + 1;
        let name = leading_name(&template[inner..]);
        let after_name = inner + name.len();
        if !name.is_empty() && template[after_name..].starts_with('}') {
            self.variable(name)?;
            return Ok(after_name + 1);
        }
        // If the braces do not balance, Compose takes the last one of the line.
        let last = || Some(inner + template[inner..].split('\n').next()?.rfind('}')?);
        let balanced = self.closing.get(&range.start).copied().filter(|end| *end < range.end);
        let end = balanced.or_else(last).ok_or(Problem::Unclosed)?;
        let rejects_empty = template[after_name..].starts_with(':');
        let operator_at = after_name + usize::from(rejects_empty);
        let operator = template.as_bytes()[operator_at];
        if name.is_empty() || !b"-+?".contains(&operator) {
            return Err(Problem::Malformed(&template[inner..end]));
        }
        let argument = operator_at + 1..end;
        match (operator, self.get(name)?.filter(|value| !(rejects_empty && value.is_empty()))) {
            (b'-', None) | (b'+', Some(_)) => self.expand(argument, depth + 1)?,
            (b'?', None) => return Err(Problem::Required { name, reason: &template[argument] }),
            (_, Some(value)) => self.push(name, value)?,
            (_, None) => {}
        }
        Ok(end + 1)
    }

    fn variable(&mut self, name: &'a str) -> Result<(), Problem<'a>> {
        let Some(value) = self.get(name)? else {
            self.output.blank.push(name);
            return Ok(());
        };
        self.push(name, value)
    }

    fn get(&mut self, name: &'a str) -> Result<Option<&'v str>, Problem<'a>> {
        self.budget.charge(Size { values: 1, bytes: 0 }).map_err(Problem::TooLarge)?;
        let value = (self.lookup)(name);
        if value.is_none() {
            self.output.missing.push(name);
        }
        Ok(value)
    }

    fn push(&mut self, name: &'a str, value: &str) -> Result<(), Problem<'a>> {
        if value.is_empty() {
            return Ok(());
        }
        self.substituted += value.len();
        if self.substituted > MAX_SUBSTITUTED_BYTES {
            return Err(Problem::TooLarge(Limit::SubstitutedBytes));
        }
        self.budget.charge(Size { values: 0, bytes: value.len() }).map_err(Problem::TooLarge)?;
        let start = self.output.text.len();
        self.output.text += value;
        self.output.values.push((name, start..self.output.text.len()));
        Ok(())
    }
}

fn leading_name(text: &str) -> &str {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return "";
    }
    let end = text.bytes().position(|byte| !byte.is_ascii_alphanumeric() && byte != b'_');
    &text[..end.unwrap_or(text.len())]
}

/// Maps the brace of each `${` to the `}` on its line that balances it. One pass serves all levels
/// of nesting.
///
/// Like Compose, it counts every `{`, and does not count a brace directly after a counted `{`.
fn closing_braces(template: &str) -> BTreeMap<usize, usize> {
    let bytes = template.as_bytes();
    let mut closing = BTreeMap::new();
    let mut open = Vec::new();
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            b'\n' => open.clear(),
            _ if open.last().is_some_and(|brace| brace + 1 == at) => {}
            b'{' => open.push(at),
            b'}' => {
                let brace = open.pop().filter(|brace| bytes[..*brace].ends_with(b"$"));
                closing.extend(brace.map(|brace| (brace, at)));
            }
            _ => {}
        }
    }
    closing
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(template: &str) -> Result<String, Problem<'_>> {
        let variables = BTreeMap::from([("SET", "value"), ("EMPTY", ""), ("N1", "one")]);
        let lookup = |name: &str| variables.get(name).copied();
        expand(template, &lookup, &mut Budget::default()).map(|expansion| expansion.text)
    }

    fn assert_resolves(cases: &[(&str, &str)]) {
        for (template, expected) in cases {
            assert_eq!(resolve(template).as_deref(), Ok(*expected), "{template}");
        }
    }

    #[test]
    fn every_operator_is_supported() {
        assert_resolves(&[
            ("$SET/${SET}", "value/value"),
            ("$$SET $${SET}", "$SET ${SET}"),
            ("${EMPTY:-d}|${EMPTY-d}|${NONE:-d}|${NONE-d}", "d||d|d"),
            ("${SET:+r}|${EMPTY:+r}|${EMPTY+r}|${NONE+r}", "r||r|"),
            ("${NONE:-${EMPTY:-${SET}}}!", "value!"),
            ("${SET:?message}${EMPTY?message}", "value"),
            ("$N1-[$NONE]", "one-[]"),
            ("${NONE-a:-b}", "a:-b"),
            ("${SET:-${1}}", "value"),
        ]);
    }

    #[test]
    fn dollar_that_starts_no_variable_is_literal() {
        assert_resolves(&[
            ("$(hostname)", "$(hostname)"),
            ("^/(.*)$", "^/(.*)$"),
            ("$2y$10$.x $ $é$SET", "$2y$10$.x $ $évalue"),
            ("${NONE:-a$}", "a$"),
        ]);
    }

    /// The expected values come from Compose 5.5.1.
    #[test]
    fn braces_in_a_default_are_counted_as_in_compose() {
        assert_resolves(&[
            ("${NONE:-{a}}x", "{a}x"),
            ("${SET:-{a}}x", "valuex"),
            ("${SET:-{\"a\":{\"b\":1}}}", "value"),
            ("${NONE:-{}}", "{}"),
            ("${SET:-{}}", "value"),
            ("${NONE:-{{.N}}}", "{{.N}}"),
            ("${SET:-{{.N}}}", "value}"),
            ("${SET:-a}b}", "valueb}"),
            ("${SET:-{a}x${SET}y", "valuey"),
            ("${SET:-{a}\n}", "value\n}"),
            ("${NONE:-$${a}}", "${a}"),
            ("${NONE:-${NONE:-{}}}", "{}"),
        ]);
    }

    #[test]
    fn invalid_interpolation_is_rejected_with_its_reason() {
        for unclosed in ["${SET", "${NONE:-a\nb}", "${NONE:-${SET}"] {
            assert_eq!(resolve(unclosed), Err(Problem::Unclosed), "{unclosed}");
        }
        for inner in ["", "1", " SET", "SET:", "SET:=a", "SET!x"] {
            assert_eq!(resolve(&format!("${{{inner}}}")), Err(Problem::Malformed(inner)));
        }
        let required = Problem::Required { name: "NONE", reason: "say $SET" };
        assert_eq!(resolve("${NONE:?say $SET}"), Err(required));
    }

    proptest::proptest! {
        #[test]
        fn interpolation_never_panics(template in "(\\$\\{|SET|NONE|:-|[${}:?+\\né-]){0,16}") {
            let _ = resolve(&template);
        }
    }
}
