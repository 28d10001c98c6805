//! Interpolates every value of a document, and reports the problems in those that overlayd reads.
//!
//! The container engine checks the other values, such as a `${PASSWORD:?}` under `environment`,
//! because only hosts that run the container need that variable.
//! In a Swarm file, all problems are reported, because nothing else interpolates it.

use std::collections::BTreeMap;

use api::types::Dialect;

use super::diagnostic::secrets::Substitution;
use super::diagnostic::{Findings, Place, suggest};
use super::keys;
use super::node::{Mark, Node, Value};
use super::template::{self, Expansion, Problem};

/// Variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Whether variables are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interpolation {
    /// They are replaced by their values in the environment.
    Apply,
    /// They stay as written.
    Skip,
}

/// Interpolates a document, except its `name`. [`value`] interpolates `name` earlier, because the
/// project name becomes a variable.
pub(super) fn document(root: &mut Node, variables: &Variables, findings: &mut Findings) {
    let Some(map) = root.map_mut() else { return };
    let mut walk = Walk { variables, findings, dialect: Dialect::Compose };
    for entry in map.entries.iter_mut().filter(|entry| entry.key != "name") {
        walk.node(&mut entry.node, &mut vec![&entry.key]);
    }
}

/// Interpolates a document as `docker stack deploy` does.
pub(super) fn swarm_document(root: &mut Node, variables: &Variables, findings: &mut Findings) {
    let mut walk = Walk { variables, findings, dialect: Dialect::Swarm };
    for entry in root.entries_mut() {
        walk.node(&mut entry.node, &mut vec![&entry.key]);
    }
}

/// Interpolates a value that overlayd reads, and all below it.
pub(super) fn value(target: &mut Node, variables: &Variables, findings: &mut Findings) {
    Walk { variables, findings, dialect: Dialect::Compose }.node(target, &mut Vec::new());
}

/// What overlayd does with a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It goes into the model. A problem is an error.
    Setting,
    /// It only helps to infer the number of replicas. A problem is a notice.
    Inference,
    /// Only the container engine reads it. A problem is not reported.
    Unread,
}

impl Role {
    fn at_path(path: &[&str], dialect: Dialect) -> Self {
        let setting_if = |is_read| if is_read { Self::Setting } else { Self::Unread };
        match path {
            _ if dialect == Dialect::Swarm => Self::Setting,
            ["services", _, "volumes" | "scale", ..]
            | ["services", _, "deploy", "mode" | "replicas", ..]
            | ["volumes", _, "driver", ..] => Self::Inference,
            ["services", _, "deploy", key, ..] => setting_if(keys::DEPLOY.used.contains(key)),
            ["services", _, key, ..] => setting_if(keys::SERVICE.used.contains(key)),
            [] | ["services" | "networks" | "include", ..] => Self::Setting,
            _ => Self::Unread,
        }
    }
}

/// Whether the value is free text that goes into a record as it is: a label, a health-check command
/// or a probe's path.
fn is_free_text(path: &[&str]) -> bool {
    let mut below_service = path.iter().skip(2);
    below_service.any(|key| matches!(*key, "labels" | "test" | "path"))
}

struct Walk<'a> {
    variables: &'a Variables,
    findings: &'a mut Findings,
    dialect: Dialect,
}

impl Walk<'_> {
    fn node<'n>(&mut self, node: &'n mut Node, path: &mut Vec<&'n str>) {
        let first = self.findings.secrets.count();
        let place = &node.place;
        match &mut node.value {
            Value::List(items) => items.iter_mut().for_each(|item| self.node(item, path)),
            Value::Map(map) => {
                for entry in &mut map.entries {
                    if let ["services" | "networks"] = path[..] {
                        self.findings.secrets.names.insert(entry.key.clone());
                    }
                    let first = self.findings.secrets.count();
                    path.push(&entry.key);
                    self.node(&mut entry.node, path);
                    path.pop();
                    self.findings.secrets.locate(first, &entry.place);
                }
            }
            Value::Scalar(scalar) if scalar.text.contains('$') => {
                match self.scalar(&scalar.text, place, path) {
                    // As in Compose, the result is a string, even if it looks like a number or
                    // null.
                    Some(text) => (scalar.text, scalar.plain) = (text, false),
                    // The value is dropped, so that it is not reported again.
                    None if Role::at_path(path, self.dialect) == Role::Setting => {
                        node.mark = Mark::Reset
                    }
                    None => {}
                }
            }
            Value::Scalar(_) => {}
        }
        // Skip top-level sections. A section has the same location as its first entry, whose
        // diagnostics must not be matched against the values of the other entries.
        if path.len() != 1 {
            self.findings.secrets.locate(first, place);
        }
    }

    fn scalar(&mut self, template: &str, place: &Place, path: &[&str]) -> Option<String> {
        // Stop silently if the budget is exhausted, because that error has already been reported.
        self.findings.budget.check().ok()?;
        let role = Role::at_path(path, self.dialect);
        let variables = self.variables;
        let lookup = |name: &str| variables.get(name).map(String::as_str);
        let expand = match self.dialect {
            Dialect::Compose => template::expand,
            Dialect::Swarm => template::swarm::expand,
        };
        let expansion = match expand(template, &lookup, &mut self.findings.budget) {
            Ok(expansion) => expansion,
            Err(problem) => {
                let is_exhausted = self.findings.budget.check().is_err();
                let role = if is_exhausted { Role::Setting } else { role };
                self.report(role, place, &problem, template);
                return None;
            }
        };
        if role == Role::Unread {
            return Some(expansion.text);
        }
        if let Some(problem) = &expansion.skipped {
            self.report(Role::Inference, place, problem, template);
        }
        self.check_missing(&expansion, place)?;
        let Expansion { text, mut values, .. } = expansion;
        // The project name is not treated as a secret, because it appears throughout the output.
        values.retain(|(name, _)| *name != "COMPOSE_PROJECT_NAME");
        if !values.is_empty() {
            self.findings.secrets.add(Substitution {
                place: Some(place.clone()),
                template: template.to_owned(),
                text: text.clone(),
                values: values.into_iter().map(|(name, range)| (name.to_owned(), range)).collect(),
                is_free_text: is_free_text(path),
            });
        }
        Some(text)
    }

    /// Reports variables that are not set. `None` if one was meant to be set by an invalid `.env`
    /// line.
    fn check_missing(&mut self, expansion: &Expansion<'_>, place: &Place) -> Option<()> {
        for name in &expansion.missing {
            if let Some(line) = self.findings.unset.invalid.get(*name).cloned() {
                self.findings
                    .error(place, format!("variable `{name}` has no valid definition"))
                    .related(&line, "correct this line");
                return None;
            }
        }
        for name in &expansion.blank {
            if self.findings.unset.reported.insert((*name).to_owned()) {
                self.findings.secrets.names.insert((*name).to_owned());
                let is_among_first = self.findings.unset.reported.len() <= MAX_SUGGESTIONS;
                let explains_swarm =
                    self.dialect == Dialect::Swarm && self.findings.unset.reported.len() == 1;
                let known = self.variables.keys().map(String::as_str);
                self.findings
                    .notice(place, format!("variable `{name}` is not set; using an empty string"))
                    .maybe_hint(is_among_first.then(|| suggest(name, known)).flatten())
                    .maybe_hint(explains_swarm.then(|| NO_ENV_FILE.into()));
            }
        }
        Some(())
    }

    fn report(&mut self, role: Role, place: &Place, problem: &Problem<'_>, template: &str) {
        let message = match problem {
            Problem::Unclosed => format!("missing closing `}}` in `{template}`"),
            Problem::Malformed(inner) => format!("invalid interpolation `${{{inner}}}`"),
            Problem::StrayDollar if role == Role::Setting => {
                "a `$` starts no valid variable".into()
            }
            Problem::StrayDollar => {
                "a `$` that starts no valid variable is dropped, as in Swarm".into()
            }
            Problem::Required { name, reason: "" } => {
                format!("required variable `{name}` is not set")
            }
            Problem::Required { name, reason } => {
                format!("required variable `{name}` is not set: {reason}")
            }
            Problem::TooLarge(limit) => limit.to_string(),
        };
        let diagnostic = match role {
            Role::Setting => self.findings.error(place, message),
            Role::Inference => self.findings.notice(place, message),
            Role::Unread => return,
        };
        if let Problem::Malformed(_) = problem {
            diagnostic.hint("use `${NAME}`, `${NAME:-default}`, `${NAME:?message}` or `${NAME:+value}`; write `$$` for a literal `$`");
        } else if *problem == Problem::StrayDollar {
            diagnostic.hint("Swarm has `${NAME}`, `${NAME:-default}` and `${NAME:?message}`; write `$$` for a literal `$`");
        }
    }
}

/// The number of unset variables that get a "did you mean". The search is slow.
const MAX_SUGGESTIONS: usize = 20;
const NO_ENV_FILE: &str = "as in Swarm, no `.env` file is read; export the variables";
