//! What the code names by string literals: error and problem codes, metrics, environment variables and routes outside `api`.

use crate::snapshot::Interface;
use crate::source::{Crate, string};

/// Error codes are the first argument of a `Failure` constructor, or a literal in a method `code`.
/// Problem codes are the first argument of `problem`, or the value of a field `code`.
pub(crate) fn add_codes(interface: &mut Interface, source: &Crate) {
    scan(source, |tokens| match tokens {
        ["Failure" | "Self", ":", ":", constructor, "(", arguments @ ..] => {
            let Some((_, status)) = STATUSES.iter().find(|(name, _)| name == constructor) else {
                return;
            };
            if let Some(code) = string(arguments[0]) {
                interface.add(format!("error {code}"));
                interface.add(format!("error {code}: status {status}"));
            } else {
                let is_method = matches!(arguments, [_, ".", "code", "(", ")", ..]);
                assert!(
                    is_method,
                    "cannot find the code in Failure::{constructor}({}",
                    arguments[0]
                );
            }
        }
        ["fn", "code", "(", "&", "self", ")", "-", ">", "&", "'", "static", "str", body @ ..] => {
            for code in block(body).iter().filter_map(|token| string(token)) {
                interface.add(format!("error {code}"));
            }
        }
        ["problem", "(", code, ..] | ["code", ":", code, ..] => {
            if let Some(code) = string(code) {
                interface.add(format!("problem {code}"));
            }
        }
        _ => {}
    });
}

/// A metric is a call of `Family::gauge` or `Family::counter`. The next `.is(…)` or `.by("label", …)` gives its label.
/// Without either, it has the label of the `.by` that precedes it in the same function.
pub(crate) fn add_metrics(interface: &mut Interface, source: &Crate) {
    let mut prefix = None;
    let mut metrics: Vec<(&str, &str, Option<&str>)> = Vec::new();
    let (mut is_open, mut shared_label) = (false, None);
    scan(source, |tokens| match tokens {
        ["Registry", ":", ":", "with_prefix", "(", name, ..] => prefix = string(name),
        ["Family", ":", ":", kind, "(", name, ..] => {
            metrics.push((string(name).expect("a metric's name is a literal"), kind, shared_label));
            is_open = true;
        }
        [".", method @ ("is" | "by"), "(", argument, ..] => {
            let label = string(argument).filter(|_| *method == "by");
            match metrics.last_mut().filter(|_| is_open) {
                Some(metric) => (metric.2, is_open) = (label, false),
                None => shared_label = label,
            }
        }
        ["fn", name, ..] if *name != "(" => (is_open, shared_label) = (false, None),
        _ => {}
    });
    let prefix = prefix.expect("the registry has a prefix");
    for (name, kind, label) in metrics {
        interface.add(format!("metric {prefix}_{name}{{{}}}: {kind}", label.unwrap_or_default()));
    }
}

/// The variables that the configuration reads. Those of flags come from clap.
pub(crate) fn add_variables(interface: &mut Interface, config: &Crate) {
    scan(config, |tokens| {
        if let [".", "read" | "get", "(", name, ..] = tokens
            && let Some(name) = string(name)
        {
            interface.add(format!("variable OVERLAYD_{name}"));
        }
    });
}

pub(crate) fn add_plain_routes(interface: &mut Interface, agent: &Crate) {
    scan(agent, |tokens| {
        if let [".", "route", "(", path, ",", method, "(", ..] = tokens
            && let Some(path) = string(path)
        {
            interface.add(format!("route {path} {}", method.to_uppercase()));
        }
    });
}

/// Calls `visit` with the tokens from each position to the end.
fn scan<'a>(source: &'a Crate, mut visit: impl FnMut(&[&'a str])) {
    let tokens: Vec<&str> = source.tokens.iter().map(String::as_str).collect();
    (0..tokens.len()).for_each(|at| visit(&tokens[at..]));
}

/// The block that `tokens` start with.
fn block<'a>(tokens: &'a [&'a str]) -> &'a [&'a str] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth == 0
    });
    &tokens[..end.expect("balanced braces")]
}

const STATUSES: [(&str, u16); 6] = [
    ("bad_request", 400),
    ("forbidden", 403),
    ("not_found", 404),
    ("conflict", 409),
    ("internal", 500),
    ("unavailable", 503),
];
