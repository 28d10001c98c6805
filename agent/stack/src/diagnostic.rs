//! Errors and notices with source locations. They are collected, so that one run reports all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use api::error::harmless;

/// A location in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The file, as the caller names it.
    pub file: Arc<str>,
    /// The line, counted from 1.
    pub line: u32,
    /// The column in characters, counted from 1.
    pub column: u32,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// The severity of a diagnostic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The stack is invalid.
    Error,
    /// The stack is valid, but a setting is ignored or may not do what the user expects.
    Notice,
}

/// An error or notice. Prints as `FILE:LINE:COLUMN: error: MESSAGE`, then the related location and the hint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// Whether this is an error or a notice.
    pub severity: Severity,
    /// The location; `None` for a problem outside the files, such as an invalid `-p`.
    pub place: Option<Place>,
    /// The description of the problem.
    pub message: String,
    /// A related location, with its description.
    pub related: Option<(Place, String)>,
    /// How to fix the problem.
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
    /// Adds an error.
    pub(super) fn error(&mut self, place: &Place, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Error, Some(place), message.into())
    }

    /// Adds an error without a location.
    pub(super) fn error_anywhere(&mut self, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Error, None, message.into())
    }

    /// Adds a notice.
    pub(super) fn notice(&mut self, place: &Place, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Notice, Some(place), message.into())
    }

    /// Records a key that only the container engine uses. One notice per file lists them all.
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
        let rank: std::collections::HashMap<_, _> =
            files.iter().copied().zip(0..files.len()).rev().collect();
        self.found.sort_by_cached_key(|d| {
            d.place.as_ref().map(|p| (rank.get(&*p.file), p.line, p.column, d.severity as u8))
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

/// Returns a "did you mean" hint with the closest known word, if one is close enough.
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
