//! Checks the manual's structure, and every link to a page or heading in the repository.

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

/// Help and man pages are generated from Rust sources, so this covers them too.
#[test]
fn every_page_named_in_a_source_file_exists() {
    let (mut named, mut broken) = (0, Vec::new());
    for file in [files(root()), files(&root().join(".ci"))].concat() {
        // This file names missing pages on purpose.
        if file.ends_with("integration/tests/docs.rs") {
            continue;
        }
        let bytes = fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let Ok(text) = String::from_utf8(bytes) else { continue };
        for path in manual_paths(&text) {
            named += 1;
            if is_broken(&root().join("README.md"), path) {
                broken.push(format!("{}: {path}", file.display()));
            }
        }
    }
    assert!(named > 50, "only {named} paths were found");
    assert!(broken.is_empty(), "missing pages or headings:\n{}", broken.join("\n"));
}

#[test]
fn the_index_lists_every_page() {
    let docs = root().join("docs");
    let links = links(&read(&docs.join("README.md")));
    for page in pages(&docs).iter().map(|page| relative(page, &docs)) {
        if page != "README.md" {
            let folders = ["guides/", "concepts/", "reference/"];
            assert!(
                folders.iter().any(|folder| page.starts_with(folder)),
                "{page} is not in {folders:?}"
            );
            assert!(links.contains(&page), "docs/README.md does not link to {page}");
        }
    }
}

#[test]
fn the_readme_links_to_the_guides_and_the_index_and_stays_short() {
    let readme = read(&root().join("README.md"));
    assert!(readme.lines().count() < 150);
    let links = links(&readme);
    for page in guides().into_iter().chain([root().join("docs/README.md")]) {
        let page = relative(&page, root());
        assert!(links.contains(&page), "README.md does not link to {page}");
    }
}

#[test]
fn guides_stay_short() {
    for guide in guides() {
        let text = read(&guide);
        let words = text.split("```").step_by(2).flat_map(str::split_whitespace).count();
        assert!(words <= 900, "{} has {words} words outside code blocks", guide.display());
    }
}

#[test]
fn paths_of_the_manual_are_found_in_any_text() {
    let text =
        r#"See docs/a.md#b. "../../docs/c/d.md" /usr/share/doc/overlayd/docs/e.md moby/docs/f.md"#;
    assert_eq!(manual_paths(text), ["docs/a.md#b", "docs/c/d.md", "docs/e.md"]);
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

fn relative(file: &Path, directory: &Path) -> String {
    file.strip_prefix(directory).expect("a file in the directory").display().to_string()
}

/// The files below a directory, without build output and hidden directories.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_file() {
            found.push(entry.path());
        } else if entry.path().is_dir() && name != "target" && !name.starts_with('.') {
            found.extend(files(&entry.path()));
        }
    }
    found
}

/// The Markdown files below a directory.
fn pages(directory: &Path) -> Vec<PathBuf> {
    let mut found = files(directory);
    found.retain(|file| file.extension().is_some_and(|extension| extension == "md"));
    found
}

fn guides() -> Vec<PathBuf> {
    let guides = pages(&root().join("docs/guides"));
    assert!(guides.len() >= 10, "{guides:?}");
    guides
}

/// The paths into the manual that a text names, with their anchors, relative to the repository.
fn manual_paths(text: &str) -> Vec<&str> {
    text.lines()
        .filter(|line| line.contains("docs/"))
        .flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"-_./#".contains(c)))
        .map(|word| word.rsplit_once("doc/overlayd/").map_or(word, |(_, path)| path))
        .map(|word| word.trim_matches(['.', '/']))
        .filter(|path| path.starts_with("docs/"))
        .collect()
}

/// Whether a link on `page` names a missing file or heading.
fn is_broken(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    !target.exists() || !anchor.is_empty() && !anchors(&read(&target)).contains(anchor)
}

fn broken_links(page: &Path) -> Vec<String> {
    links(&read(page))
        .into_iter()
        // rustdoc checks the links of crate READMEs to Rust paths.
        .filter(|link| !link.contains(':'))
        .filter(|link| is_broken(page, link))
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
