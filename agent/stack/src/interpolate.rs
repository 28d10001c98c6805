//! Compose variable interpolation: `$VAR`, `${VAR}`, `${VAR:-default}`, `${VAR-default}`, `${VAR:?message}`, `${VAR:+value}`
//! and `$$`.
//!
//! Only values that overlayd reads are interpolated. The container engine checks a `${PASSWORD:?}` under `environment`.

use std::collections::BTreeMap;

use super::diagnostic::{Findings, suggest};
use super::keys;
use super::node::{Mark, Node, Value};

/// Variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Interpolates what overlayd reads of a document.
pub(super) fn document(root: &mut Node, variables: &Variables, findings: &mut Findings) {
    let Some(map) = root.map_mut() else { return };
    for entry in &mut map.entries {
        match entry.key.as_str() {
            "include" | "networks" => value(&mut entry.node, variables, findings),
            "services" => {
                for service in children(&mut entry.node) {
                    service_values(service, variables, findings);
                }
            }
            _ => {}
        }
    }
}

/// An interpolation error.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Problem {
    /// A `$` without a variable name.
    Stray,
    /// `${` without `}`.
    Open,
    /// Invalid syntax between the braces.
    Malformed(String),
    /// `${VAR:?message}` of a variable that is not set.
    Required(String, String),
}

/// Replaces the variables of `template`; those that are not set, and have no default, go to `unset`.
pub(super) fn substitute(
    template: &str,
    variables: &Variables,
    unset: &mut Vec<String>,
) -> Result<String, Problem> {
    let mut result = String::new();
    let mut rest = template;
    while let Some(at) = rest.find('$') {
        result += &rest[..at];
        rest = &rest[at + 1..];
        if let Some(tail) = rest.strip_prefix('$') {
            result.push('$');
            rest = tail;
        } else if let Some(tail) = rest.strip_prefix('{') {
            let end = closing(tail).ok_or(Problem::Open)?;
            result += &braced(&tail[..end], variables, unset)?;
            rest = &tail[end + 1..];
        } else {
            let (name, tail) = split_name(rest);
            if name.is_empty() {
                return Err(Problem::Stray);
            }
            result += plain(name, variables, unset);
            rest = tail;
        }
    }
    result += rest;
    Ok(result)
}

fn service_values(service: &mut Node, variables: &Variables, findings: &mut Findings) {
    let Some(map) = service.map_mut() else { return };
    for entry in &mut map.entries {
        if entry.key == "deploy" {
            for (key, node) in entries(&mut entry.node) {
                if keys::DEPLOY.used.contains(&key) {
                    value(node, variables, findings);
                }
            }
        } else if keys::SERVICE.used.contains(&entry.key.as_str()) {
            value(&mut entry.node, variables, findings);
        }
    }
}

/// Interpolates a value and all below it.
pub(super) fn value(target: &mut Node, variables: &Variables, findings: &mut Findings) {
    match &mut target.value {
        Value::List(items) => items.iter_mut().for_each(|n| value(n, variables, findings)),
        Value::Map(map) => {
            map.entries.iter_mut().for_each(|e| value(&mut e.node, variables, findings));
        }
        Value::Scalar(scalar) if scalar.text.contains('$') => {
            let mut unset = Vec::new();
            match substitute(&scalar.text, variables, &mut unset) {
                Ok(text) => {
                    // Empty, it is an empty text and not nothing.
                    scalar.plain &= !text.is_empty();
                    scalar.text = text;
                }
                Err(problem) => {
                    let (message, hint) = describe(&problem, &scalar.text);
                    findings.error(&target.place, message).maybe_hint(hint);
                    // Left out, so that it is not found wrong a second time.
                    target.mark = Mark::Reset;
                }
            }
            for name in unset {
                findings
                    .notice(
                        &target.place,
                        format!("variable `{name}` is not set; using an empty string"),
                    )
                    .maybe_hint(suggest(&name, variables.keys().map(String::as_str)));
            }
        }
        Value::Scalar(_) => {}
    }
}

pub(super) fn describe(problem: &Problem, template: &str) -> (String, Option<String>) {
    match problem {
        Problem::Stray => (
            format!("`{template}` has a `$` without a variable name"),
            Some("write `$$` for a literal `$`".into()),
        ),
        Problem::Open => (format!("missing closing `}}` in `{template}`"), None),
        Problem::Malformed(inner) => (
            format!("invalid interpolation `${{{inner}}}`"),
            Some(
                "use `${NAME}`, `${NAME:-default}`, `${NAME:?message}` or `${NAME:+value}`".into(),
            ),
        ),
        Problem::Required(name, reason) if reason.is_empty() => {
            (format!("required variable `{name}` is not set"), None)
        }
        Problem::Required(name, reason) => {
            (format!("required variable `{name}` is not set: {reason}"), None)
        }
    }
}

fn braced(inner: &str, variables: &Variables, unset: &mut Vec<String>) -> Result<String, Problem> {
    let (name, tail) = split_name(inner);
    let malformed = || Problem::Malformed(inner.to_owned());
    if name.is_empty() {
        return Err(malformed());
    }
    if tail.is_empty() {
        return Ok(plain(name, variables, unset).to_owned());
    }
    let (or_empty, operation) = match tail.strip_prefix(':') {
        Some(tail) => (true, tail),
        None => (false, tail),
    };
    let mut characters = operation.chars();
    let operator = characters.next().ok_or_else(malformed)?;
    let argument = characters.as_str();
    let value = variables.get(name).filter(|value| !(or_empty && value.is_empty()));
    match (operator, value) {
        ('-' | '?', Some(value)) => Ok(value.clone()),
        ('-', None) | ('+', Some(_)) => substitute(argument, variables, unset),
        ('+', None) => Ok(String::new()),
        ('?', None) => {
            let reason = substitute(argument, variables, unset)?;
            Err(Problem::Required(name.to_owned(), reason))
        }
        _ => Err(malformed()),
    }
}

fn plain<'a>(name: &str, variables: &'a Variables, unset: &mut Vec<String>) -> &'a str {
    variables.get(name).map_or_else(
        || {
            unset.push(name.to_owned());
            ""
        },
        String::as_str,
    )
}

fn split_name(text: &str) -> (&str, &str) {
    let end = text
        .char_indices()
        .find(|(at, c)| !(c.is_ascii_alphabetic() || *c == '_' || *at > 0 && c.is_ascii_digit()))
        .map_or(text.len(), |(at, _)| at);
    text.split_at(end)
}

/// Where the brace closes that opened before `text`; defaults may hold variables in their turn.
fn closing(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let bytes = text.as_bytes();
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            b'{' if at > 0 && bytes[at - 1] == b'$' => depth += 1,
            b'}' if depth == 0 => return Some(at),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn children(node: &mut Node) -> impl Iterator<Item = &mut Node> {
    entries(node).map(|(_, node)| node)
}

fn entries(node: &mut Node) -> impl Iterator<Item = (&str, &mut Node)> {
    let map = node.map_mut();
    map.into_iter().flat_map(|m| &mut m.entries).map(|e| (e.key.as_str(), &mut e.node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(template: &str) -> Result<String, Problem> {
        let variables = [("SET", "value"), ("EMPTY", ""), ("N1", "one")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        substitute(template, &variables, &mut Vec::new())
    }

    #[test]
    fn every_form_of_compose_is_replaced() {
        let cases = [
            ("$SET/${SET}", "value/value"),
            ("$$SET $${SET}", "$SET ${SET}"),
            ("${EMPTY:-d}|${EMPTY-d}|${NONE:-d}|${NONE-d}", "d||d|d"),
            ("${SET:+r}|${EMPTY:+r}|${EMPTY+r}|${NONE+r}", "r||r|"),
            ("${NONE:-${EMPTY:-${SET}}}!", "value!"),
            ("${SET:?message}${EMPTY?message}", "value"),
            ("$N1-", "one-"),
            ("[$NONE]", "[]"),
            ("${NONE:-a:b}", "a:b"),
        ];
        for (template, expected) in cases {
            assert_eq!(resolve(template).as_deref(), Ok(expected), "{template}");
        }
    }

    #[test]
    fn invalid_interpolation_is_rejected_with_its_reason() {
        assert_eq!(resolve("$(pwd)"), Err(Problem::Stray));
        assert_eq!(resolve("5$"), Err(Problem::Stray));
        assert_eq!(resolve("${SET"), Err(Problem::Open));
        assert_eq!(resolve("${1}"), Err(Problem::Malformed("1".into())));
        assert_eq!(resolve("${SET!x}"), Err(Problem::Malformed("SET!x".into())));
        let required = Problem::Required("NONE".into(), "say value".into());
        assert_eq!(resolve("${NONE:?say $SET}"), Err(required));
    }

    proptest::proptest! {
        #[test]
        fn interpolation_never_panics(template in "[$a-zA-Z_{}:?+0-9 é-]{0,24}") {
            let _ = resolve(&template);
        }
    }
}
