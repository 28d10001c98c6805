//! The problems that `overlayd status` reports.

use codes::{ProblemCode, Severity};
use serde::{Deserialize, Serialize};

/// A lasting condition of the host or the cluster that needs attention.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// A stable identifier, such as `members_down`. `docs/reference/codes.md` lists them, and a
    /// newer agent can send others.
    pub code: String,
    /// What is wrong.
    pub message: String,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// `error` (traffic or the control plane is broken now), `warning` (something is degraded or
    /// will break) or `info` (advice, or a state that an operator has set).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<String>,
    /// The affected object, such as `node/h2` or `network/app`. It is absent if there is no single
    /// one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// When the agent first saw the problem, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
}

/// The problems that the other members report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterProblems {
    /// The problems, with root causes first. A problem that several members report is listed once.
    pub problems: Vec<SharedProblem>,
    /// How many further problems were left out to bound the response. None is more severe than the
    /// worst one listed.
    #[serde(default)]
    pub omitted: u64,
    /// The names of the members that are down or did not respond.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The members that were not asked before the query's deadline. They may be healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_asked: Vec<String>,
    /// Always empty.
    #[serde(default)]
    pub unsupported: Vec<String>,
}

/// A problem, and the members that report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedProblem {
    /// The problem. `since` is the earliest of these members' times.
    pub problem: Problem,
    /// The names of the members that report it.
    pub nodes: Vec<String>,
}

impl Problem {
    /// A problem with the severity that the catalogue gives its code.
    pub fn new(code: ProblemCode, message: impl Into<String>) -> Self {
        let severity = Some(code.severity().to_string());
        Self { code: code.into(), message: message.into(), severity, ..Self::default() }
    }

    /// The stated severity. If that is missing or invalid, it is that of the code, or `Warning` if
    /// the code is unknown too.
    pub fn effective_severity(&self) -> Severity {
        let stated = Severity::ALL
            .iter()
            .find(|severity| Some(severity.as_str()) == self.severity.as_deref());
        let of_code = || self.code.parse().ok().map(ProblemCode::severity);
        stated.copied().or_else(of_code).unwrap_or(Severity::Warning)
    }

    /// Sets the hint.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Sets the subject.
    #[must_use]
    pub fn subject(self, subject: impl Into<String>) -> Self {
        Self { subject: Some(subject.into()), ..self }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_problem_without_the_new_fields_and_with_an_unknown_code_round_trips() {
        let sent = json!({"code": "not_in_the_catalogue", "message": "m"});
        let problem: Problem = serde_json::from_value(sent.clone()).expect("a valid problem");
        assert_eq!(json!(problem), sent);
    }

    #[test]
    fn a_new_problem_has_the_severity_of_its_code() {
        let problem = Problem::new(ProblemCode::MembersDown, "m").hint("h").subject("h2");
        let expected = json!({
            "code": "members_down", "message": "m", "hint": "h", "severity": "error", "subject": "h2", "since": 7,
        });
        assert_eq!(json!(Problem { since: Some(7), ..problem }), expected);
    }
}
