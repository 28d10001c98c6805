//! Pins the digests in containers' labels. Another digest makes the next deployment replace the
//! containers of existing stacks, so a line of `digests.txt` must never change.
//!
//! Each `DIALECT-VERSION.json` is what that version of Compose printed for `stack.yaml` in
//! `/srv/shop`. In the Swarm dialect, its input was the parser's document.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use compose::{Dialect, Request, Source, Stack};

use super::{build, contract, seal};
use crate::model::{Content, Image};
use crate::{config, files};

const DIRECTORY: &str = "/srv/shop";
const OUTPUTS: [(&str, Dialect, &str); 4] = [
    ("compose-2.26", Dialect::Compose, include_str!("versions/compose-2.26.json")),
    ("compose-5.5", Dialect::Compose, include_str!("versions/compose-5.5.json")),
    ("swarm-2.26", Dialect::Swarm, include_str!("versions/swarm-2.26.json")),
    ("swarm-5.5", Dialect::Swarm, include_str!("versions/swarm-5.5.json")),
];

const FILE: &str = include_str!("versions/stack.yaml");

fn stack(text: &str, dialect: Dialect) -> Stack {
    let request = Request {
        files: vec![Source { name: "stack.yaml".into(), text: text.into() }],
        project: Some("shop".into()),
        dialect,
        base: DIRECTORY.into(),
        ..Request::default()
    };
    compose::read(&request).unwrap_or_else(|problems| panic!("{problems}")).stack
}

fn write_files(checkout: &Path) -> std::io::Result<()> {
    fs::create_dir_all(checkout.join("conf/empty"))?;
    for (name, mode) in [("key", 0o600), ("conf/app.conf", 0o644), ("conf/start", 0o755)] {
        fs::write(checkout.join(name), name)?;
        fs::set_permissions(checkout.join(name), Permissions::from_mode(mode))?;
    }
    symlink("app.conf", checkout.join("conf/link"))
}

#[test]
fn versions_and_contracts_are_the_pinned_ones() -> Result<(), Box<dyn Error>> {
    assert_pinned_digests(|dialect| stack(FILE, dialect))
}

/// An existing container on an internal network has the digests of its published ports.
#[test]
fn closed_ports_keep_the_versions_of_files_and_saved_releases() -> Result<(), Box<dyn Error>> {
    let text = FILE.replace("front: {}", "front: {internal: true}");
    assert!(stack(&text, Dialect::Compose).services["web"].ports.is_empty());
    assert_pinned_digests(|dialect| stack(&text, dialect))?;
    assert_pinned_digests(|dialect| {
        let document = stack(&text, dialect).startup.document;
        compose::read_document(&document, "shop", dialect).expect("a valid document")
    })
}

fn assert_pinned_digests(read: impl Fn(Dialect) -> Stack) -> Result<(), Box<dyn Error>> {
    let checkout = tempfile::tempdir()?;
    write_files(checkout.path())?;
    let volumes = ["/cache".into()].into();
    let image = Image { identity: "identity".into(), volumes, ..Image::default() };
    let none = BTreeMap::new();
    let mut found = String::new();
    for (name, dialect, output) in OUTPUTS {
        let stack = read(dialect);
        let project = build(&stack, &config::parse(output)?, &none, DIRECTORY.as_ref(), &none)?;
        for (key, mut service) in project.services {
            for file in &mut service.files {
                if let Content::Path(path) = &mut file.content {
                    *path = checkout.path().join(path.strip_prefix(DIRECTORY)?);
                }
            }
            let bundle = files::read(&mut service, &mut files::Contents::default())?;
            seal(&mut service, &image, &bundle.digest);
            let contract = contract(&stack.services[&key]);
            found += &format!("{name} {key} {} {contract}\n", service.version);
        }
    }
    assert!(found == include_str!("versions/digests.txt"), "the digests are now:\n{found}");
    Ok(())
}
