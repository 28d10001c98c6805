//! Sets the binary's linker options, and lists the pages that it embeds.

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // An unoptimised position-independent binary applies over 300,000 relocations at each start,
    // and the tests start it thousands of times.
    let is_static =
        env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|all| all.contains("crt-static"));
    if env::var("PROFILE")? == "debug" && env::var("CARGO_CFG_TARGET_ENV")? == "gnu" && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
    list_pages()
}

/// Lists the manual's pages for `overlayd install` to embed, so that a new page is installed
/// without a change to the code.
fn list_pages() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=../../README.md");
    println!("cargo::rerun-if-changed=../../docs");
    let mut pages = BTreeSet::from(["README.md".to_owned()]);
    let mut directories = vec!["docs".to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(Path::new("../..").join(&directory))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') {
                continue;
            }
            if entry.path().is_dir() {
                directories.push(format!("{directory}/{name}"));
            } else if entry.path().is_file() {
                pages.insert(format!("{directory}/{name}"));
            }
        }
    }
    // The README also links to pages outside docs/, such as SECURITY.md.
    let readme = fs::read_to_string("../../README.md")?;
    let targets = readme.split("](").skip(1).filter_map(|link| link.split([')', '#']).next());
    let is_page = |path: &&str| path.ends_with(".md") && Path::new("../..").join(path).is_file();
    pages.extend(targets.filter(is_page).map(str::to_owned));

    // The files are embedded as bytes, because the manual has images.
    let root = r#"env!("CARGO_MANIFEST_DIR"), "/../../""#;
    let entry = |page| format!("({page:?}, include_bytes!(concat!({root}, {page:?}))),");
    let list: String = pages.iter().map(entry).collect();
    fs::write(Path::new(&env::var("OUT_DIR")?).join("pages.rs"), format!("[{list}]"))?;
    Ok(())
}
