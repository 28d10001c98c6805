//! The result of one check, and the report.

use client::terminal::output::count;

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The check passed.
    Good,
    /// Advice, or something that will break traffic once a feature is used.
    Note,
    /// A requirement is missing, or traffic is broken now. The command exits 1.
    Bad,
    /// The check could not run.
    Unknown,
}

impl Outcome {
    pub(super) fn bad_if(is_broken: bool) -> Self {
        if is_broken { Self::Bad } else { Self::Note }
    }
}

/// One check.
#[derive(Clone, Debug)]
pub(super) struct Check {
    pub(super) outcome: Outcome,
    pub(super) subject: &'static str,
    pub(super) text: String,
    pub(super) hint: Option<String>,
}

impl Check {
    pub(super) fn new(outcome: Outcome, subject: &'static str, text: impl Into<String>) -> Self {
        Self { outcome, subject, text: text.into(), hint: None }
    }

    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

pub(super) fn render(checks: &[Check]) -> String {
    let mut text = String::new();
    for check in checks {
        let mark = match check.outcome {
            Outcome::Good => "ok",
            Outcome::Note => "note",
            Outcome::Bad => "BAD",
            Outcome::Unknown => "?",
        };
        text.push_str(&format!("{mark:<5}{}: {}\n", check.subject, check.text));
        if let Some(hint) = &check.hint {
            text.push_str(&format!("     try: {hint}\n"));
        }
    }
    match checks.iter().filter(|check| check.outcome == Outcome::Bad).count() {
        0 => text.push_str("\nNo blocking problems found.\n"),
        n => text.push_str(&format!("\nFound {}.\n", count(n, "blocking problem"))),
    }
    text
}
