//! Errors and notices with source locations. They are collected, so that one run reports all of
//! them.

mod no_break;
pub(super) mod secrets;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use api::error::harmless;
use api::types::Dialect;

use super::advice::Advice;
use super::limits::{Budget, MAX_ERRORS, MAX_NOTICES};

/// A location in a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
        write!(f, "{}:{}:{}", harmless(&self.file, &[]), self.line, self.column)
    }
}

/// The severity of a diagnostic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Severity {
    /// The stack is invalid.
    Error,
    /// The stack is valid, but a setting is ignored or may not do what the user expects.
    Notice,
}

/// An error or notice. Prints as `FILE:LINE:COLUMN: error: MESSAGE`, then the related location and
/// the hint.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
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
    /// The further locations of the same notice.
    pub repeats: Vec<Place>,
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
        if !self.repeats.is_empty() {
            let first = self.repeats.iter().take(SHOWN_REPEATS);
            let first: Vec<_> = first.map(Place::to_string).collect();
            let more = if self.repeats.len() > SHOWN_REPEATS { ", ..." } else { "" };
            write!(f, " ({} times; also {}{more})", self.repeats.len() + 1, first.join(", "))?;
        }
        if let Some((place, what)) = &self.related {
            write!(f, "\n  {place}: {}", harmless(what, &[]))?;
        }
        if let Some(hint) = &self.hint {
            write!(f, "\n  hint: {}", harmless(hint, &[]))?;
        }
        Ok(())
    }
}

/// Variables without a value.
#[derive(Debug, Default)]
pub(super) struct UnsetVariables {
    /// The variables that an invalid `.env` line was meant to define, with that line's location.
    pub(super) invalid: BTreeMap<String, Place>,
    /// The variables for which a notice has already been added.
    pub(super) reported: BTreeSet<String>,
}

/// Collects findings while files are read.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) dialect: Dialect,
    /// Whether [`Self::strict_error`] adds only a notice.
    pub(super) is_lenient: bool,
    pub(super) budget: Budget,
    pub(super) secrets: secrets::Secrets,
    pub(super) unset: UnsetVariables,
    pub(super) no_break_spaces: no_break::NoBreakSpaces,
    /// The number of errors and the number of notices. Once a count exceeds its limit, further
    /// diagnostics of that severity go to `discarded`.
    counts: [usize; 2],
    discarded: Option<Diagnostic>,
    found: Vec<Diagnostic>,
}

impl Findings {
    /// The hints that suit the files' dialect.
    pub(super) fn advice(&self) -> &'static Advice {
        Advice::for_dialect(self.dialect)
    }

    /// Adds an error.
    pub(super) fn error(&mut self, place: &Place, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Error, Some(place), message.into())
    }

    /// Adds an error that older versions did not report. Lenient reading makes it a notice, so that
    /// a stack that they deployed can still be scaled, rolled back and removed.
    pub(super) fn strict_error(
        &mut self,
        place: &Place,
        message: impl Into<String>,
    ) -> &mut Diagnostic {
        let severity = if self.is_lenient { Severity::Notice } else { Severity::Error };
        self.add(severity, Some(place), message.into())
    }

    /// Adds an error without a location.
    pub(super) fn error_anywhere(&mut self, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Error, None, message.into())
    }

    /// Adds a notice.
    pub(super) fn notice(&mut self, place: &Place, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Notice, Some(place), message.into())
    }

    /// Adds a notice without a location.
    pub(super) fn notice_anywhere(&mut self, message: impl Into<String>) -> &mut Diagnostic {
        self.add(Severity::Notice, None, message.into())
    }

    /// Runs `check`. If it finds errors, they become notices with `hint`, and the result is `None`.
    pub(super) fn tolerating<T>(
        &mut self,
        hint: &str,
        check: impl FnOnce(&mut Self) -> T,
    ) -> Option<T> {
        let first = self.found.len();
        let errors = self.counts[0];
        let result = check(self);
        if self.counts[0] == errors {
            return Some(result);
        }
        // Tolerated errors still count towards `MAX_ERRORS`. Once that limit is exceeded, errors
        // are no longer turned into notices.
        if self.counts[0] <= MAX_ERRORS {
            for error in self.found[first..].iter_mut().filter(|d| d.severity == Severity::Error) {
                error.severity = Severity::Notice;
                error.hint(hint);
            }
        }
        None
    }

    /// Whether any error was found.
    pub(super) fn has_errors(&self) -> bool {
        self.found.iter().any(|d| d.severity == Severity::Error)
    }

    /// All findings by place; `files` gives the order of the files. Repeats (through an alias or a
    /// merge) are left out, and equal notices become one.
    pub(super) fn into_sorted(mut self, files: &[&str]) -> Vec<Diagnostic> {
        self.secrets.redact(&mut self.found);
        self.found.iter_mut().for_each(|diagnostic| self.no_break_spaces.explain(diagnostic));
        let rank: HashMap<_, _> = files.iter().copied().zip(0..files.len()).rev().collect();
        self.found.sort_by_cached_key(|d| {
            d.place.as_ref().map(|p| (rank.get(&*p.file), p.line, p.column, d.severity as u8))
        });
        let mut sorted: Vec<Diagnostic> = Vec::with_capacity(self.found.len());
        let mut seen = HashSet::new();
        let mut notices = HashMap::<_, usize>::new();
        for diagnostic in self.found.iter().filter(|diagnostic| seen.insert(*diagnostic)) {
            if diagnostic.severity == Severity::Notice {
                match notices.entry((&diagnostic.message, &diagnostic.hint)) {
                    Entry::Occupied(first) => {
                        sorted[*first.get()].repeats.extend(diagnostic.place.clone());
                        continue;
                    }
                    Entry::Vacant(first) => _ = first.insert(sorted.len()),
                }
            }
            sorted.push(diagnostic.clone());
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
        let related = None;
        let hint = None;
        let repeats = Vec::new();
        let mut diagnostic = Diagnostic { severity, place, message, related, hint, repeats };
        let (count, limit, what) = match severity {
            Severity::Error => (&mut self.counts[0], MAX_ERRORS, "errors"),
            Severity::Notice => (&mut self.counts[1], MAX_NOTICES, "notices"),
        };
        *count += 1;
        if *count > limit {
            if *count == limit + 1 {
                diagnostic.message = format!("too many {what}: the limit is {limit}");
                self.found.push(diagnostic.clone());
            }
            return self.discarded.insert(diagnostic);
        }
        self.found.push(diagnostic);
        self.found.last_mut().expect("just pushed")
    }
}

/// Spelling suggestions. Only the first few unknown names get one, because each search compares the
/// name with all known names.
#[derive(Default)]
pub(super) struct Suggestions(usize);

impl Suggestions {
    const MOST: usize = 20;

    pub(super) fn nearest<'a>(
        &mut self,
        word: &str,
        known: impl IntoIterator<Item = &'a str>,
    ) -> Option<String> {
        self.0 += 1;
        (self.0 <= Self::MOST).then(|| suggest(word, known))?
    }
}

/// Returns a "did you mean" hint with the closest known word, if one is close enough.
pub(super) fn suggest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    nearest(word, known)
        .filter(|(distance, candidate)| *distance <= ((candidate.chars().count() + 1) / 3).min(3))
        .map(|(_, candidate)| format!("did you mean `{candidate}`?"))
}

/// The closest known word and its edit distance, ignoring case and the difference between `-` and
/// `_`.
pub(super) fn nearest<'a>(
    word: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<(usize, &'a str)> {
    let fold = |word: &str| word.to_lowercase().replace('-', "_");
    let folded = fold(word);
    // No caller accepts a distance above 3, and the distance of a long word is expensive.
    // The number of candidates is bounded, because many words may be looked up among many.
    let known = known.into_iter().take(500).filter(|candidate| candidate.len() <= 64);
    let near = known.filter(|candidate| candidate.len().abs_diff(word.len()) <= 3);
    near.map(|candidate| (strsim::osa_distance(&folded, &fold(candidate)), candidate)).min()
}

/// How many further locations a repeated notice lists.
const SHOWN_REPEATS: usize = 2;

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
