//! Parses the lines that the log scripts print. Their text comes from untrusted containers.

use std::fmt;

use api::error::harmless;

use crate::model::{ReplicaName, ReplicaSelector, ServiceName, unique_name};

/// The form of Docker's timestamps. They have a fixed width, so they sort as text.
const TIMESTAMP: &str = "0000-00-00T00:00:00.000000000Z";

/// A line of a container's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogLine {
    /// The container's ID.
    pub(super) id: String,
    /// The container's service and labels, as `SERVICE@NUMBER.SLOT.STANDBY.MODE`. A label may be
    /// empty, and a saved log has at most the first two.
    pub(super) labels: String,
    /// Docker's timestamp. Docker's own errors have none.
    pub(crate) time: Option<String>,
    /// How many parts of a very long line precede this one.
    pub(super) part: u64,
    pub(crate) text: String,
}

impl LogLine {
    /// Parses the line that follows this one: `ID LABELS | TIMESTAMP TEXT`, or a further part of this
    /// one, which has no prefix.
    pub(super) fn parse_next(&self, line: &str) -> Self {
        let is_id = |id: &str| id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let prefixed = line.split_once(' ').filter(|(id, _)| is_id(id));
        let mut next = match prefixed.and_then(|(id, rest)| Some((id, rest.split_once(" | ")?))) {
            Some((id, (labels, text))) => {
                let time = text.get(..TIMESTAMP.len()).filter(|time| is_timestamp(time));
                let time = time.map(str::to_owned);
                Self { id: id.into(), labels: labels.into(), time, part: 0, text: text.into() }
            }
            None => Self { part: self.part + 1, text: line.into(), ..self.clone() },
        };
        if let Some(time) = &next.time {
            // Docker repeats the timestamp for each 16 KiB of a line.
            next.text = next.text.replace(&format!("{time} "), "");
        }
        Self { text: printable(&next.text), ..next }
    }

    /// The replica that wrote the line on `node`.
    pub(crate) fn writer<'a>(&'a self, project: &str, node: &'a str) -> LogWriter<'a> {
        let (key, labels) = self.labels.split_once('@').unwrap_or_default();
        let label = |index| labels.split('.').nth(index).unwrap_or_default();
        LogWriter {
            service: format!("{project}_{}", ServiceName::new(key)),
            slot: label(1).parse().ok(),
            is_standby: !label(2).is_empty(),
            mode: label(3),
            node,
            id: &self.id,
        }
    }
}

/// The container of a line. It is displayed as its replica's unique name.
pub(crate) struct LogWriter<'a> {
    /// The service's full name.
    pub(super) service: String,
    slot: Option<u32>,
    is_standby: bool,
    mode: &'a str,
    node: &'a str,
    id: &'a str,
}

impl LogWriter<'_> {
    fn name(&self) -> ReplicaName<'_> {
        let Self { slot, is_standby, node, .. } = *self;
        ReplicaName { service: &self.service, slot, is_standby, node }
    }

    pub(super) fn is_selected_by(&self, selector: &ReplicaSelector) -> bool {
        selector.selects(self.name(), self.id)
    }
}

impl fmt::Display for LogWriter<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        unique_name(self.name(), self.mode, self.id).fmt(formatter)
    }
}

fn is_timestamp(text: &str) -> bool {
    let shape = text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    shape.eq(TIMESTAMP.bytes())
}

/// Removes the colours and line erasures that many servers log with, and escapes all other
/// terminal sequences.
pub(super) fn printable(line: &str) -> String {
    const SEQUENCE: &str = "\u{1b}[";
    let mut parts = line.split(SEQUENCE);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == ';')
            .strip_prefix(['m', 'K'])
        {
            Some(text) => plain.push_str(text),
            None => plain.extend([SEQUENCE, part]),
        }
    }
    harmless(&plain, &['\t']).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_long_line_share_its_time_and_an_error_has_none() {
        let (id, time) = ("a".repeat(64), "2026-01-01T00:00:00.000000001Z");
        let first = LogLine::default().parse_next(&format!("{id} web@1 | {time} a | lo{time} ng"));
        assert_eq!((first.time.as_deref(), first.text.as_str()), (Some(time), "a | long"));
        let rest = first.parse_next(&format!("li{time} ne"));
        assert_eq!(rest, LogLine { part: 1, text: "line".into(), ..first });
        let error = rest.parse_next(&format!("{id} web@1 | Error from daemon"));
        assert_eq!((error.time, error.text.as_str()), (None, "Error from daemon"));
    }

    #[test]
    fn a_line_names_its_replica() {
        for (labels, expected) in [
            ("My-db@7.2..replicated", "shop_my-db.2"),
            ("db@7.2", "shop_db.2"),
            ("db@7...global", "shop_db.h1"),
            ("db@7..true.replicated", "shop_db.standby.aaaaaaaaaaaa"),
            ("db@7", "shop_db.h1.aaaaaaaaaaaa"),
        ] {
            let line = LogLine::default().parse_next(&format!("{} {labels} | a", "a".repeat(64)));
            assert_eq!(line.writer("shop", "h1").to_string(), expected);
        }
    }

    #[test]
    fn colours_are_removed_and_other_sequences_are_escaped() {
        assert_eq!(printable("\u{1b}[2K\u{1b}[1;31mERR\u{1b}[0m\tx\u{1b}[2J"), "ERR\tx\\u{1b}[2J");
    }
}
