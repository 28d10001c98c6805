//! Prints a document as YAML that Swarm or Compose reads back as the same stack.

use crate::interpolate::Interpolation;
use crate::node::{Entry, Kind, Node, Value};

/// Prints `root`. If its variables were replaced, each `$` in a value is doubled.
pub(crate) fn yaml(root: &Node, interpolation: Interpolation) -> String {
    let mut printer = Printer { interpolation, text: String::new() };
    printer.node(root, 0);
    printer.text
}

struct Printer {
    interpolation: Interpolation,
    text: String,
}

impl Printer {
    /// Prints a value at the current position. Its further lines get `depth` levels of indentation.
    fn node(&mut self, node: &Node, depth: usize) {
        if let Some(line) = self.one_line(node) {
            self.text += &(line + "\n");
        }
        for item in node.items() {
            self.start("- ", depth);
            self.node(item, depth + 1);
        }
        for Entry { key, node, .. } in node.entries() {
            let is_block = !node.items().is_empty() || !node.entries().is_empty();
            self.start(&(string(key) + if is_block { ":\n" } else { ": " }), depth);
            // The first two levels are a section and a name.
            let list = self.as_list(key, node).filter(|_| depth >= 2);
            self.node(list.as_ref().unwrap_or(node), depth + 1);
        }
    }

    fn start(&mut self, text: &str, depth: usize) {
        if self.text.ends_with('\n') {
            self.text += &"  ".repeat(depth);
        }
        self.text += text;
    }

    fn one_line(&self, node: &Node) -> Option<String> {
        match &node.value {
            Value::List(items) => items.is_empty().then(|| "[]".into()),
            Value::Map(map) => map.entries.is_empty().then(|| "{}".into()),
            Value::Scalar(scalar) => Some(match (node.kind(), self.interpolation) {
                (Kind::Null, _) => "null".into(),
                (Kind::Text, Interpolation::Apply) => string(&scalar.text.replace('$', "$$")),
                (Kind::Text, Interpolation::Skip) => string(&scalar.text),
                _ => scalar.text.clone(),
            }),
        }
    }

    /// The list syntax of a mapping whose keys would be misread. Keys are not interpolated, and
    /// Compose takes one that starts with `x-` for an extension.
    fn as_list(&self, key: &str, node: &Node) -> Option<Node> {
        let is_misread = |Entry { key, .. }: &Entry| {
            key.starts_with("x-") || self.interpolation == Interpolation::Skip && key.contains('$')
        };
        let is_needed = matches!(key, "labels" | "environment" | "sysctls" | "networks")
            && node.entries().iter().any(is_misread);
        let items = node.entries().iter().map(|Entry { key, place, node }| {
            let value = node.scalar()?;
            let text = if node.is_null() { key.clone() } else { format!("{key}={value}") };
            Some(Node::text(place.clone(), text))
        });
        let items = is_needed.then(|| items.collect::<Option<_>>())??;
        Some(Node::new(node.place.clone(), Value::List(items)))
    }
}

/// Quotes a string, unless every version of YAML reads it as that string.
fn string(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:@=".contains(&byte))
        && !text.ends_with(':')
        && !KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword));
    if is_plain {
        return text.to_owned();
    }
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' | '\n' | '\t' => quoted.extend(character.escape_default()),
            ' '..='~' => quoted.push(character),
            _ if character.is_alphanumeric() => quoted.push(character),
            ..='\u{ffff}' => quoted += &format!("\\u{:04x}", u32::from(character)),
            _ => quoted += &format!("\\U{:08x}", u32::from(character)),
        }
    }
    quoted + "\""
}
