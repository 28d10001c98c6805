//! Parses YAML into trees. Resolves anchors, aliases and merge keys, and reports duplicate keys.
//!
//! It reads the events of serde-saphyr's parser directly, because serde stops at the first error and hides quoting and tags
//! such as `!reset`.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use serde_saphyr::granit_parser::{
    Event, Options, Parser, ScalarStyle, ScanError, Span, StrInput, Tag,
};

use super::diagnostic::{Findings, Place};
use super::node::{Entry, Map, Mark, Node, Scalar, Value};

/// The documents of a file; a syntax error ends it.
pub(super) fn parse(file: &Arc<str>, text: &str, findings: &mut Findings) -> Vec<Node> {
    let mut options = Options::default();
    options.emit_unresolved_aliases = true;
    options.set_emit_comments(false);
    let parser = Parser::new_from_str_with_options(text, options);
    let anchors = BTreeMap::new();
    let mut reader = Reader { file, parser, anchors, nodes: 0, findings };
    let mut documents = Vec::new();
    loop {
        match reader.next() {
            Ok((Event::StreamEnd, _)) => return documents,
            Ok((Event::StreamStart | Event::DocumentStart(..) | Event::DocumentEnd, _)) => {}
            Ok((event, span)) => match reader.node(event, span) {
                Ok(node) => documents.push(node),
                Err(stop) => return reader.stopped(stop),
            },
            Err(stop) => return reader.stopped(stop),
        }
    }
}

struct Reader<'a, 'text> {
    file: &'a Arc<str>,
    parser: Parser<'text, StrInput<'text>>,
    anchors: BTreeMap<usize, (Node, usize)>,
    nodes: usize,
    findings: &'a mut Findings,
}

enum Stop {
    Syntax(ScanError),
    TooLarge(Place),
}

impl<'text> Reader<'_, 'text> {
    fn next(&mut self) -> Result<(Event<'text>, Span), Stop> {
        self.parser
            .next_event()
            .unwrap_or(Ok((Event::StreamEnd, Span::default())))
            .map_err(Stop::Syntax)
    }

    fn stopped(self, stop: Stop) -> Vec<Node> {
        match stop {
            Stop::Syntax(error) => {
                let marker = error.marker();
                let place = place(self.file, marker.line(), marker.col());
                self.findings.error(&place, format!("invalid YAML: {}", error.info()));
            }
            Stop::TooLarge(place) => {
                self.findings
                    .error(&place, format!("the file expands to more than {MOST_NODES} values"));
            }
        }
        Vec::new()
    }

    fn node(&mut self, event: Event<'text>, span: Span) -> Result<Node, Stop> {
        let place = place(self.file, span.start.line(), span.start.col());
        let before = self.nodes;
        self.count(1, &place)?;
        let (value, anchor, tag) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let as_text = tag.as_ref().is_some_and(|t| t.is_yaml_core_schema_tag("str"));
                let plain = style == ScalarStyle::Plain && !as_text;
                (Value::Scalar(Scalar { text: text.into_owned(), plain }), anchor, tag)
            }
            Event::SequenceStart(_, anchor, tag) => (self.list()?, anchor, tag),
            Event::MappingStart(_, anchor, tag) => (self.mapping()?, anchor, tag),
            Event::Alias(anchor) => return self.alias(anchor, &place),
            Event::UnresolvedAlias(name) => {
                self.findings
                    .error(&place, format!("anchor `&{name}` is not defined before this alias"));
                return Ok(Node::null(place));
            }
            _ => return Ok(Node::null(place)),
        };
        let mark = self.mark(tag.as_deref(), &place);
        let node = Node { place, value, mark };
        if anchor != 0 {
            self.anchors.insert(anchor, (node.clone(), self.nodes - before));
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize, place: &Place) -> Result<Node, Stop> {
        let Some((node, size)) = self.anchors.get(&anchor).cloned() else {
            self.findings.error(place, "an alias cannot refer to a value that contains it");
            return Ok(Node::null(place.clone()));
        };
        self.count(size, place)?;
        Ok(node)
    }

    fn list(&mut self) -> Result<Value, Stop> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(Value::List(items)),
                (event, span) => items.push(self.node(event, span)?),
            }
        }
    }

    fn mapping(&mut self) -> Result<Value, Stop> {
        let mut map = Map::default();
        let (mut merged, mut known) = (Vec::new(), BTreeMap::new());
        loop {
            let key = match self.next()? {
                (Event::MappingEnd, _) => break,
                (event, span) => self.node(event, span)?,
            };
            let (event, span) = self.next()?;
            let node = self.node(event, span)?;
            match key.value {
                Value::Scalar(Scalar { text, plain: true }) if text == "<<" => {
                    self.merge_source(node, &mut merged);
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
        for entry in merged {
            if let btree_map::Entry::Vacant(new) = known.entry(entry.key.clone()) {
                new.insert(entry.place.clone());
                map.entries.push(entry);
            }
        }
        Ok(Value::Map(map))
    }

    fn merge_source(&mut self, node: Node, merged: &mut Vec<Entry>) {
        let sources = match node.value {
            Value::List(items) => items,
            value => vec![Node { value, ..node }],
        };
        for source in sources {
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
            _ if tag.is_yaml_core_schema() => Mark::None,
            other => {
                self.findings
                    .error(place, format!("unsupported tag `{other}`"))
                    .hint("Compose supports `!reset` and `!override`");
                Mark::None
            }
        }
    }

    fn count(&mut self, nodes: usize, place: &Place) -> Result<(), Stop> {
        self.nodes += nodes;
        if self.nodes > MOST_NODES { Err(Stop::TooLarge(place.clone())) } else { Ok(()) }
    }
}

fn place(file: &Arc<str>, line: usize, column: usize) -> Place {
    let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    Place { file: file.clone(), line: number(line), column: number(column).saturating_add(1) }
}

/// So that a few aliases of aliases cannot fill the memory.
const MOST_NODES: usize = 200_000;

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

    #[test]
    fn aliases_of_aliases_stop_at_a_limit() {
        let mut text = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
        for n in 1..10 {
            let alias = format!("*a{}", n - 1);
            text += &format!("a{n}: &a{n} [{}]\n", vec![alias; 10].join(", "));
        }
        let (documents, problems) = read(&text);
        assert!(documents.is_empty());
        assert!(problems[0].contains("more than 200000 values"), "{problems:?}");
    }
}
