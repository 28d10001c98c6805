//! The crate's error.

use std::fmt::Display;

/// What failed and why, in one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub(crate) String);

impl Error {
    /// Joins what failed with its chain of causes.
    pub(crate) fn new(what: impl Display, cause: &dyn std::error::Error) -> Self {
        let mut text = what.to_string();
        let mut next = Some(cause);
        while let Some(cause) = next {
            let part = cause.to_string();
            let part = part.lines().next().unwrap_or_default();
            if !text.contains(part) {
                text = format!("{text}: {part}");
            }
            next = cause.source();
        }
        Self(text)
    }
}

/// Collects the errors of steps that do not depend on each other.
#[derive(Default)]
pub(crate) struct Failures {
    first: Option<Error>,
    count: usize,
}

impl Failures {
    /// Returns the value, or records the error.
    pub(crate) fn check<T>(&mut self, result: Result<T, Error>) -> Option<T> {
        let record = |error| {
            self.first.get_or_insert(error);
            self.count += 1;
        };
        result.map_err(record).ok()
    }

    pub(crate) fn into_result(self) -> Result<(), Error> {
        match self.first {
            None => Ok(()),
            Some(first) if self.count == 1 => Err(first),
            Some(first) => Err(Error(format!("{first} (and {} more)", self.count - 1))),
        }
    }
}
