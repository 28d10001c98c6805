//! Checks that modules import each other in one direction.
//!
//! Sibling modules have no import cycle, at any depth. Tests may import anything.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Modules, from the outermost to the innermost.
type Module = Vec<String>;
/// For each module, the imports between its children, with one example location each.
type ImportGraphs = BTreeMap<Module, BTreeMap<String, BTreeMap<String, String>>>;

#[test]
fn modules_import_each_other_in_one_direction() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    let sources = files(root);
    let crates: BTreeSet<_> = sources.iter().map(|(source, _)| source).collect();
    assert!(crates.len() > 10, "{crates:?}");
    let mut cycles = Vec::new();
    for source in crates {
        for (parent, imports) in import_graphs(source, &sources) {
            let name = source.join(parent.join("/"));
            let name = name.strip_prefix(root).expect("below").display();
            for cycle in find_cycles(&imports) {
                let edges = cycle.iter().flat_map(|from| {
                    let inside = imports[from].iter().filter(|(to, _)| cycle.contains(*to));
                    inside.map(move |(to, at)| format!("\n  {from} -> {to}, as in {at}"))
                });
                cycles.push(format!("{name}: {}", edges.collect::<String>()));
            }
        }
    }
    assert!(cycles.is_empty(), "modules that import each other:\n{}", cycles.join("\n"));
}

#[test]
fn a_cycle_is_found_through_nested_imports() {
    let paths = |text: &str| references(&["a".into(), "b".into()], text);
    let path = |text: &str| text.split("::").map(str::to_owned).collect::<Module>();
    assert_eq!(paths("use crate::{c::{self, D}, e};"), ["c::self", "c::D", "e"].map(path));
    assert_eq!(paths("super::c::d(super::super::e)"), ["a::c::d", "e"].map(path));
    let edges = |to: &[&str]| to.iter().map(|to| ((*to).to_owned(), String::new())).collect();
    let imports = [("a", edges(&["b", "d"])), ("b", edges(&["c"])), ("c", edges(&["a"]))];
    let imports = imports.map(|(from, to)| (from.to_owned(), to)).into();
    let all = ["a", "b", "c"].map(str::to_owned);
    assert_eq!(find_cycles(&imports), [BTreeSet::from(all)]);
}

/// All non-test source files, each with its crate's source directory.
fn files(root: &Path) -> Vec<(PathBuf, PathBuf)> {
    let mut found = Vec::new();
    let mut directories = vec![(root.to_owned(), None)];
    while let Some((directory, source)) = directories.pop() {
        for entry in fs::read_dir(directory).expect("readable") {
            let path = entry.expect("readable").path();
            let name = path.file_name().expect("named").to_string_lossy().into_owned();
            if path.is_dir() && !["target", "tests"].contains(&&*name) && !name.starts_with('.') {
                let source = source.clone().or((name == "src").then(|| path.clone()));
                directories.push((path, source));
            } else if let Some(source) = &source
                && name.ends_with(".rs")
                && name != "tests.rs"
            {
                found.push((source.clone(), path));
            }
        }
    }
    found
}

fn import_graphs(source: &Path, sources: &[(PathBuf, PathBuf)]) -> ImportGraphs {
    let own = sources.iter().filter(|(of, _)| of == source);
    let modules: BTreeMap<Module, &PathBuf> =
        own.map(|(_, file)| (module(source, file), file)).collect();
    let mut graphs = ImportGraphs::new();
    for (module, file) in &modules {
        let text = fs::read_to_string(file).expect("text");
        let product = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        for (n, line) in statements(product) {
            for path in references(module, &line) {
                let shared = module.iter().zip(&path).take_while(|(a, b)| a == b).count();
                let (Some(from), Some(to)) = (module.get(shared), path.get(shared)) else {
                    continue;
                };
                if modules.contains_key(&path[..=shared]) {
                    let graph = graphs.entry(path[..shared].to_vec()).or_default();
                    let at = format!("{}:{n}", file.strip_prefix(source).expect("below").display());
                    graph.entry(from.clone()).or_default().entry(to.clone()).or_insert(at);
                }
            }
        }
    }
    graphs
}

fn module(source: &Path, file: &Path) -> Module {
    let path = file.strip_prefix(source).expect("below").with_extension("");
    let names = path.iter().map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| !["lib", "main"].contains(&name.as_str())).collect()
}

/// Numbered lines without comments. A multi-line `use` is joined into one.
fn statements(text: &str) -> Vec<(usize, String)> {
    let mut all: Vec<(usize, String)> = Vec::new();
    let mut open = false;
    for (n, line) in text.lines().enumerate() {
        let line = line.trim().split("//").next().unwrap_or_default();
        match all.last_mut().filter(|_| open) {
            Some((_, begun)) => begun.push_str(line),
            None => all.push((n + 1, line.to_owned())),
        }
        let begins =
            ["use ", "pub use ", "pub(crate) use "].iter().any(|word| line.starts_with(word));
        open = (open || begins) && !line.ends_with(';');
    }
    all
}

/// The `crate::` and `super::` paths in `text`, resolved from the crate root.
fn references(module: &[String], text: &str) -> Vec<Module> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find("crate::").into_iter().chain(rest.find("super::")).min() {
        let begins = !rest[..at].ends_with(|c: char| c.is_alphanumeric() || "_:".contains(c));
        let mut base = if rest[at..].starts_with("crate") { Vec::new() } else { module.to_vec() };
        rest = &rest[at..];
        while let Some(further) = rest.strip_prefix("super::") {
            base.pop();
            rest = further;
        }
        rest = rest.strip_prefix("crate::").unwrap_or(rest);
        if begins {
            expand(&base, rest, &mut found);
        }
    }
    found
}

/// Expands `a::{b, c::d}` into `found`, and returns the remaining text.
fn expand<'a>(base: &[String], text: &'a str, found: &mut Vec<Module>) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        while !rest.is_empty() && !rest.starts_with('}') {
            rest = expand(base, rest.trim_start(), found).trim_start_matches([',', ' ']);
        }
        return rest.strip_prefix('}').unwrap_or(rest);
    }
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    let path = [base, &[text[..end].to_owned()]].concat();
    match text[end..].strip_prefix("::") {
        Some(further) => expand(&path, further, found),
        None => {
            found.push(path);
            // Skip other tokens, such as `*`.
            text[end..].strip_prefix(|c| !",}".contains(c)).unwrap_or(&text[end..])
        }
    }
}

/// The import cycles: strongly connected components with more than one module.
fn find_cycles(imports: &BTreeMap<String, BTreeMap<String, String>>) -> Vec<BTreeSet<String>> {
    let reached = |from: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(from) = next.pop() {
            let to = imports.get(from).into_iter().flat_map(BTreeMap::keys);
            next.extend(to.filter(|to| seen.insert((*to).clone())));
        }
        seen
    };
    let reached: BTreeMap<_, _> = imports.keys().map(|from| (from, reached(from))).collect();
    let cycle = |from: &String| -> BTreeSet<String> {
        let back = |to: &&String| reached.get(to).is_some_and(|further| further.contains(from));
        reached[from].iter().filter(back).cloned().collect()
    };
    let cycles: BTreeSet<_> = imports.keys().map(cycle).filter(|all| all.len() > 1).collect();
    cycles.into_iter().collect()
}
