//! Checks `docs/reference/x-overlayd.md` against the key tables that the parser uses.

use std::fs;
use std::sync::LazyLock;

use super::keys::Keys;
use super::schema::PLACES;
use super::{Request, Source, Stack, read};

static PAGE: LazyLock<String> = LazyLock::new(|| {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/x-overlayd.md");
    fs::read_to_string(path).expect(path)
});

/// The heading of each table on the page, and the schema definition that it describes.
const SECTIONS: [(&str, &str); 4] = [
    ("Service keys", "service"),
    ("Health check keys", "healthcheck"),
    ("Port keys", "port"),
    ("Network keys", "network"),
];

/// The key and the default of each table row in `text`.
fn rows(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        (cells[1].trim_matches('`'), cells[3])
    })
}

fn section(heading: &str) -> &'static str {
    PAGE.split("\n## ").find(|section| section.starts_with(heading)).expect(heading)
}

/// The key tables below `x-overlayd`, by name.
fn tables() -> impl Iterator<Item = (&'static str, &'static Keys)> {
    PLACES
        .into_iter()
        .filter_map(|(path, keys)| Some((path.strip_prefix("/definitions/x_")?, keys)))
}

fn table(name: &str) -> Option<&'static Keys> {
    tables().find(|(other, _)| *other == name).map(|(_, keys)| keys)
}

fn parse(text: &str) -> Stack {
    let files = vec![Source { name: "f".into(), text: text.into() }];
    let request = Request { files, project: Some("shop".into()), ..Request::default() };
    let mut stack = read(&request).unwrap_or_else(|problems| panic!("{problems}")).stack;
    // The tests compare what files mean, not how they are written.
    stack.startup.document = crate::Document::default();
    stack
}

#[test]
fn page_lists_every_key_and_no_other() {
    let mut unvisited: Vec<_> = tables().map(|(name, _)| name).collect();
    let mut total = 0;
    for (heading, name) in SECTIONS {
        let mut keys = Vec::new();
        for key in table(name).expect(name).used {
            // A nested mapping is listed with dotted keys, unless it has a section.
            match table(key).filter(|_| SECTIONS.iter().all(|(_, name)| name != key)) {
                Some(nested) => {
                    keys.extend(nested.used.iter().map(|inner| format!("{key}.{inner}")));
                    unvisited.retain(|other| other != key);
                }
                None => keys.push((*key).to_owned()),
            }
        }
        unvisited.retain(|other| *other != name);
        let mut documented: Vec<_> = rows(section(heading)).map(|(key, _)| key).collect();
        keys.sort_unstable();
        documented.sort_unstable();
        assert_eq!(documented, keys, "{heading}");
        total += keys.len();
    }
    assert!(unvisited.is_empty(), "not on the page: {unvisited:?}");
    assert_eq!(rows(&PAGE).count(), total, "the page has keys outside the known sections");
}

#[test]
fn example_is_valid() {
    let example = PAGE.split("```").nth(1).and_then(|block| block.strip_prefix("yaml"));
    assert!(!parse(example.expect("a YAML example")).services.is_empty());
}

#[test]
fn health_check_defaults_are_those_of_the_parser() {
    let with = |http: &str, other: &str| {
        parse(&format!(
            "services: {{web: {{x-overlayd: {{healthcheck: {{http: {{port: 80{http}}}{other}}}}}}}}}"
        ))
    };
    for (key, default) in
        rows(section("Health check keys")).filter(|(_, default)| !default.is_empty())
    {
        let default = default.trim_matches('`');
        let explicit = match key.strip_prefix("http.") {
            Some(key) => with(&format!(", {key}: {default}"), ""),
            None => with("", &format!(", {key}: {default}")),
        };
        assert_eq!(explicit, with("", ""), "{key}");
    }
}
