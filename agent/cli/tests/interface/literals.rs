//! What the code names by string literals: metrics, environment variables and routes outside `api`.

use crate::snapshot::Interface;
use crate::source::{Crate, string};

/// A metric is a call of `Family::gauge` or `Family::counter`. The next `.is(…)` or `.by("label", …)` gives its label.
/// Without either, it has the label of the `.by` that precedes it in the same function.
pub(crate) fn add_metrics(interface: &mut Interface, source: &Crate) {
    let mut prefix = None;
    let mut metrics: Vec<(&str, &str, Option<&str>)> = Vec::new();
    let (mut is_open, mut shared_label) = (false, None);
    source.scan(|tokens| match tokens {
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
    config.scan(|tokens| {
        if let [".", "read" | "get", "(", name, ..] = tokens
            && let Some(name) = string(name)
        {
            interface.add(format!("variable OVERLAYD_{name}"));
        }
    });
}

pub(crate) fn add_plain_routes(interface: &mut Interface, agent: &Crate) {
    agent.scan(|tokens| {
        if let [".", "route", "(", path, ",", method, "(", ..] = tokens
            && let Some(path) = string(path)
        {
            interface.add(format!("route {path} {}", method.to_uppercase()));
        }
    });
}
