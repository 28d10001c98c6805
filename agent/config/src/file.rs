//! Applies the YAML configuration file. A key without a value gets its default, because templates
//! often leave such keys.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use crate::settings::{SETTINGS, Setting};
use crate::yaml::{self, Entry, Location, Node, Problem, Value, given_twice, quote_key};
use crate::{Config, ConfigError};

impl Config {
    /// Parses the text of a file. `path` is only used in errors.
    pub(crate) fn from_yaml(text: &str, path: &Path) -> Result<Self, ConfigError> {
        read(text).map_err(|Problem(Location { line, column }, reason)| ConfigError::File {
            path: path.to_owned(),
            line,
            column,
            reason,
        })
    }
}

fn read(text: &str) -> Result<Config, Problem> {
    let mut reader = Reader::default();
    match yaml::parse(text)?.as_deref() {
        None => {}
        Some(Node { value: Value::Map(entries), .. }) => reader.section("", entries)?,
        Some(Node { at, .. }) => {
            let reason = "expected lines of `key: value`, such as `advertise: eth0`";
            return Err(Problem(*at, format!("{reason}, with a space after the colon")));
        }
    }
    Ok(reader.config)
}

#[derive(Default)]
struct Reader {
    config: Config,
    /// Where each setting was given. A setting has several spellings, so the YAML parser cannot
    /// find every duplicate.
    seen: BTreeMap<&'static str, Location>,
}

impl Reader {
    /// Reads the keys of `section`, which is empty at the top level.
    fn section(&mut self, section: &str, entries: &[Rc<Entry>]) -> Result<(), Problem> {
        for entry in entries {
            // YAML treats non-breaking spaces as part of the key, which silently moves the key out
            // of its section.
            if entry.key.starts_with(char::is_whitespace) {
                let reason = "this line is indented with non-breaking spaces; use ordinary spaces";
                return Err(Problem(entry.at, reason.into()));
            }
            let name = fold(&format!("{section}{}", entry.key));
            if let Some(setting) = SETTINGS.iter().find(|setting| fold(setting.key) == name) {
                if let Some(first) = self.seen.insert(setting.key, entry.at) {
                    return Err(given_twice(setting.key, first, entry.at));
                }
                self.setting(setting, &entry.node)?;
                continue;
            }
            let first = SETTINGS.iter().find(|setting| split(setting.key).0 == name);
            let Some(first) = first.filter(|_| section.is_empty() && !name.is_empty()) else {
                return Err(Problem(entry.at, unknown_key(section, entry)));
            };
            match &entry.node.value {
                Value::Map(entries) => self.section(&name, entries)?,
                Value::Null => {}
                Value::List(items) if items.is_empty() => {}
                _ => {
                    let keys = keys_of(&name);
                    let example = example(first);
                    let reason = format!("`{name}` is a section with the keys {keys}");
                    return Err(Problem(
                        entry.node.at,
                        format!("{reason}; write, for example, {example}"),
                    ));
                }
            }
        }
        Ok(())
    }

    fn setting(&mut self, setting: &Setting, node: &Rc<Node>) -> Result<(), Problem> {
        let key = setting.key;
        let wrong_shape = |at| {
            let takes = if setting.is_list { "a value or a list of values" } else { "one value" };
            Problem(at, format!("`{key}` takes {takes}, such as {}", example(setting)))
        };
        let items = match &node.value {
            Value::List(items) if setting.is_list || items.len() < 2 => items.as_slice(),
            _ => std::slice::from_ref(node),
        };
        let mut set = |text: &str, at| {
            (setting.set)(&mut self.config, text)
                .map_err(|error| Problem(at, format!("`{key}`: {error}")))
        };
        let mut texts = Vec::new();
        let mut length = 0;
        for item in items {
            match &item.value {
                Value::Null => {}
                Value::Text(text) if text.contains(char::REPLACEMENT_CHARACTER) => {
                    let reason = format!("`{key}` is not valid Unicode; save the file as UTF-8");
                    return Err(Problem(item.at, reason));
                }
                // Each item is tried alone first, so that an error has the item's line.
                Value::Text(text) => {
                    length += text.len();
                    if length > MAX_VALUE_BYTES {
                        return Err(Problem(node.at, format!("`{key}` is longer than 1 MiB")));
                    }
                    set(text, item.at)?;
                    texts.push(text.as_str());
                }
                Value::List(_) | Value::Map(_) => return Err(wrong_shape(item.at)),
            }
        }
        if texts.len() > 1 { set(&texts.join(","), node.at) } else { Ok(()) }
    }
}

/// A key without case and separators, so that `data-dir`, `dataDir` and `log_level` find their
/// settings.
fn fold(key: &str) -> String {
    key.to_ascii_lowercase().replace(['_', '-', '.'], "")
}

/// Splits a dotted key into its section and its name. The section is empty for a top-level key.
fn split(key: &str) -> (&str, &str) {
    key.split_once('.').unwrap_or(("", key))
}

fn example(setting: &Setting) -> String {
    match split(setting.key) {
        ("", key) => format!("`{key}: {}`", setting.example),
        (section, key) => format!("`{section}: {{{key}: {}}}`", setting.example),
    }
}

/// The keys that may appear directly in `section`.
fn keys_of(section: &str) -> String {
    let keys = SETTINGS.iter().filter_map(|setting| match split(setting.key) {
        (own, key) if own == section => Some(key),
        (own, _) => section.is_empty().then_some(own),
    });
    let mut keys: Vec<_> = keys.collect();
    keys.dedup();
    keys.join(", ")
}

fn unknown_key(section: &str, entry: &Entry) -> String {
    let name = fold(&entry.key);
    let name = name.strip_prefix("overlayd").unwrap_or(&name);
    let place = if section.is_empty() { String::new() } else { format!(" under `{section}`") };
    let is_name =
        entry.key.starts_with(|c: char| c.is_ascii_alphabetic()) && !entry.key.contains([':', '=']);
    let advice = if matches!(name, "token" | "jointoken") {
        "put the token in a file and set `token_file`, or set OVERLAYD_TOKEN".to_owned()
    } else if !is_name && matches!(entry.node.value, Value::Null) {
        "put a space after a key's colon, and quotes around a value with commas".to_owned()
    } else if let Some(suggestion) = suggest(section, name) {
        format!("did you mean {suggestion}?")
    } else {
        format!("the keys are {}", keys_of(section))
    };
    format!("{} is not a setting{place}; {advice}", quote_key(&entry.key))
}

/// Suggests a replacement for an unknown key: a section or setting with a similar spelling, or a
/// setting with the same name at another level. `name` is the result of `fold`.
fn suggest(section: &str, name: &str) -> Option<String> {
    let distance = |key: &str| {
        let key = fold(key);
        let is_close = name.len().abs_diff(key.len()) <= 2;
        let distance = is_close.then(|| strsim::damerau_levenshtein(name, &key))?;
        (distance <= key.len().div_ceil(4).min(2)).then_some(distance)
    };
    let candidates = SETTINGS.iter().flat_map(|setting| {
        let (own, key) = split(setting.key);
        let here = (own == section).then(|| (key, format!("`{key}`")));
        let as_section = (section.is_empty() && !own.is_empty()).then(|| (own, format!("`{own}`")));
        let elsewhere = [key, setting.key].map(|key| match own {
            "" => (key, format!("`{key}`, without indentation")),
            _ => (key, example(setting)),
        });
        let near = here.into_iter().chain(as_section).map(|candidate| (false, candidate));
        near.chain(elsewhere.map(|candidate| (true, candidate)))
    });
    let ranked = candidates.filter_map(|(far, (key, text))| Some(((distance(key)?, far), text)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, text)| text)
}

/// The size limit of one value. YAML aliases can expand a list beyond the size of its file.
const MAX_VALUE_BYTES: usize = 1 << 20;
