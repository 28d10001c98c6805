//! The error type that the agent, the HTTP API, calls between nodes and the CLI all share.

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

/// An error: what failed, why, and what to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// A stable identifier, such as `not_joined`. `docs/reference/codes.md` lists them, and a newer
    /// agent can send others. It is empty if the error did not come from an agent.
    pub code: String,
    /// What failed.
    pub message: String,
    /// The chain of causes, outermost first.
    #[serde(default)]
    pub causes: Vec<String>,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The HTTP status. It is not part of the JSON body, so it is 0 after deserialization and for
    /// local errors.
    #[serde(skip)]
    pub status: u16,
}

impl Failure {
    /// A local error, without a code or an HTTP status.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }

    /// HTTP 400: the request is invalid.
    ///
    /// In this and the following constructors, `code` is a [`codes::ErrorCode`] or a string.
    pub fn bad_request(code: impl AsRef<str>, message: impl fmt::Display) -> Self {
        Self::with_status(BAD_REQUEST, code, message)
    }

    /// HTTP 403: this node lacks the permission.
    pub fn forbidden(code: impl AsRef<str>, message: impl fmt::Display) -> Self {
        Self::with_status(FORBIDDEN, code, message)
    }

    /// HTTP 404: the object does not exist.
    pub fn not_found(code: impl AsRef<str>, message: impl fmt::Display) -> Self {
        Self::with_status(NOT_FOUND, code, message)
    }

    /// HTTP 409: the request conflicts with the current state.
    pub fn conflict(code: impl AsRef<str>, message: impl fmt::Display) -> Self {
        Self::with_status(CONFLICT, code, message)
    }

    /// HTTP 503: the request may succeed later.
    pub fn unavailable(code: impl AsRef<str>, message: impl fmt::Display) -> Self {
        Self::with_status(SERVICE_UNAVAILABLE, code, message)
    }

    /// HTTP 500: an operation on this host failed. The sources of `error` become the causes.
    pub fn internal(code: impl AsRef<str>, error: &(dyn Error + 'static)) -> Self {
        Self::with_status(INTERNAL_SERVER_ERROR, code, error).because_all(error.source())
    }

    /// Sets the hint, which says what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Adds an error and its sources as causes.
    #[must_use]
    pub fn because(self, cause: &(dyn Error + 'static)) -> Self {
        self.because_all(Some(cause))
    }

    /// Adds one cause, given as text.
    #[must_use]
    pub fn because_of(mut self, cause: impl fmt::Display) -> Self {
        self.causes.push(cause.to_string());
        self
    }

    /// Prefixes the message with its context, such as the object that it is about.
    #[must_use]
    pub fn within(mut self, what: impl fmt::Display) -> Self {
        self.message = format!("{what}: {}", self.message);
        self
    }

    /// Combines errors into one, with the code and status of the first and each distinct hint.
    /// Returns `None` if there are none.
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
        first.message = format!("the request has {count} errors");
        first.causes = causes;
        first.hint = (!hints.is_empty()).then(|| hints.join("; "));
        Some(first)
    }

    /// Whether the status is 503, so that a retry may succeed.
    pub fn is_temporary(&self) -> bool {
        self.status == SERVICE_UNAVAILABLE
    }

    fn with_status(status: u16, code: impl AsRef<str>, message: impl fmt::Display) -> Self {
        Self { status, code: code.as_ref().to_owned(), ..Self::new(message.to_string()) }
    }

    /// Adds an optional error and its sources as causes.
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

        // The status may come from another node, which must not be able to turn an error into a
        // success.
        let status = StatusCode::from_u16(self.status).ok();
        let status = status.filter(|s| s.is_client_error() || s.is_server_error());
        (status.unwrap_or(StatusCode::CONFLICT), Json(self)).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_an_enum_or_any_string() {
        let known = Failure::conflict(codes::ErrorCode::NotJoined, "no cluster");
        assert_eq!(known, Failure::conflict("not_joined", "no cluster"));
        let newer = String::from("from_a_newer_node");
        assert_eq!(Failure::conflict(&newer, "no").code, newer);
    }

    #[test]
    fn combined_failures_keep_each_distinct_hint() {
        let refusal = |message: &str, hint| Failure::conflict("taken", message).hint(hint);
        let all = ["a", "b", "c"].into_iter().zip(["free it", "make it", "free it"]);
        let all = Failure::several(all.map(|(message, hint)| refusal(message, hint)).collect());
        let all = all.expect("the list is not empty");
        assert_eq!((all.causes.len(), all.hint.as_deref()), (3, Some("free it; make it")));
    }

    #[cfg(feature = "io")]
    #[test]
    fn a_status_that_is_not_an_error_becomes_409() {
        use axum::http::StatusCode;
        use axum::response::IntoResponse as _;

        for status in [0, 200, 301, 999] {
            let answer = Failure { status, ..Failure::new("no") }.into_response();
            assert_eq!(answer.status(), StatusCode::CONFLICT);
        }
    }
}
