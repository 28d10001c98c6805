//! Remembers how far the logs of a host's containers were printed, so that `logs --follow` can
//! resume without a gap or a repeated line.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

const MAX_CONTAINERS: usize = 1000;
/// How many lines of a container are recognised when they arrive again.
const RECENT_LINES: usize = 256;
/// The form of Docker's timestamps. They have a fixed width, so they sort as text.
const TIMESTAMP: &str = "0000-00-00T00:00:00.000000000Z";

#[derive(Default)]
pub(crate) struct LogPosition {
    /// The host's time in seconds when it was first followed.
    pub(super) began: Option<u64>,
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

    /// Turns `ID NAME | TIMESTAMP TEXT` into `NAME | TEXT`, or `None` if that line was printed.
    /// Docker's own errors have no timestamp, and the rest of a split line has no prefix.
    pub(super) fn advance(&mut self, line: &str) -> Option<String> {
        let is_id = |id: &str| id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let Some((id, named)) = line.split_once(' ').filter(|(id, _)| is_id(id)) else {
            return Some(line.to_owned());
        };
        let parts = named.split_once(" | ").and_then(|(name, rest)| {
            let (time, text) = rest.split_once(' ').filter(|(time, _)| is_timestamp(time))?;
            Some((name, time, text))
        });
        let Some((name, time, text)) = parts else { return Some(named.to_owned()) };
        self.make_room(id);
        let printed = self.containers.entry(id.to_owned()).or_default();
        let mut hasher = DefaultHasher::new();
        (time, text).hash(&mut hasher);
        if printed.recent.contains(&hasher.finish()) {
            return None;
        }
        printed.recent.truncate(RECENT_LINES - 1);
        printed.recent.push_front(hasher.finish());
        if time > printed.latest.as_str() {
            time.clone_into(&mut printed.latest);
        }
        // Docker repeats the timestamp for each 16 KiB of a line.
        Some(format!("{name} | {}", text.replace(&format!("{time} "), "")))
    }

    fn make_room(&mut self, id: &str) {
        if self.containers.len() >= MAX_CONTAINERS && !self.containers.contains_key(id) {
            let oldest = self.containers.iter().min_by_key(|(_, printed)| &printed.latest);
            let oldest = oldest.map(|(id, _)| id.clone()).unwrap_or_default();
            self.containers.remove(&oldest);
        }
    }
}

fn is_timestamp(text: &str) -> bool {
    let shape = text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    shape.eq(TIMESTAMP.bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_printed_once_without_its_timestamp() {
        let (mut position, id) = (LogPosition::default(), "a".repeat(64));
        let [early, late] = [1, 2].map(|digit| format!("2026-01-01T00:00:00.00000000{digit}Z"));
        let mut advance = |text: &str| position.advance(&format!("{id} web-1 | {text}"));
        assert_eq!(advance(&format!("{late} a | b")).as_deref(), Some("web-1 | a | b"));
        assert_eq!(advance(&format!("{late} a | b")), None);
        assert_eq!(advance(&format!("{early} a | b")).as_deref(), Some("web-1 | a | b"));
        assert_eq!(advance(&format!("{late} lo{late} ng")).as_deref(), Some("web-1 | long"));
        assert_eq!(advance("Error from daemon").as_deref(), Some("web-1 | Error from daemon"));
        assert_eq!(position.cursors(), format!("{id}={late}"));
    }
}
