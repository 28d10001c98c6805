//! Output formatting: tables, field lists, JSON, durations and sizes. Control characters are
//! escaped, because names come from other nodes.

use std::fmt::Display;
use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::error::{harmless, is_terminal_control};
pub use api::text::comma_separated as list;
pub use api::text::{bytes, count, span};
use serde::Serialize;

/// The output streams of a command.
pub struct Io<'a> {
    /// The result: stdout.
    pub out: &'a mut dyn Write,
    /// Progress, warnings and hints: stderr.
    pub err: &'a mut dyn Write,
}

impl Io<'_> {
    /// Writes to stdout.
    pub fn answer(&mut self, text: &str) -> anyhow::Result<()> {
        self.out.write_all(harmless(text, &LAYOUT).as_bytes())?;
        Ok(self.out.flush()?)
    }

    /// Writes an API response to stdout as indented JSON.
    pub fn json(&mut self, answer: &impl Serialize) -> anyhow::Result<()> {
        self.answer(&json_text(&serde_json::to_string_pretty(answer)?))
    }

    /// Writes an API response to stdout as one line of JSON.
    pub fn json_line(&mut self, answer: &impl Serialize) -> anyhow::Result<()> {
        self.answer(&json_text(&serde_json::to_string(answer)?))
    }

    /// Writes to stderr.
    pub fn explain(&mut self, text: &str) -> anyhow::Result<()> {
        self.err.write_all(harmless(text, &LAYOUT).as_bytes())?;
        Ok(self.err.flush()?)
    }
}

/// Whether stdout is a pipe that its reader has closed, as in `overlayd node ls | head -1`.
pub fn reader_is_gone(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Appends a newline, and replaces the terminal control characters that JSON allows in strings with
/// `\uXXXX` escapes.
fn json_text(json: &str) -> String {
    let mut text = String::with_capacity(json.len() + 1);
    for c in json.chars() {
        if is_terminal_control(c) && c != '\n' {
            text.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            text.push(c);
        }
    }
    text + "\n"
}

/// How to print a list.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct ListFormat {
    /// Print the API response as JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// Print only IDs
    #[arg(short, long, conflicts_with = "json")]
    pub(crate) quiet: bool,
}

/// How to print a single object.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct ShowFormat {
    /// Print the API response as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl ListFormat {
    /// Prints `items` by their ids, as JSON, or as `table`.
    pub(crate) fn print<T: Serialize>(
        self,
        items: &[T],
        id: impl Fn(&T) -> &str,
        table: impl FnOnce(&[T]) -> String,
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        if self.json {
            io.json(&items)?;
        } else if self.quiet {
            let ids: String = items.iter().map(|item| format!("{}\n", id(item))).collect();
            io.answer(&ids)?;
        } else {
            io.answer(&table(items))?;
        }
        Ok(0)
    }

    /// Prints what a command made, by its id, as JSON, or as a sentence.
    pub fn print_one<T: Serialize>(
        self,
        item: &T,
        id: &str,
        text: impl FnOnce(&T) -> String,
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        if self.json {
            io.json(item)?;
        } else if self.quiet {
            io.answer(&format!("{id}\n"))?;
        } else {
            io.answer(&text(item))?;
        }
        Ok(0)
    }
}

impl ShowFormat {
    /// Prints `item` as JSON or as `text`.
    pub(crate) fn print<T: Serialize>(
        self,
        item: &T,
        text: impl FnOnce(&T) -> String,
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        if self.json {
            io.json(item)?;
        } else {
            io.answer(&text(item))?;
        }
        Ok(0)
    }
}

/// A table: headers in upper case, three spaces between columns, `-` for empty cells.
#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table without rows.
    pub fn new<const N: usize>(headers: [&str; N]) -> Self {
        Self { rows: vec![headers.map(str::to_uppercase).to_vec()] }
    }

    /// Appends a row.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        assert_eq!(N, self.rows[0].len(), "a row has a cell for each header");
        self.rows.push(cells.map(|cell| harmless(or_dash(&cell), &[]).into_owned()).to_vec());
    }

    /// Appends a column, with a cell for each existing row.
    pub(crate) fn column(&mut self, header: &str, cells: impl Iterator<Item = String>) {
        let cells = std::iter::once(header.to_uppercase()).chain(cells);
        for (row, cell) in self.rows.iter_mut().zip(cells) {
            row.push(harmless(or_dash(&cell), &[]).into_owned());
        }
    }

    /// The aligned lines.
    pub fn render(&self) -> String {
        columns(&self.rows)
    }
}

/// The details of one object, as aligned names and values.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    rows: Vec<Vec<String>>,
}

impl Fields {
    pub(crate) fn field(&mut self, name: &str, value: impl Display) -> &mut Self {
        let value = value.to_string();
        self.rows.push(vec![name.to_owned(), harmless(or_dash(&value), &[]).into_owned()]);
        self
    }

    pub(crate) fn render(&self) -> String {
        columns(&self.rows)
    }
}

/// Lines up rows; lines end without white space.
pub(super) fn columns(rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<_> = (0..).map_while(width).collect();
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            // Pad manually: `format!` panics on a width above 65,535, which escaped labels can
            // reach.
            line.push_str(cell);
            line.push_str(&" ".repeat(width + GAP - cell.chars().count()));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

fn or_dash(cell: &str) -> &str {
    if cell.is_empty() { "-" } else { cell }
}

/// The abbreviated form of an ID.
pub fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// An ID in a listing that has `--no-trunc`.
pub(crate) fn id_cell(id: &str, no_trunc: bool) -> String {
    if no_trunc { id } else { short(id) }.to_owned()
}

/// As [`list`], for a restriction, which differs from an absent one when it is empty.
pub(crate) fn list_or_none(entries: &[String]) -> String {
    if entries.is_empty() { "none".into() } else { list(entries) }
}

/// A value that may be missing.
pub(crate) fn optional<T: Display>(value: Option<T>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// A Unix time in RFC 3339 and UTC: `2026-01-31T14:00:00Z`.
pub(crate) fn timestamp(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(printable_time(unix_ms)).to_string()
}

/// `2026-01-31T14:02:05.120Z`, or only the part after the `T`.
pub(crate) fn timestamp_ms(unix_ms: u64, with_date: bool) -> String {
    let mut text = humantime::format_rfc3339_millis(printable_time(unix_ms)).to_string();
    if with_date { text } else { text.split_off("2026-01-31T".len()) }
}

/// Clamps a time to the year 9999, where RFC 3339 ends. Another node can report any time.
fn printable_time(unix_ms: u64) -> SystemTime {
    const END_OF_9999_MS: u64 = 253_402_300_799_000;
    UNIX_EPOCH + Duration::from_millis(unix_ms.min(END_OF_9999_MS))
}

/// A time in Unix milliseconds.
pub(crate) fn unix_ms(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// `key=value` pairs.
pub(crate) fn labels(labels: &std::collections::BTreeMap<String, String>) -> String {
    list(labels.iter().map(|(key, value)| format!("{key}={value}")))
}

const GAP: usize = 3;
/// Control characters that lay out our own text.
const LAYOUT: [char; 2] = ['\n', '\t'];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_empty_cells_are_dashes() {
        let mut table = Table::new(["name", "state"]);
        table.row(["a-long-name".into(), String::new()]);
        table.row(["é".into(), "up".into()]);
        assert_eq!(table.render(), "NAME          STATE\na-long-name   -\né             up\n");
    }

    #[test]
    fn control_characters_in_names_are_escaped() {
        let mut table = Table::new(["name", "state"]);
        table.row(["h1\n\u{1b}[1mh2".into(), "up".into()]);
        assert_eq!(table.render(), "NAME              STATE\nh1\\n\\u{1b}[1mh2   up\n");
        let mut out = Vec::new();
        let mut io = Io { out: &mut out, err: &mut io::sink() };
        io.answer("one\ttwo \u{9b}2J\n").expect("memory");
        assert_eq!(String::from_utf8(out).expect("text"), "one\ttwo \\u{9b}2J\n");
    }

    #[test]
    fn json_stays_valid_when_control_characters_are_escaped() {
        let (label, mut out) = ("a\u{202e}\u{9b}\u{7f}\n", Vec::new());
        Io { out: &mut out, err: &mut io::sink() }.json(&label).expect("memory");
        assert!(out.is_ascii());
        assert_eq!(serde_json::from_slice::<String>(&out).expect("JSON"), label);
    }

    #[test]
    fn a_very_wide_field_is_printed() {
        let text = Fields::default().field("labels", "x".repeat(70_000)).render();
        assert_eq!(text.len(), 70_010);
    }

    #[test]
    fn a_span_is_in_its_largest_unit() {
        for (seconds, text) in [
            (0, "0 s"),
            (119, "119 s"),
            (120, "2 min"),
            (7_199, "119 min"),
            (7_200, "2 h"),
            (172_799, "47 h"),
            (172_800, "2 d"),
        ] {
            assert_eq!(span(seconds), text);
        }
    }

    #[test]
    fn bytes_are_in_the_unit_that_fits() {
        for (n, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1_000, "1.0 kB"),
            (9_949, "9.9 kB"),
            (9_950, "10 kB"),
            (999_499, "999 kB"),
            (999_500, "1.0 MB"),
            (12_345_678_901, "12 GB"),
            (u64::MAX, "18447 PB"),
        ] {
            assert_eq!(bytes(n), text);
        }
    }
}
