//! A YAML tree in which every key and value has a source location.

use std::collections::BTreeMap;

use super::diagnostic::Place;

/// The definitions of a top-level section, by key.
pub(super) type Section<'a> = BTreeMap<&'a str, &'a Entry>;

/// A value with its source location.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) place: Place,
    pub(super) value: Value,
    pub(super) mark: Mark,
}

/// Compose's merge tags for override files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    None,
    /// `!reset`: the value goes back to its default.
    Reset,
    /// `!override`: the value replaces, and is not merged.
    Override,
}

#[derive(Clone, Debug)]
pub(super) enum Value {
    Scalar(Scalar),
    List(Vec<Node>),
    Map(Map),
}

#[derive(Clone, Debug)]
pub(super) struct Scalar {
    pub(super) text: String,
    /// Whether the scalar is unquoted, and may therefore be a number, a boolean or null.
    pub(super) plain: bool,
}

/// Entries in the order of the file.
#[derive(Clone, Debug, Default)]
pub(super) struct Map {
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) place: Place,
    pub(super) node: Node,
}

/// The type of a value, as diagnostics name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Null,
    Boolean,
    Number,
    Text,
    List,
    Map,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Null => "an empty value",
            Self::Boolean => "a boolean",
            Self::Number => "a number",
            Self::Text => "a string",
            Self::List => "a list",
            Self::Map => "a mapping",
        }
    }
}

impl Node {
    pub(super) fn new(place: Place, value: Value) -> Self {
        Self { place, value, mark: Mark::None }
    }

    pub(super) fn null(place: Place) -> Self {
        Self::new(place, Value::Scalar(Scalar { text: String::new(), plain: true }))
    }

    pub(super) fn text(place: Place, text: String) -> Self {
        Self::new(place, Value::Scalar(Scalar { text, plain: false }))
    }

    /// A number or a boolean.
    pub(super) fn plain(place: Place, value: impl ToString) -> Self {
        Self::new(place, Value::Scalar(Scalar { text: value.to_string(), plain: true }))
    }

    pub(super) fn mapping(place: Place) -> Self {
        Self::new(place, Value::Map(Map::default()))
    }

    /// The value's type by YAML 1.2's core schema, in which `yes` and `22:22` are text.
    pub(super) fn kind(&self) -> Kind {
        match &self.value {
            Value::List(_) => Kind::List,
            Value::Map(_) => Kind::Map,
            Value::Scalar(scalar) if !scalar.plain => Kind::Text,
            Value::Scalar(scalar) => match scalar.text.as_str() {
                "" | "~" | "null" | "Null" | "NULL" => Kind::Null,
                "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => Kind::Boolean,
                text if is_number(text) => Kind::Number,
                _ => Kind::Text,
            },
        }
    }

    pub(super) fn is_null(&self) -> bool {
        self.kind() == Kind::Null
    }

    pub(super) fn map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub(super) fn scalar(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(scalar) => Some(&scalar.text),
            _ => None,
        }
    }
}

/// Access to collections. A value of another type has no entries and no items.
impl Node {
    pub(super) fn entries(&self) -> &[Entry] {
        self.map().map_or(&[], |map| &map.entries)
    }

    pub(super) fn entries_mut(&mut self) -> &mut [Entry] {
        self.map_mut().map_or(&mut [], |map| &mut map.entries)
    }

    pub(super) fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            _ => &[],
        }
    }

    pub(super) fn items_mut(&mut self) -> &mut [Self] {
        match &mut self.value {
            Value::List(items) => items,
            _ => &mut [],
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.map()?.get(key)
    }

    /// The scalar value of `key`, unless it is null or empty.
    pub(super) fn word(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|node| !node.is_null())?.scalar().filter(|text| !text.is_empty())
    }

    /// Whether `key` is exactly `true`.
    pub(super) fn is_true(&self, key: &str) -> bool {
        self.word(key) == Some("true")
    }

    pub(super) fn retain(&mut self, keep: impl FnMut(&Entry) -> bool) {
        if let Some(map) = self.map_mut() {
            map.entries.retain(keep);
        }
    }

    /// The value of `key`, which is added as an empty mapping if it is missing. This node becomes a
    /// mapping if it is none.
    pub(super) fn section(&mut self, key: &str) -> &mut Self {
        let mut map = self.map_mut().map(std::mem::take).unwrap_or_default();
        let at = map.entries.iter().position(|entry| entry.key == key).unwrap_or_else(|| {
            let place = self.place.clone();
            let node = Self::mapping(self.place.clone());
            map.entries.push(Entry { key: key.to_owned(), place, node });
            map.entries.len() - 1
        });
        self.value = Value::Map(map);
        &mut self.entries_mut()[at].node
    }

    pub(super) fn set(&mut self, key: &str, value: Self) {
        *self.section(key) = value;
    }

    pub(super) fn set_text(&mut self, key: &str, text: impl ToString) {
        self.set(key, Self::text(self.place.clone(), text.to_string()));
    }

    pub(super) fn set_plain(&mut self, key: &str, value: impl ToString) {
        self.set(key, Self::plain(self.place.clone(), value));
    }
}

impl Map {
    pub(super) fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        self.entry(key).map(|entry| &entry.node)
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        self.entries.iter_mut().find(|entry| entry.key == key).map(|entry| &mut entry.node)
    }
}

fn is_number(text: &str) -> bool {
    let body = text.strip_prefix(['-', '+']).unwrap_or(text);
    let radix = |prefix, radix| {
        body.strip_prefix(prefix)
            .is_some_and(|d: &str| !d.is_empty() && d.chars().all(|c| c.is_digit(radix)))
    };
    radix("0x", 16)
        || radix("0o", 8)
        || matches!(body, ".inf" | ".Inf" | ".INF" | ".nan" | ".NaN" | ".NAN")
        || (body.starts_with(|c: char| c.is_ascii_digit() || c == '.')
            && body.chars().all(|c| c.is_ascii_digit() || ".eE+-".contains(c))
            && body.parse::<f64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_scalars_have_the_kind_of_the_core_schema_and_quoted_ones_are_text() {
        let place = Place { file: "f".into(), line: 1, column: 1 };
        let kind = |text: &str, plain| {
            Node::new(place.clone(), Value::Scalar(Scalar { text: text.into(), plain })).kind()
        };
        let cases = [
            ("~", Kind::Null),
            ("", Kind::Null),
            ("true", Kind::Boolean),
            ("yes", Kind::Text),
            ("-12", Kind::Number),
            ("1.5e3", Kind::Number),
            ("0x1f", Kind::Number),
            (".", Kind::Text),
            ("22:22", Kind::Text),
            ("10.0.0.1", Kind::Text),
            ("1-2", Kind::Text),
        ];
        for (text, expected) in cases {
            assert_eq!(kind(text, true), expected, "{text}");
            assert_eq!(kind(text, false), Kind::Text, "{text}");
        }
    }
}
