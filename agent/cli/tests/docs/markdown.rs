//! Checks the `overlayd` commands in the code blocks and inline code of the manual.

use std::fs;

use crate::check;

#[test]
fn commands_in_the_manual_exist() {
    let mut pages = ["README.md", "CONTRIBUTING.md", "SECURITY.md"].map(String::from).to_vec();
    let mut directories = vec!["docs".to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(crate::root().join(&directory)).expect("a readable directory") {
            let entry = entry.expect("an entry");
            let list = if entry.path().is_dir() { &mut directories } else { &mut pages };
            list.push(format!("{directory}/{}", entry.file_name().display()));
        }
    }
    assert!(pages.len() > 40, "{pages:?}");
    let overlayd = crate::overlayd();
    let mut errors = Vec::new();
    for page in pages.iter().filter(|page| page.ends_with(".md")) {
        let text = fs::read_to_string(crate::root().join(page)).expect("a readable page");
        for code in code(&text) {
            let found = check::shell_line(&overlayd, &code);
            errors.extend(found.iter().map(|error| format!("{page}: {error}, in: {code}")));
        }
    }
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}

/// Each inline code span, and each line of a code block with its continuation lines.
fn code(markdown: &str) -> Vec<String> {
    let (mut code, mut prose) = (Vec::new(), String::new());
    let mut in_fence = false;
    for line in markdown.replace("\\\n", " ").lines() {
        if line.trim_start().starts_with("```") {
            in_fence = !in_fence;
        } else if in_fence || line.starts_with("    ") && !line.contains('`') {
            code.push(line.trim().to_owned());
        } else {
            prose += &format!("{line}\n");
        }
    }
    // Scan each paragraph separately, so that an unpaired backtick cannot hide the rest of the
    // page.
    code.extend(prose.split("\n\n").flat_map(inline_code).map(|span| span.replace('\n', " ")));
    code
}

/// The text between pairs of backticks.
pub(crate) fn inline_code(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn code_is_found_in_blocks_and_spans() {
    let page = "Run `a\nb`, not c.\n\n```sh\nd \\\ne\n```\n\n    f\n";
    assert_eq!(code(page), ["d  e", "f", "a b"]);
}
