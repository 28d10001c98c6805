//! Warns when a variable's value goes into a record, because every member of the cluster can read
//! records.
//!
//! Labels and health checks are free text, so the warning lists every variable used in them. Names
//! and addresses are public by nature, so a variable used there is listed only if its name suggests
//! a secret.

use std::collections::BTreeSet;

use api::types::{HealthGate, Probe};

use super::diagnostic::Findings;
use super::model::Stack;

/// Adds one notice that lists the variables whose values would be disclosed.
pub(super) fn warn(stack: &Stack, findings: &mut Findings) {
    if findings.secrets.count() == 0 {
        return;
    }
    // Search the final model, because a value may be overridden or belong to a skipped service.
    let recorded = recorded_text(stack);
    let mut first = None;
    let mut names = BTreeSet::new();
    for substitution in &findings.secrets.substitutions {
        let all = substitution.values.iter().map(|(name, _)| name);
        let mut named = all.filter(|name| substitution.is_free_text || is_secret(name)).peekable();
        if named.peek().is_some() && recorded.contains(&substitution.text.to_lowercase()) {
            first = first.or_else(|| substitution.place.clone());
            names.extend(named);
        }
    }
    let Some(place) = first else { return };
    let names: Vec<_> = names.into_iter().map(|name| format!("`{name}`")).collect();
    let message = format!("every cluster member can read the value of {}", names.join(", "));
    findings.notice(&place, message).hint(
        "labels, health checks and names are stored in records; in a health check, write `$$NAME` to read a secret from the container's environment",
    );
}

/// The strings of the stack's records, in lower case. Each label is included in both its list form
/// and its mapping form.
fn recorded_text(stack: &Stack) -> BTreeSet<String> {
    let mut texts: Vec<&String> = Vec::new();
    let mut labels = Vec::new();
    for network in stack.networks.values().filter(|network| !network.external) {
        texts.push(&network.request.name);
        texts.extend(network.request.allow_to.iter().flatten());
        labels.extend(&network.request.labels);
    }
    for service in stack.services.values() {
        labels.extend(&service.labels);
        labels.extend(service.select.iter().flat_map(|selector| &selector.labels));
        texts.extend(service.networks.values().flat_map(|network| &network.aliases));
        texts.extend(&service.external);
        texts.extend(service.allow_to.iter().flatten());
        if let HealthGate::Check(check) = &service.health {
            match &check.probe {
                Probe::Exec { command } => texts.extend(command),
                Probe::Http { path, .. } => texts.push(path),
                Probe::Tcp { .. } => {}
            }
        }
    }
    texts.extend(labels.iter().flat_map(|(key, value)| [*key, *value]));
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}").to_lowercase());
    texts.into_iter().map(|text| text.to_lowercase()).chain(pairs).collect()
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let endings = ["KEY", "PASS", "PASSWD", "PASSWORD", "PW", "SECRET", "TOKEN"];
    name.split('_').any(|word| endings.iter().any(|ending| word.ends_with(ending)))
}
