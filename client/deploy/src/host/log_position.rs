//! Remembers how far the logs of a host's containers were printed, so that `logs --follow` can
//! resume without a gap or a repeated line.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::log_line::LogLine;

const MAX_CONTAINERS: usize = 1000;
/// How many lines of a container are recognised when they arrive again.
const RECENT_LINES: usize = 256;

#[derive(Default)]
pub(crate) struct LogPosition {
    /// The host's time in seconds when it was first followed.
    pub(crate) began: Option<u64>,
    /// By container ID.
    containers: BTreeMap<String, Printed>,
}

#[derive(Default)]
struct Printed {
    latest: String,
    /// The hashes of the last lines.
    recent: VecDeque<u64>,
}

impl LogPosition {
    /// Returns `ID=TIMESTAMP` for the latest line of each container, separated by spaces.
    pub(super) fn cursors(&self) -> String {
        let cursors =
            self.containers.iter().map(|(id, printed)| format!("{id}={}", printed.latest));
        cursors.collect::<Vec<_>>().join(" ")
    }

    /// Records a line, and returns whether it is new.
    pub(crate) fn advance(&mut self, line: &LogLine) -> bool {
        let LogLine { id, time: Some(time), part, text, .. } = line else { return true };
        self.make_room(id);
        let printed = self.containers.entry(id.clone()).or_default();
        let mut hasher = DefaultHasher::new();
        (time, part, text).hash(&mut hasher);
        if *time > printed.latest {
            printed.latest.clone_from(time);
        } else if printed.recent.contains(&hasher.finish()) {
            return false;
        }
        printed.recent.truncate(RECENT_LINES - 1);
        printed.recent.push_front(hasher.finish());
        true
    }

    fn make_room(&mut self, id: &str) {
        if self.containers.len() >= MAX_CONTAINERS && !self.containers.contains_key(id) {
            let oldest = self.containers.iter().min_by_key(|(_, printed)| &printed.latest);
            let oldest = oldest.map(|(id, _)| id.clone()).unwrap_or_default();
            self.containers.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_new_once_and_the_cursor_has_the_latest_time() {
        let mut position = LogPosition::default();
        let mut advance = |time: Option<&str>, part| {
            let time = time.map(str::to_owned);
            position.advance(&LogLine { id: "a".into(), time, part, ..LogLine::default() })
        };
        assert!(advance(Some("T2"), 0) && !advance(Some("T2"), 0));
        assert!(advance(Some("T2"), 1) && advance(Some("T1"), 0));
        assert!(advance(None, 0) && advance(None, 0));
        assert_eq!(position.cursors(), "a=T2");
    }
}
