//! Keeps secret variables out of recorded health checks, and warns when another variable's value
//! goes into a record. Every member of the cluster can read records.
//!
//! Labels and health checks are free text, so the warning lists every variable used in them. Names
//! and addresses are public by nature, so a variable used there is listed only if its name suggests
//! a secret.

use std::collections::BTreeSet;

use api::types::{HealthGate, Probe};

use super::credentials::is_secret_variable;
use super::diagnostic::{Findings, Place};
use super::model::Stack;
use super::node::Map;

/// Leaves a command with a secret to Docker, and refuses the checks that an agent would have to run.
pub(super) fn withhold_checks(stack: &mut Stack, root: &Map, findings: &mut Findings) {
    for (key, service) in &mut stack.services {
        let HealthGate::Check(check) = &service.health else { continue };
        let texts = match &check.probe {
            Probe::Exec { command } => command.as_slice(),
            Probe::Http { path, .. } => std::slice::from_ref(path),
            _ => continue,
        };
        let Some((place, name)) = secret_in(texts, findings) else { continue };
        let settings = root.get("services").and_then(|services| services.map()?.get(key)?.map());
        let has_image = settings.is_some_and(|own| own.get("image").or(own.get("build")).is_some());
        if has_image && matches!(check.probe, Probe::Exec { .. }) {
            service.health = HealthGate::Engine;
            stack.startup.withheld_checks.insert(key.clone());
        } else {
            let message = format!("every cluster member could read `{name}` in this health check");
            findings.strict_error(&place, message).hint(
                "use a command that reads the secret from the container's environment, as `$$NAME`",
            );
        }
    }
}

/// The place and the name of a secret variable whose value is in one of the `texts` of a check.
fn secret_in(texts: &[String], findings: &Findings) -> Option<(Place, String)> {
    let substitutions = findings.secrets.substitutions.iter();
    let mut used = substitutions.filter(|found| found.is_free_text && texts.contains(&found.text));
    used.find_map(|substitution| {
        let mut variables = substitution.values.iter();
        let (name, _) =
            variables.find(|(name, range)| is_secret_variable(name) && !range.is_empty())?;
        Some((substitution.place.clone()?, name.clone()))
    })
}

/// Adds the notices that list the variables whose values would be disclosed.
pub(super) fn warn(stack: &Stack, findings: &mut Findings) {
    if findings.secrets.count() == 0 {
        return;
    }
    // Search the final model, because a value may be overridden or belong to a skipped service.
    if let Some((place, names)) = variables_in(&recorded_text(stack), findings) {
        findings
            .notice(&place, format!("every cluster member can read the value of {names}"))
            .hint("labels, the paths of health checks and names are stored in records");
    }
    if let Some((place, names)) = variables_in(&check_commands(stack), findings) {
        let message = format!("after `apply`, every cluster member can read the value of {names}");
        findings.notice(&place, message).hint(
            "`apply` stores the command of a health check in a record, but `up` and `stack deploy` do not; write `$$NAME` to read a secret from the container's environment",
        );
    }
}

/// The first place and the list of the variables that went into one of the `texts`.
fn variables_in(texts: &BTreeSet<String>, findings: &Findings) -> Option<(Place, String)> {
    let mut first = None;
    let mut names = BTreeSet::new();
    for substitution in &findings.secrets.substitutions {
        let all = substitution.values.iter().map(|(name, _)| name);
        let mut named = all.filter(|name| substitution.is_free_text || is_secret(name)).peekable();
        if named.peek().is_some() && texts.contains(&substitution.text.to_lowercase()) {
            first = first.or_else(|| substitution.place.clone());
            names.extend(named);
        }
    }
    let names: Vec<_> = names.into_iter().map(|name| format!("`{name}`")).collect();
    Some((first?, names.join(", ")))
}

/// The words of the health checks' commands, in lower case. A deployment leaves them to Docker.
fn check_commands(stack: &Stack) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    for service in stack.services.values() {
        if let HealthGate::Check(check) = &service.health
            && let Probe::Exec { command } = &check.probe
        {
            words.extend(command.iter().map(|word| word.to_lowercase()));
        }
    }
    words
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
        if let HealthGate::Check(check) = &service.health
            && let Probe::Http { path, .. } = &check.probe
        {
            texts.push(path);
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
