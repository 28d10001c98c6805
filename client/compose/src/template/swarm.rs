//! The variable syntax of `docker stack deploy`.
//!
//! Unlike Compose's, it has no `${VAR:+value}` and no nesting, and a stray `$` is an error. An
//! operator also works without braces, so `$HOST-db` is `HOST` with the default `db`.

use std::collections::BTreeMap;

use super::{Expander, Expansion, Problem, leading_name};
use crate::limits::Budget;

/// Like [`super::expand`]. Docker forgets an error if a valid variable follows it in the same
/// value. Deployed files rely on that, so such an error is only [`Expansion::skipped`].
pub(crate) fn expand<'a, 'v>(
    template: &'a str,
    lookup: &dyn Fn(&str) -> Option<&'v str>,
    budget: &mut Budget,
) -> Result<Expansion<'a>, Problem<'a>> {
    let closing = BTreeMap::new();
    let output = Expansion::default();
    let mut expander = Expander { template, closing, lookup, budget, substituted: 0, output };
    // Many unclosed `${` would otherwise each search to the end.
    let unclosed_bytes = template.rsplit('}').next().map_or(0, str::len);
    let mut rest = template;
    let mut pending = None;
    while let Some((literal, after)) = rest.split_once('$') {
        expander.output.text += literal;
        if let Some(after) = after.strip_prefix('$') {
            expander.output.text.push('$');
            rest = after;
            continue;
        }
        let found = match after.strip_prefix('{') {
            Some(inner) if inner.len() > unclosed_bytes => split_expression(inner)
                .and_then(|(expression, after)| Some((expression, after.strip_prefix('}')?))),
            _ => split_expression(after),
        };
        rest = found.map_or(after, |(_, after)| after);
        let found = found.ok_or(Problem::StrayDollar);
        match found.and_then(|(expression, _)| substitute(&mut expander, expression)) {
            Ok(()) => expander.output.skipped = expander.output.skipped.or(pending.take()),
            Err(problem @ Problem::TooLarge(_)) => return Err(problem),
            Err(problem) => pending = Some(problem),
        }
    }
    expander.output.text += rest;
    pending.map_or(Ok(expander.output), Err)
}

/// Splits after a name and its optional operator, whose argument ends at the next `}`.
fn split_expression(text: &str) -> Option<(&str, &str)> {
    let name = Some(leading_name(text)).filter(|name| !name.is_empty())?;
    let after = &text[name.len()..];
    let has_operator = after.strip_prefix(':').unwrap_or(after).starts_with(['-', '?']);
    let end = if has_operator { text.find('}').unwrap_or(text.len()) } else { name.len() };
    Some(text.split_at(end))
}

/// The first of the operators in this order applies, wherever it is in the expression.
fn substitute<'a>(
    expander: &mut Expander<'a, '_, '_>,
    expression: &'a str,
) -> Result<(), Problem<'a>> {
    let mut operators = [":-", "-", ":?", "?"].into_iter();
    let found = operators.find_map(|operator| Some((operator, expression.split_once(operator)?)));
    let Some((operator, (name, argument))) = found else { return expander.variable(expression) };
    match expander.get(name)?.filter(|value| !(operator.starts_with(':') && value.is_empty())) {
        Some(value) => expander.push(name, value)?,
        None if operator.ends_with('-') => expander.output.text += argument,
        None => return Err(Problem::Required { name, reason: argument }),
    }
    Ok(())
}
