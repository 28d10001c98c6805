//! Parses YAML into trees. Resolves anchors, aliases and merge keys, and reports duplicate keys.
//!
//! It reads the events of serde-saphyr's parser directly, because serde stops at the first error
//! and hides quoting and tags such as `!reset`.

use std::borrow::Cow;
use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use serde_saphyr::granit_parser::{
    ErrorKind, Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag,
};

use super::diagnostic::{Findings, Place};
use super::lenient;
use super::limits::{Limit, MAX_DEPTH, MAX_DOCUMENTS, MAX_FILE_BYTES, MAX_KEY_BYTES, Size};
use super::node::{Entry, Map, Mark, Node, Scalar, Value};
use super::{keys, restrictions, scalars};

/// The documents of a file; none if it has a syntax error or exceeds a limit.
pub(super) fn parse(file: &Arc<str>, text: &str, findings: &mut Findings) -> Vec<Node> {
    if text.len() > MAX_FILE_BYTES {
        findings.error(&place(file, 1, 0), Limit::FileBytes.to_string());
        return Vec::new();
    }
    findings.no_break_spaces.scan(file, text);
    let text = lenient::repaired(text);
    let anchors = BTreeMap::new();
    let anchor_ids = BTreeMap::new();
    let mut reader =
        Reader { file, parser: lenient::parser(&text), anchors, anchor_ids, depth: 0, findings };
    let (place, message) = match reader.documents() {
        Ok(documents) => return documents,
        Err(Stop::TooLarge(place, limit)) => (place, limit.to_string()),
        Err(Stop::Syntax(error)) => {
            let place = place(file, error.marker().line(), error.marker().col());
            let suspect = findings.no_break_spaces.describe_earlier(&place).unwrap_or_default();
            let message = match error.kind() {
                ErrorKind::RecursionLimitExceeded => Limit::Depth.to_string(),
                _ => format!("invalid YAML: {}{suspect}", error.info()),
            };
            (place, message)
        }
    };
    findings.error(&place, message);
    Vec::new()
}

struct Reader<'a, 'text> {
    file: &'a Arc<str>,
    parser: Parser<'text, StrInput<'text>>,
    anchors: BTreeMap<usize, (Node, Extent)>,
    /// Anchor IDs by name. Compose keeps anchors across documents, but the YAML parser does not.
    anchor_ids: BTreeMap<Cow<'text, str>, usize>,
    /// The number of lists and mappings around the current node.
    depth: usize,
    findings: &'a mut Findings,
}

enum Stop {
    Syntax(ScanError),
    TooLarge(Place, Limit),
}

/// What a copy of a node costs.
#[derive(Clone, Copy, Default)]
struct Extent {
    size: Size,
    depth: usize,
}

impl Extent {
    fn of(node: &Node) -> Self {
        let mut extent = Self { size: Size { values: 1, bytes: 0 }, depth: 0 };
        let mut add = |key: Option<&str>, child: &Node| {
            let child = Self::of(child);
            extent.size.values += usize::from(key.is_some()) + child.size.values;
            extent.size.bytes += key.map_or(0, str::len) + child.size.bytes;
            extent.depth = extent.depth.max(child.depth + 1);
        };
        match &node.value {
            Value::List(items) => items.iter().for_each(|item| add(None, item)),
            Value::Map(map) => map.entries.iter().for_each(|e| add(Some(&e.key), &e.node)),
            Value::Scalar(scalar) => extent.size.bytes = scalar.text.len(),
        }
        extent
    }
}

impl<'text> Reader<'_, 'text> {
    fn documents(&mut self) -> Result<Vec<Node>, Stop> {
        let mut documents = Vec::new();
        loop {
            match self.next()? {
                (Event::StreamEnd { .. }, _) => return Ok(documents),
                (
                    Event::StreamStart { .. }
                    | Event::DocumentStart { .. }
                    | Event::DocumentEnd { .. },
                    _,
                ) => {}
                (event, span) => {
                    let mut root = self.node(event, span)?;
                    if documents.len() == MAX_DOCUMENTS {
                        return Err(Stop::TooLarge(root.place, Limit::Documents));
                    }
                    scalars::resolve(&mut root);
                    documents.push(root);
                }
            }
        }
    }

    fn next(&mut self) -> Result<(Event<'text>, Span), Stop> {
        loop {
            let next =
                self.parser.next_event().expect("reading stops at the stream's end or an error");
            match next.map_err(Stop::Syntax)? {
                (Event::Anchor { anchor_id, name, .. }, _) => {
                    self.anchor_ids.insert(name, anchor_id);
                }
                next => return Ok(next),
            }
        }
    }

    fn node(&mut self, event: Event<'text>, span: Span) -> Result<Node, Stop> {
        let place = place(self.file, span.start.line(), span.start.col());
        let bytes = event.scalar().map_or(0, |(text, _)| text.len());
        self.charge(Extent { size: Size { values: 1, bytes }, depth: 0 }, &place)?;
        let (value, anchor, tag) = match event {
            Event::Scalar { value: text, style, anchor_id, tag, .. } => {
                let plain = may_be_typed(&text, style, tag.as_deref());
                (Value::Scalar(Scalar { text: lenient::restored(text), plain }), anchor_id, tag)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                (self.nested(Self::list)?, anchor_id, tag)
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                (self.nested(Self::mapping)?, anchor_id, tag)
            }
            Event::Alias { anchor_id, .. } => return self.alias(anchor_id, &place),
            Event::UnresolvedAlias { name, .. } => {
                if let Some(anchor) = self.anchor_ids.get(&name) {
                    return self.alias(*anchor, &place);
                }
                self.findings
                    .error(&place, format!("anchor `&{name}` is not defined before this alias"))
                    .maybe_hint(name.starts_with('.').then(|| "quote a wildcard name".into()));
                return Ok(Node::null(place));
            }
            _ => return Ok(Node::null(place)),
        };
        let mark = self.mark(tag.as_deref(), &place);
        let node = Node { place, value, mark };
        if anchor != 0 {
            let extent = Extent::of(&node);
            self.charge(extent, &node.place)?;
            self.anchors.insert(anchor, (node.clone(), extent));
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize, place: &Place) -> Result<Node, Stop> {
        let Some((_, extent)) = self.anchors.get(&anchor) else {
            self.findings.error(place, "an alias cannot refer to a value that contains it");
            return Ok(Node::null(place.clone()));
        };
        self.charge(*extent, place)?;
        Ok(self.anchors[&anchor].0.clone())
    }

    fn nested(&mut self, read: fn(&mut Self) -> Result<Value, Stop>) -> Result<Value, Stop> {
        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }

    fn list(&mut self) -> Result<Value, Stop> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Value::List(items)),
                (event, span) => items.push(self.node(event, span)?),
            }
        }
    }

    fn mapping(&mut self) -> Result<Value, Stop> {
        let mut map = Map::default();
        let mut merged = Vec::new();
        let mut known = BTreeMap::new();
        loop {
            let key = match self.next()? {
                (Event::MappingEnd { .. }, _) => break,
                (event, span) => self.node(event, span)?,
            };
            let (event, span) = self.next()?;
            let node = self.node(event, span)?;
            match key.value {
                Value::Scalar(Scalar { text, plain: true }) if text == "<<" => {
                    self.merge_source(node, &mut merged);
                }
                Value::Scalar(Scalar { text, .. }) if text.len() > MAX_KEY_BYTES => {
                    return Err(Stop::TooLarge(key.place, Limit::KeyBytes));
                }
                Value::Scalar(Scalar { text, .. }) => match known.entry(text.clone()) {
                    btree_map::Entry::Vacant(new) => {
                        new.insert(key.place.clone());
                        map.entries.push(Entry { key: text, place: key.place, node });
                    }
                    btree_map::Entry::Occupied(first) => {
                        self.findings
                            .error(&key.place, format!("duplicate key `{text}`"))
                            .related(first.get(), "first defined here");
                    }
                },
                _ => {
                    self.findings.error(&key.place, "a key must be a string");
                }
            }
        }
        let mut hidden = Vec::new();
        for entry in merged {
            if let btree_map::Entry::Vacant(new) = known.entry(entry.key.clone()) {
                new.insert(entry.place.clone());
                map.entries.push(entry);
            } else if entry.key == "x-overlayd" {
                hidden.push(entry.node);
            }
        }
        restrictions::refuse_hidden(&map, &hidden, self.findings);
        Ok(Value::Map(map))
    }

    fn merge_source(&mut self, node: Node, merged: &mut Vec<Entry>) {
        let sources = match node.value {
            Value::List(items) => items,
            value => vec![Node { value, ..node }],
        };
        for source in sources.into_iter().filter(|source| source.mark != Mark::Reset) {
            match source.value {
                Value::Map(map) => merged.extend(map.entries),
                _ => {
                    self.findings
                        .error(&source.place, "`<<` takes a mapping, or a list of mappings")
                        .hint("for example `<<: *anchor`");
                }
            }
        }
    }

    fn mark(&mut self, tag: Option<&Tag>, place: &Place) -> Mark {
        let Some(tag) = tag else { return Mark::None };
        match tag.original().as_str() {
            "!reset" => Mark::Reset,
            "!override" => Mark::Override,
            other if other == "!" || other.starts_with("!!") || tag.is_yaml_core_schema() => {
                Mark::None
            }
            other => {
                let hint = self.findings.advice().unknown_tag;
                // Without such a tag, a port or a privilege of an earlier file would stay.
                let is_misspelt = keys::misspelt(other, ["!override", "!reset"]).is_some();
                let report = if is_misspelt { Findings::strict_error } else { Findings::notice };
                report(self.findings, place, format!("tag `{other}` has no effect")).hint(hint);
                Mark::None
            }
        }
    }

    fn charge(&mut self, extent: Extent, place: &Place) -> Result<(), Stop> {
        let result = if self.depth + extent.depth > MAX_DEPTH {
            Err(Limit::Depth)
        } else {
            self.findings.budget.charge(extent.size)
        };
        result.map_err(|limit| Stop::TooLarge(place.clone(), limit))
    }
}

/// Whether a scalar may be a number, a boolean or null. A tag overrides the quoting.
fn may_be_typed(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> bool {
    let is_plain = matches!(style, ScalarStyle::Plain { .. });
    let Some(tag) = tag else { return is_plain };
    let is_typed = ["int", "float", "bool", "null"].iter().any(|t| tag.is_yaml_core_schema_tag(t));
    let is_special = matches!(tag.original().as_str(), "!!merge" | "!!timestamp");
    // Both `!override null` and a bare `!override` must read as null, because they clear a list or
    // a mapping.
    let is_null = is_plain && matches!(text, "" | "~" | "null");
    is_typed || is_special || is_null && !tag.is_yaml_core_schema()
}

fn place(file: &Arc<str>, line: usize, column: usize) -> Place {
    let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    Place { file: file.clone(), line: number(line), column: number(column).saturating_add(1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> (Vec<Node>, Vec<String>) {
        let file: Arc<str> = "f".into();
        let mut findings = Findings::default();
        let documents = parse(&file, text, &mut findings);
        (documents, findings.into_sorted(&["f"]).iter().map(ToString::to_string).collect())
    }

    #[test]
    fn explicit_keys_win_over_merged_ones_and_earlier_sources_over_later() {
        let (documents, problems) =
            read("a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc:\n  <<: [*a, *b]\n  x: 3\n");
        let c = documents[0].map().and_then(|m| m.get("c")).and_then(Node::map).expect("a map");
        let get = |key| c.get(key).and_then(Node::scalar);
        assert_eq!((get("x"), get("y"), get("z")), (Some("3"), Some("1"), Some("2")));
        assert!(problems.is_empty(), "{problems:?}");
    }

    #[test]
    fn an_error_at_a_no_break_space_names_it() {
        for (text, line) in [
            ("a:\n  b:\u{a0}1\n  c: 2\n", 2),
            ("a:\n  b: 1\n  c:\u{a0}2\n  d: 3\n", 3),
            ("a:\n  b: 1\n \u{a0}c: 2\n", 3),
        ] {
            let problems = read(text).1.concat();
            assert!(
                problems.contains(&format!("line {line} has a no-break space (U+00A0)")),
                "{problems}"
            );
        }
        assert!(!read("a: 1 # \u{a0}\nb: [\n").1.concat().contains("no-break"));
        assert!(read("a: x\u{a0}y\n").1.is_empty());
    }

    #[test]
    fn every_duplicate_is_found_not_only_the_first() {
        let (_, problems) = read("a: 1\na: 2\nb: {c: 1, c: 2}\n");
        assert_eq!(
            problems,
            [
                "f:2:1: error: duplicate key `a`\n  f:1:1: first defined here",
                "f:3:11: error: duplicate key `c`\n  f:3:5: first defined here",
            ]
        );
    }
}
