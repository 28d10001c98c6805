//! The constructor of every [`Problem`] that `overlayd status` reports.

use api::types::Problem;

/// `code` is stable and meant for programs. `message` says what is wrong, and `hint` what to do about it.
pub(super) fn problem(code: &str, message: String, hint: &str) -> Problem {
    Problem { code: code.into(), message, hint: Some(hint.into()) }
}
