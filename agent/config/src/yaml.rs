//! Parses YAML into a tree with source locations. Resolves aliases and merge keys, and rejects
//! duplicate keys.
//!
//! Scalars stay text, so that each setting decides what `007` or `no` means. Aliases share their
//! node and are never expanded.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_saphyr::granit_parser::{Event, Options, Parser, ScalarStyle, ScanError, StrInput};

/// A line and a column, both from 1.
#[derive(Clone, Copy)]
pub(crate) struct Location {
    pub(crate) line: usize,
    pub(crate) column: usize,
}

/// What is wrong in the file, and where.
pub(crate) struct Problem(pub(crate) Location, pub(crate) String);

pub(crate) struct Node {
    pub(crate) at: Location,
    pub(crate) value: Value,
}

pub(crate) enum Value {
    Null,
    Text(String),
    List(Vec<Rc<Node>>),
    Map(Vec<Rc<Entry>>),
}

pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) at: Location,
    pub(crate) node: Rc<Node>,
}

/// Parses the file's only non-empty document, if any. A second non-empty document is an error.
pub(crate) fn parse(text: &str) -> Result<Option<Rc<Node>>, Problem> {
    // A file without settings is valid even if YAML forbids its characters, such as a form feed.
    if text.split(['\n', '\r']).map(str::trim).all(|line| line.is_empty() || line.starts_with('#'))
    {
        return Ok(None);
    }
    let mut options = Options::default();
    options.set_emit_comments(false);
    let parser = Parser::new_from_str_with_options(text, options);
    let mut reader = Reader { text, parser, anchors: BTreeMap::new(), values: 0 };
    let mut document = None;
    loop {
        let node = match reader.next()? {
            (Event::StreamEnd { .. }, _) => return Ok(document),
            (
                Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. },
                _,
            ) => continue,
            (event, at) => reader.node(event, at, 0)?,
        };
        let at = node.at;
        if !matches!(node.value, Value::Null) && document.replace(node).is_some() {
            let reason = "a second YAML document starts here; remove the `---` above this line";
            return Err(Problem(at, reason.into()));
        }
    }
}

/// A key for a message. Anything but a short name is withheld: a misplaced comma or colon can turn
/// a secret into a key.
pub(crate) fn quote_key(key: &str) -> String {
    let is_name = key.len() <= 32
        && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-. ".contains(c))
        && api::secret::redact(key) == key;
    if is_name { format!("`{key}`") } else { "this key".into() }
}

/// The error for a key that repeats the one at `first`.
pub(crate) fn given_twice(key: &str, first: Location, second: Location) -> Problem {
    let reason = format!("{} is given twice, first on line {}", quote_key(key), first.line);
    Problem(second, format!("{reason}; merge the two, or remove one"))
}

struct Reader<'text> {
    text: &'text str,
    parser: Parser<'text, StrInput<'text>>,
    anchors: BTreeMap<usize, Rc<Node>>,
    values: usize,
}

impl<'text> Reader<'text> {
    fn next(&mut self) -> Result<(Event<'text>, Location), Problem> {
        let next = self.parser.next_event().expect("reading stops at the stream's end or an error");
        let (event, span) = next.map_err(|error| syntax(self.text, &error))?;
        Ok((event, Location { line: span.start.line(), column: span.start.col() + 1 }))
    }

    fn node(&mut self, event: Event<'_>, at: Location, depth: usize) -> Result<Rc<Node>, Problem> {
        self.values += 1;
        if depth > MAX_DEPTH || self.values > MAX_VALUES {
            let limits = format!("{MAX_VALUES} values or {MAX_DEPTH} levels of nesting");
            return Err(Problem(at, format!("the file has more than {limits}")));
        }
        let (value, anchor) = match event {
            Event::Scalar { value: text, style, anchor_id: anchor, tag, .. } => {
                let is_tagged =
                    |name| tag.as_ref().is_some_and(|t| t.is_yaml_core_schema_tag(name));
                let is_plain = matches!(style, ScalarStyle::Plain { .. }) && !is_tagged("str");
                let is_null = is_plain && matches!(&*text, "~" | "null" | "Null" | "NULL");
                let is_empty = is_null || is_tagged("null") || text.trim().is_empty();
                // Ignoring the tag of `firewall: !leave` or `!!binary` would change the setting.
                if let Some(tag) = &tag
                    && (is_empty && !tag.is_yaml_core_schema() || tag.original() == "!!binary")
                {
                    let reason = "this YAML tag is not supported; write the value as plain text";
                    return Err(Problem(at, reason.into()));
                }
                (if is_empty { Value::Null } else { Value::Text(text.into_owned()) }, anchor)
            }
            Event::SequenceStart { anchor_id, .. } => (self.list(depth + 1)?, anchor_id),
            Event::MappingStart { anchor_id, .. } => (self.map(depth + 1)?, anchor_id),
            Event::Alias { anchor_id, .. } => {
                let cycle =
                    || Problem(at, "an alias cannot refer to a value that contains it".into());
                return self.anchors.get(&anchor_id).cloned().ok_or_else(cycle);
            }
            _ => (Value::Null, 0),
        };
        let node = Rc::new(Node { at, value });
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Value, Problem> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Value::List(items)),
                (event, at) => items.push(self.node(event, at, depth)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, Problem> {
        let mut entries = Vec::new();
        let mut sources = Vec::new();
        let mut seen = BTreeMap::new();
        loop {
            let (key, at) = match self.next()? {
                (Event::MappingEnd { .. }, _) => break,
                (event, at) => (self.node(event, at, depth)?, at),
            };
            let (event, value_at) = self.next()?;
            let node = self.node(event, value_at, depth)?;
            match &key.value {
                Value::Text(key) if key == "<<" => sources.push(node),
                Value::Text(key) => {
                    if let Some(first) = seen.insert(key.clone(), at) {
                        return Err(given_twice(key, first, at));
                    }
                    entries.push(Rc::new(Entry { key: key.clone(), at, node }));
                }
                _ => return Err(Problem(at, format!("a key must be a name; {QUOTE}"))),
            }
        }
        // The mapping's own keys override merged ones. Among `<<` sources, the first listed wins.
        sources.reverse();
        while let Some(source) = sources.pop() {
            self.values += match &source.value {
                Value::Map(merged) => merged.len(),
                Value::List(list) => list.len(),
                Value::Null | Value::Text(_) => 0,
            };
            if self.values > MAX_VALUES {
                return Err(Problem(source.at, format!("`<<` adds more than {MAX_VALUES} values")));
            }
            let merged = match &source.value {
                Value::Map(merged) => merged,
                Value::List(list) => {
                    sources.extend(list.iter().rev().cloned());
                    continue;
                }
                Value::Null => continue,
                Value::Text(_) => {
                    return Err(Problem(
                        source.at,
                        "`<<` takes a mapping, such as `*anchor`".into(),
                    ));
                }
            };
            let new =
                merged.iter().filter(|entry| seen.insert(entry.key.clone(), entry.at).is_none());
            entries.extend(new.cloned());
        }
        Ok(Value::Map(entries))
    }
}

/// Explains a syntax error by the usual causes. The line itself is not shown, because it may hold a
/// secret.
fn syntax(text: &str, error: &ScanError) -> Problem {
    let at = Location { line: error.marker().line(), column: error.marker().col() + 1 };
    let line = text.lines().nth(at.line.saturating_sub(1)).unwrap_or_default();
    let indentation = &line[..line.len() - line.trim_start().len()];
    let advice = if line.contains('\u{a0}') {
        "replace the non-breaking spaces in this line with ordinary ones"
    } else if indentation.contains('\t') {
        "indent with spaces, not with tabs"
    } else if line.starts_with("```") {
        "remove the Markdown code fence"
    } else if line.contains("]:") || line.contains("{{") || line.contains("${") {
        QUOTE
    } else {
        "write `key: value`, with a space after the colon and the keys of a section indented alike"
    };
    Problem(
        at,
        format!("invalid YAML ({}); {advice}", api::secret::redact(&error.info().to_string())),
    )
}

const QUOTE: &str =
    "put quotes around a value with brackets or braces, such as \"[2001:db8::1]:7947\"";
const MAX_DEPTH: usize = 16;
const MAX_VALUES: usize = 10_000;
