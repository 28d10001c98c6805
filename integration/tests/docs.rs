//! Checks the links of every Markdown file in the repository.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

#[test]
fn every_relative_link_has_a_target() {
    let pages = pages(root());
    assert!(pages.len() > 30, "{pages:?}");
    let broken: Vec<_> = pages.iter().flat_map(|page| broken_links(page)).collect();
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn the_readme_lists_every_page_and_stays_short() {
    let readme = read(&root().join("README.md"));
    assert!(readme.lines().count() < 150);
    let links = links(&readme);
    for page in pages(&root().join("docs")) {
        let page = page.strip_prefix(root()).expect("inside the repository").display().to_string();
        assert!(links.contains(&page), "README.md does not link to {page}");
    }
}

#[test]
fn missing_files_and_headings_are_found() {
    let directory = tempfile::Builder::new().prefix("ovt-docs").tempdir().expect("a directory");
    let page = directory.path().join("a.md");
    let text = "# The `x-y` key, again\n[1](#the-x-y-key-again) [2](a.md#no) [3](b.md) [4](https://example.com)\n\
        ```\n[5](c.md)\n```\n";
    fs::write(&page, text).expect("written");
    let at = page.display();
    assert_eq!(broken_links(&page), [format!("{at}: a.md#no"), format!("{at}: b.md")]);
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace")
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// The Markdown files below a directory, without build output and hidden directories.
fn pages(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".md") {
            found.push(entry.path());
        } else if entry.path().is_dir() && name != "target" && !name.starts_with('.') {
            found.extend(pages(&entry.path()));
        }
    }
    found
}

fn broken_links(page: &Path) -> Vec<String> {
    let is_broken = |link: &String| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        !target.exists() || !anchor.is_empty() && !anchors(&read(&target)).contains(anchor)
    };
    links(&read(page))
        .into_iter()
        // rustdoc checks the links of crate READMEs to Rust paths.
        .filter(|link| !link.contains(':'))
        .filter(is_broken)
        .map(|link| format!("{}: {link}", page.display()))
        .collect()
}

fn links(text: &str) -> Vec<String> {
    let destination = |event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            Some(dest_url.into_string())
        }
        _ => None,
    };
    Parser::new_ext(text, Options::ENABLE_TABLES).filter_map(destination).collect()
}

/// The anchors that GitHub gives a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let (mut anchors, mut heading) = (BTreeSet::new(), String::new());
    for event in Parser::new(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                let anchor = heading.to_lowercase().replace(' ', "-");
                anchors.insert(
                    anchor.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""),
                );
            }
            _ => {}
        }
    }
    anchors
}
