//! The constructor of every [`Problem`] that `overlayd status` reports.

use api::types::Problem;
use codes::ProblemCode;

/// `message` says what is wrong, and `hint` what to do about it.
pub(super) fn problem(code: ProblemCode, message: String, hint: &str) -> Problem {
    Problem::new(code, message).hint(hint)
}
