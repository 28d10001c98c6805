//! Why a command failed: the same in the agent, on its socket, between nodes and on a terminal.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;

use serde::{Deserialize, Serialize};

const BAD_REQUEST: u16 = 400;
const FORBIDDEN: u16 = 403;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;
const INTERNAL_SERVER_ERROR: u16 = 500;
const SERVICE_UNAVAILABLE: u16 = 503;

/// What failed, why, and what to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Stable, for programs: `not_joined`, `unknown_network`, `name_taken`… Empty in one that no agent has answered.
    pub code: String,
    /// What failed.
    pub message: String,
    /// Why, outermost first.
    #[serde(default)]
    pub causes: Vec<String>,
    /// What to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The HTTP status that it is answered with. It travels beside the rest, and is 0 where it has not.
    #[serde(skip)]
    pub status: u16,
}

impl Failure {
    /// One that goes to a person, and through no API.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }

    /// The request itself is wrong.
    pub fn bad_request(code: &str, message: impl fmt::Display) -> Self {
        Self::answer(BAD_REQUEST, code, message)
    }

    /// This node may not do that.
    pub fn forbidden(code: &str, message: impl fmt::Display) -> Self {
        Self::answer(FORBIDDEN, code, message)
    }

    /// There is no such thing.
    pub fn not_found(code: &str, message: impl fmt::Display) -> Self {
        Self::answer(NOT_FOUND, code, message)
    }

    /// Something else stands in the way.
    pub fn conflict(code: &str, message: impl fmt::Display) -> Self {
        Self::answer(CONFLICT, code, message)
    }

    /// It may work later.
    pub fn unavailable(code: &str, message: impl fmt::Display) -> Self {
        Self::answer(SERVICE_UNAVAILABLE, code, message)
    }

    /// This host failed.
    pub fn internal(code: &str, error: &(dyn Error + 'static)) -> Self {
        Self::answer(INTERNAL_SERVER_ERROR, code, error).because_all(error.source())
    }

    /// Says what to do.
    #[must_use]
    pub fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Adds a cause and its causes.
    #[must_use]
    pub fn because(self, cause: &(dyn Error + 'static)) -> Self {
        self.because_all(Some(cause))
    }

    /// Adds a cause that is text.
    #[must_use]
    pub fn because_of(mut self, cause: impl fmt::Display) -> Self {
        self.causes.push(cause.to_string());
        self
    }

    /// Says what it is part of.
    #[must_use]
    pub fn within(mut self, what: impl fmt::Display) -> Self {
        self.message = format!("{what}: {}", self.message);
        self
    }

    /// All refusals as one, with each hint once: the first gives its code. `None` if there is none.
    pub fn several(refusals: Vec<Self>) -> Option<Self> {
        let count = refusals.len();
        let mut hints: Vec<_> = refusals.iter().filter_map(|r| r.hint.clone()).collect();
        let mut seen = BTreeSet::new();
        hints.retain(|hint| seen.insert(hint.clone()));
        let mut refusals = refusals.into_iter();
        let mut first = refusals.next()?;
        if count == 1 {
            return Some(first);
        }
        let mut causes = vec![first.to_string()];
        causes.extend(refusals.map(|refusal| refusal.to_string()));
        first.message = format!("{count} things are wrong");
        first.causes = causes;
        first.hint = (!hints.is_empty()).then(|| hints.join("; "));
        Some(first)
    }

    /// Whether it may work later.
    pub fn is_temporary(&self) -> bool {
        self.status == SERVICE_UNAVAILABLE
    }

    fn answer(status: u16, code: &str, message: impl fmt::Display) -> Self {
        Self { status, code: code.to_owned(), ..Self::new(message.to_string()) }
    }

    /// Adds a cause, if there is one, and its causes.
    #[must_use]
    pub fn because_all(mut self, mut cause: Option<&(dyn Error + 'static)>) -> Self {
        while let Some(error) = cause {
            self.causes.push(error.to_string());
            cause = error.source();
        }
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.causes.iter().try_for_each(|cause| write!(f, ": {cause}"))
    }
}

impl Error for Failure {}

#[cfg(feature = "io")]
impl axum::response::IntoResponse for Failure {
    fn into_response(self) -> axum::response::Response {
        use axum::Json;
        use axum::http::StatusCode;

        // it may be another node's word: nothing but a failure makes sense
        let status = StatusCode::from_u16(self.status).ok();
        let status = status.filter(|s| s.is_client_error() || s.is_server_error());
        (status.unwrap_or(StatusCode::CONFLICT), Json(self)).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_refusals_keep_what_to_do_about_each() {
        let refusal = |message: &str, hint| Failure::conflict("taken", message).hint(hint);
        let all = ["a", "b", "c"].into_iter().zip(["free it", "make it", "free it"]);
        let all = Failure::several(all.map(|(message, hint)| refusal(message, hint)).collect());
        let all = all.expect("three");
        assert_eq!((all.causes.len(), all.hint.as_deref()), (3, Some("free it; make it")));
    }

    #[cfg(feature = "io")]
    #[test]
    fn another_node_cannot_make_a_refusal_a_success() {
        use axum::http::StatusCode;
        use axum::response::IntoResponse as _;

        for status in [0, 200, 301, 999] {
            let answer = Failure { status, ..Failure::new("no") }.into_response();
            assert_eq!(answer.status(), StatusCode::CONFLICT);
        }
    }
}
