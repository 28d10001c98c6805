//! What is wrong, or left aside, and where: every finding has a place, and all are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use api::error::harmless;

/// A place in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The file, as the caller names it.
    pub file: Arc<str>,
    /// From 1.
    pub line: u32,
    /// In characters, from 1.
    pub column: u32,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// Whether a finding stops the stack from being used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// It does.
    Error,
    /// It does not; something is not as it may seem.
    Notice,
}

/// One finding. Prints as `FILE:LINE:COLUMN: error: MESSAGE`, with indented lines for what belongs to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// Whether it stops the stack from being used.
    pub severity: Severity,
    /// Where; a wrong `-p` has no place.
    pub place: Option<Place>,
    /// What.
    pub message: String,
    /// Another place that has to do with it, and what is there.
    pub related: Option<(Place, String)>,
    /// What to do.
    pub hint: Option<String>,
}

impl Diagnostic {
    pub(super) fn hint(&mut self, hint: impl Into<String>) -> &mut Self {
        self.hint = Some(hint.into());
        self
    }

    pub(super) fn maybe_hint(&mut self, hint: Option<String>) -> &mut Self {
        self.hint = self.hint.take().or(hint);
        self
    }

    pub(super) fn related(&mut self, place: &Place, what: impl Into<String>) -> &mut Self {
        self.related = Some((place.clone(), what.into()));
        self
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(place) = &self.place {
            write!(f, "{place}: ")?;
        }
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Notice => "notice",
        };
        write!(f, "{severity}: {}", harmless(&self.message, &[]))?;
        if let Some((place, what)) = &self.related {
            write!(f, "\n  {place}: {}", harmless(what, &[]))?;
        }
        if let Some(hint) = &self.hint {
            write!(f, "\n  hint: {}", harmless(hint, &[]))?;
        }
        Ok(())
    }
}

/// Collects findings while files are read.
#[derive(Debug, Default)]
pub(super) struct Findings {
    found: Vec<Diagnostic>,
    unused: BTreeMap<Arc<str>, (Place, BTreeSet<&'static str>)>,
}

impl Findings {
    /// Something is wrong at a place.
    pub(super) fn error(&mut self, place: &Place, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Error, Some(place), message.into())
    }

    /// Something is wrong that is in no file.
    pub(super) fn error_anywhere(&mut self, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Error, None, message.into())
    }

    /// Something is not as it may seem.
    pub(super) fn notice(&mut self, place: &Place, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Notice, Some(place), message.into())
    }

    /// A key that is the container engine's; one notice a file names them all.
    pub(super) fn unused(&mut self, place: &Place, key: &'static str) {
        let (first, keys) = self
            .unused
            .entry(place.file.clone())
            .or_insert_with(|| (place.clone(), BTreeSet::new()));
        if (place.line, place.column) < (first.line, first.column) {
            *first = place.clone();
        }
        keys.insert(key);
    }

    /// Whether any error was found.
    pub(super) fn has_errors(&self) -> bool {
        self.found.iter().any(|d| d.severity == Severity::Error)
    }

    /// All findings by place; `files` gives the order of the files. Repeats (through an alias or a merge) are left out.
    pub(super) fn into_sorted(mut self, files: &[&str]) -> Vec<Diagnostic> {
        for (place, keys) in std::mem::take(&mut self.unused).into_values() {
            let keys: Vec<_> = keys.into_iter().collect();
            self.notice(&place, format!("left to the container engine: {}", keys.join(", ")));
        }
        self.found.sort_by_key(|d| {
            d.place.as_ref().map(|p| {
                (files.iter().position(|f| **f == *p.file), p.line, p.column, d.severity as u8)
            })
        });
        let mut sorted: Vec<Diagnostic> = Vec::with_capacity(self.found.len());
        for diagnostic in self.found {
            let mut same_place = sorted.iter().rev().take_while(|d| d.place == diagnostic.place);
            if !same_place.any(|known| *known == diagnostic) {
                sorted.push(diagnostic);
            }
        }
        sorted
    }

    fn add(
        &mut self,
        severity: Severity,
        place: Option<&Place>,
        message: String,
    ) -> &mut Diagnostic {
        let place = place.cloned();
        self.found.push(Diagnostic { severity, place, message, related: None, hint: None });
        self.found.last_mut().expect("just pushed")
    }
}

/// The known word nearest to a misspelt one, as a question.
pub(super) fn suggest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let folded = word.to_lowercase().replace('-', "_");
    known
        .into_iter()
        .map(|candidate| {
            (strsim::osa_distance(&folded, &candidate.to_lowercase().replace('-', "_")), candidate)
        })
        .filter(|(distance, candidate)| *distance <= ((candidate.chars().count() + 1) / 3).min(3))
        .min()
        .map(|(_, candidate)| format!("did you mean `{candidate}`?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_similar_word_is_suggested() {
        let known = ["ports", "networks", "healthcheck"];
        assert_eq!(suggest("prots", known).as_deref(), Some("did you mean `ports`?"));
        assert_eq!(suggest("health-check", known).as_deref(), Some("did you mean `healthcheck`?"));
        assert_eq!(suggest("Network", known).as_deref(), Some("did you mean `networks`?"));
        assert_eq!(suggest("quota", known), None);
        assert_eq!(suggest("x", ["y"]), None);
    }
}
