//! How codes are classified: problems by severity, errors by who must act.

use std::fmt;

/// How urgent a problem is. Sorting in ascending order puts the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Traffic or the control plane is broken now.
    Error,
    /// Something is degraded, or will break.
    Warning,
    /// Advice, or a state that an operator has set.
    Info,
}

impl Severity {
    /// Every severity, the most urgent first.
    pub const ALL: &[Self] = &[Self::Error, Self::Warning, Self::Info];

    /// The spelling in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Who must act before a failed request can succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Actor {
    /// The caller must change the request, or remove what conflicts with it.
    Caller,
    /// An operator must repair a host or the cluster.
    Operator,
    /// The agent usually clears the condition by itself, so the caller can retry.
    Agent,
}

impl Actor {
    /// The spelling in the manual.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Caller => "caller",
            Self::Operator => "operator",
            Self::Agent => "agent",
        }
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
