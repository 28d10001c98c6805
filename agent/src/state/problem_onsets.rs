//! Remembers when each problem was first seen.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use api::types::Problem;

/// The start time of each current problem, in Unix milliseconds, by code and subject. Messages are not part of the key,
/// because they contain counts and durations that change.
#[derive(Debug, Default)]
pub(crate) struct ProblemOnsets(Mutex<BTreeMap<(String, Option<String>), u64>>);

impl ProblemOnsets {
    /// Sets `since` on all current problems, and forgets the problems that have cleared.
    pub(crate) fn stamp(&self, problems: &mut [Problem], now_unix_ms: u64) {
        let mut onsets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = std::mem::take(&mut *onsets);
        for problem in problems {
            let key = (problem.code.clone(), problem.subject.clone());
            let since = earlier.get(&key).copied().unwrap_or(now_unix_ms);
            problem.since = Some(since);
            onsets.insert(key, since);
        }
    }
}

#[cfg(test)]
mod tests {
    use codes::ProblemCode;

    use super::*;

    #[test]
    fn since_is_kept_per_subject_until_the_problem_clears() {
        let onsets = ProblemOnsets::default();
        let since = |subjects: &[&str], now: u64| {
            let problem = |subject: &&str| {
                Problem::new(ProblemCode::Flapping, format!("for {now} s")).subject(*subject)
            };
            let mut problems: Vec<_> = subjects.iter().map(problem).collect();
            onsets.stamp(&mut problems, now);
            problems.iter().filter_map(|problem| problem.since).collect::<Vec<_>>()
        };
        assert_eq!(since(&["node/a"], 1), [1]);
        assert_eq!(since(&["node/a", "node/b"], 2), [1, 2]);
        assert_eq!(since(&["node/b"], 3), [2]);
        assert_eq!(since(&["node/a", "node/b"], 4), [4, 2]);
    }
}
