//! Checks the `overlayd` commands in the string literals and doc comments of the workspace, outside
//! tests.
//!
//! A command in backticks is checked like one in the manual. Without backticks, "overlayd" is often
//! the subject of a sentence. It is then taken as a command only at the start of a clause or after
//! a word such as "run", and only if a known top-level command follows.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;
use proc_macro2::{TokenStream, TokenTree};

use crate::{check, markdown};

/// The words after which "overlayd" begins a command.
const INTRODUCTIONS: [&str; 9] = ["and", "if", "or", "Run", "run", "see", "sudo", "then", "with"];

#[test]
fn commands_in_messages_exist() {
    let (root, overlayd) = (crate::root(), crate::overlayd());
    let mut files = Vec::new();
    sources(&root, &mut files);
    assert!(files.len() > 100, "{files:?}");
    let mut errors = Vec::new();
    for file in files {
        let source = fs::read_to_string(&file).expect("a readable file");
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let name = file.strip_prefix(&root).expect("a file in the repository").display();
        let mut texts = Vec::new();
        strings(product.parse().unwrap_or_else(|error| panic!("{name}: {error}")), &mut texts);
        for text in texts.iter().filter(|text| text.contains("overlayd ")) {
            let found = message(&overlayd, text);
            errors.extend(found.iter().map(|error| format!("{name}: {error}, in: {text}")));
        }
    }
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}

#[test]
fn commands_in_alerts_exist() {
    let path = crate::root().join("deploy/examples/prometheus/alerts.yml");
    let rules = fs::read_to_string(path).expect("a readable file");
    let summaries =
        rules.lines().filter_map(|line| line.split_once("summary: \"")?.1.split('"').next());
    let summaries = Vec::from_iter(summaries);
    assert!(summaries.len() > 20, "{summaries:?}");
    assert_eq!(message(&crate::overlayd(), &summaries.join("\n")), [""; 0]);
}

fn message(root: &Command, text: &str) -> Vec<String> {
    let quoted = markdown::inline_code(text).flat_map(|code| check::shell_line(root, code));
    let clauses =
        text.split([':', ';', ',', '(', ')', '\n', '`']).flat_map(|clause| clause.split(". "));
    let clauses = clauses.flat_map(|clause| {
        let starts = clause.match_indices(" overlayd ").map(|(at, _)| clause.split_at(at));
        let introduced = starts.filter(|(before, _)| {
            before.rsplit(' ').next().is_some_and(|word| INTRODUCTIONS.contains(&word))
        });
        introduced.map(|(_, command)| command).chain([clause])
    });
    let unquoted = clauses.filter_map(|clause| {
        let mut words = clause.trim().trim_end_matches('.').split_whitespace();
        words.next().filter(|word| *word == "overlayd")?;
        root.find_subcommand(words.clone().next()?)?;
        check::arguments(root, words, true).err()
    });
    let mut errors: Vec<_> = quoted.chain(unquoted).collect();
    errors.dedup();
    errors
}

fn sources(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("a readable directory") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || ["target", "integration", "tests", "tests.rs"].contains(&&*name)
        {
            continue;
        }
        if entry.file_type().expect("a file type").is_dir() {
            sources(&entry.path(), files);
        } else if name.ends_with(".rs") {
            files.push(entry.path());
        }
    }
}

/// Collects string literals, including those in macros. The tokenizer turns doc comments into
/// literals too.
fn strings(tokens: TokenStream, texts: &mut Vec<String>) {
    for token in tokens {
        match token {
            TokenTree::Group(group) => strings(group.stream(), texts),
            TokenTree::Literal(literal) => {
                if let syn::Lit::Str(text) = syn::Lit::new(literal) {
                    texts.push(text.value());
                }
            }
            _ => {}
        }
    }
}

#[test]
fn hints_are_distinguished_from_prose() {
    let root = crate::overlayd();
    for (text, errors) in [
        ("overlayd needs nft; restart the overlayd node there", 0),
        ("on a manager: overlayd node rm {name}, or overlayd status shows why", 0),
        ("on a manager: overlayd node delete {name}", 1),
        ("overlayd verify --fix", 1),
        ("remove it with overlayd service delete {name}", 1),
        ("Run overlayd events --after 1h.", 1),
        ("see `overlayd stats`", 1),
    ] {
        assert_eq!(message(&root, text).len(), errors, "{text}");
    }
}
