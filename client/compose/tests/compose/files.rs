//! Stacks of several files: `include`, `extends`, `label_file`, merging, and their limits.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use compose::{FileKind, Loader, Request, Source, Stack, read_with};

/// Files by path, with the number of reads.
#[derive(Default)]
struct Folder {
    files: BTreeMap<String, String>,
    reads: usize,
}

impl Loader for Folder {
    fn load(&mut self, path: &Path, _: FileKind) -> io::Result<Source> {
        let name = path.display().to_string();
        let text = self.files.get(&name).ok_or(io::ErrorKind::NotFound)?.clone();
        self.reads += 1;
        Ok(Source { name, text })
    }
}

impl Folder {
    fn with_files(files: &[(&str, &str)]) -> Self {
        let files = files.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
        Self { files: files.collect(), reads: 0 }
    }

    /// Reads `compose.yaml`, with `.env` and `override.yaml` if they exist.
    fn read(&mut self) -> Result<Stack, String> {
        let mut sources = |names: &[&str]| -> Vec<Source> {
            let load = |name| self.load(Path::new(name), FileKind::Compose).ok();
            names.iter().filter_map(load).collect()
        };
        let request = Request {
            files: sources(&["compose.yaml", "override.yaml"]),
            env_files: sources(&[".env"]),
            directory: Some("shop".into()),
            ..Request::default()
        };
        read_with(&request, self).map(|read| read.stack).map_err(|problems| problems.to_string())
    }
}

fn stack(files: &[(&str, &str)]) -> Stack {
    Folder::with_files(files).read().unwrap_or_else(|problems| panic!("{problems}"))
}

fn problems(files: &[(&str, &str)]) -> String {
    Folder::with_files(files).read().expect_err("an invalid stack")
}

fn labels(stack: &Stack, service: &str) -> String {
    let labels = stack.services[service].labels.iter();
    labels.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

fn targets(stack: &Stack, service: &str) -> Vec<u16> {
    stack.services[service].ports.iter().map(|port| port.target).collect()
}

#[test]
fn included_services_networks_and_volumes_join_the_project() {
    let db = "name: other\nservices:\n  db: {networks: [back], volumes: ['data:/d'], labels: [p=$COMPOSE_PROJECT_NAME]}\n\
              networks: {back: {internal: true}}\nvolumes: {data: {driver: nfs}}";
    let stack = stack(&[
        (
            "compose.yaml",
            "include: ['${DIR}/db.yml', empty.yml]\nservices: {web: {networks: [back]}}",
        ),
        (".env", "DIR=./parts"),
        ("parts/db.yml", db),
        ("empty.yml", "# nothing\n"),
    ]);
    assert_eq!(labels(&stack, "db"), "p=shop");
    assert!(stack.networks["back"].request.internal);
    assert!(stack.services["web"].networks.contains_key("shop_back"));
    assert!(!stack.services["db"].one_replica, "the volume is shared between hosts");
}

#[test]
fn an_included_project_has_its_own_directory_and_variables() {
    let root = "include:\n- a/c.yml\n- {path: [b/c.yml, b/more.yml], project_directory: p}\n\
                - {path: c.yml, env_file: [1.env, 2.env]}\nservices: {root: {labels: [v=$A-$B]}}";
    let stack = stack(&[
        ("compose.yaml", root),
        (".env", "A=root"),
        ("a/.env", "A=a\nB=a$A"),
        ("a/c.yml", "include: [../n/c.yml]\nservices: {a: {labels: [v=$A-$B]}}"),
        ("n/.env", "B=n\nC=n"),
        ("n/c.yml", "services: {n: {labels: [v=$B-$C]}}"),
        ("b/.env", "B=b"),
        ("b/c.yml", "services: {b: {extends: {file: base.yml, service: base}}}"),
        ("b/more.yml", "services: {b: {labels: [more=1]}}"),
        ("p/.env", "B=p"),
        ("p/base.yml", "services: {base: {labels: [v=$B, more=0]}}"),
        ("c.yml", "services: {c: {labels: [v=$B-$C]}}"),
        ("1.env", "B=1\nC=1"),
        ("2.env", "C=2"),
    ]);
    let all = ["root", "a", "n", "b", "c"].map(|service| labels(&stack, service));
    assert_eq!(all, ["v=root-", "v=root-aroot", "v=aroot-n", "more=1 v=p", "v=1-2"]);
}

#[test]
fn the_including_file_wins_and_then_the_earlier_include() {
    let files = |root| {
        [
            ("compose.yaml", root),
            ("a.yml", "services: {web: {labels: {x: a, y: a}, ports: ['1:1']}}"),
            ("b.yml", "services: {web: {labels: {x: b, y: b, z: b}, ports: [{target: 2}]}}"),
        ]
    };
    let both = stack(&files("include: [a.yml, b.yml]\nservices: {web: {labels: [x=own]}}"));
    assert_eq!((labels(&both, "web"), targets(&both, "web")), ("x=own y=a z=b".into(), vec![2, 1]));
    let replaced =
        "include: [a.yml, b.yml]\nservices: {web: {ports: !override ['3:3'], labels: !reset {}}}";
    let replaced = stack(&files(replaced));
    assert_eq!((labels(&replaced, "web"), targets(&replaced, "web")), (String::new(), vec![3]));
    let once = stack(&files("include: [a.yml, b.yml]"));
    let mut twice = stack(&files("include: [a.yml, b.yml, a.yml, ./b.yml]"));
    // The document has the entries of lists as often as the files do.
    twice.startup.document = once.startup.document.clone();
    assert_eq!(twice, once);
    // Compose ignores a tag on the included service itself, and starts it.
    assert_eq!(stack(&files("include: [a.yml, b.yml]\nservices: {web: !reset null}")), once);
}

#[test]
fn an_include_that_cannot_be_followed_is_an_error() {
    let error = |include: &str| {
        let root = format!("include: [{include}]\nservices: {{web: {{networks: [included]}}}}");
        let cycle = "include: [../compose.yaml]";
        problems(&[("compose.yaml", &root), ("a/c.yml", cycle), ("list.yml", "services: [a]")])
    };
    for remote in ["oci://r.example/x:1", "https://u:secret@h.example/x.git", "git@h.example:x.git"]
    {
        let error = error(&format!("'{remote}'"));
        assert!(error.starts_with("compose.yaml:1:11: error: the included file is remote"));
        assert!(!error.contains("secret") && !error.contains("included`"), "{error}");
    }
    for (include, expected) in [
        ("none.yml", "compose.yaml:1:11: error: cannot read `none.yml`"),
        ("{path: list.yml, env_file: none.env}", "cannot read `none.env`"),
        ("a/c.yml", "cycle: compose.yaml -> a/c.yml -> compose.yaml"),
        ("{file: a/c.yml}", "requires `path`"),
        ("list.yml", "list.yml:1:11: error: `services` must be a mapping"),
    ] {
        assert!(error(include).contains(expected), "{}", error(include));
    }
}

#[test]
fn extends_follows_files_from_the_extending_file() {
    let stack = stack(&[
        (
            "compose.yaml",
            "services: {web: {extends: {file: a/x.yml, service: web}, ports: ['3:3']}}",
        ),
        (
            "a/x.yml",
            "services:\n  web: {extends: middle, ports: !override ['2:2'], labels: {gone: !reset x}}\n  \
             middle: {extends: {file: ../b/x.yml, service: web}}\n  unused: {extends: missing}",
        ),
        ("b/x.yml", "services: {web: {ports: ['1:1'], labels: [gone=1], label_file: labels}}"),
        ("b/labels", "from=b"),
    ]);
    assert_eq!(stack.services.len(), 1);
    assert_eq!((labels(&stack, "web"), targets(&stack, "web")), ("from=b".into(), vec![2, 3]));
}

#[test]
fn extends_is_resolved_after_includes_and_before_later_files() {
    let stack = stack(&[
        (
            "compose.yaml",
            "include: [i.yml]\nservices: {a: {extends: base, ports: !reset []}, c: {ports: ['4:4']}}",
        ),
        ("i.yml", "services: {base: {labels: [v=1], ports: ['1:1']}}"),
        (
            "override.yaml",
            "services: {base: {labels: [v=2]}, t: {ports: !override [5]}, c: {extends: t}, late: {extends: a}}",
        ),
    ]);
    assert_eq!(["base", "a", "late"].map(|name| labels(&stack, name)), ["v=2", "v=1", "v=1"]);
    assert!(targets(&stack, "a").is_empty());
    assert_eq!(targets(&stack, "c"), [4, 5], "a base's tag does not reach earlier files");
}

#[test]
fn extends_reports_cycles_and_unknown_services_across_files() {
    let error = |other| {
        let root = "services: {web: {extends: {file: x.yml, service: base}}}";
        problems(&[("compose.yaml", root), ("x.yml", other)])
    };
    let cycle = error("services: {base: {extends: {file: compose.yaml, service: web}}}");
    assert!(cycle.contains("`extends` forms a cycle"), "{cycle}");
    let unknown = error("services: {bases: {}}");
    assert!(unknown.contains("unknown service `base` in `x.yml`\n  hint: did you mean `bases`?"));
    assert!(error("services: {base: text}").contains("must be a mapping"));
}

#[test]
fn later_documents_merge_by_compose_rules() {
    let text = "
services:
  web:
    hostname: kept
    labels: [twice=1, twice=2, emptied=1]
    volumes: ['data:/data']
    networks: [net, net]
networks:
  net: {ipam: {config: [{subnet: 10.1.0.0/24, gateway: 10.1.0.9}]}}
  moved: {ipam: {config: [{subnet: 10.2.0.0/24}]}}
---
services:
  web:
    hostname: null
    labels: {emptied: null}
    volumes: [{type: volume, source: data, target: /data, read_only: true}]
networks:
  net: {ipam: {config: [{subnet: 10.1.0.0/24}]}}
  moved: {ipam: {config: [{subnet: 10.3.0.0/24}]}}
";
    let stack = stack(&[("compose.yaml", text)]);
    assert_eq!(labels(&stack, "web"), "emptied= twice=2");
    assert!(stack.services["web"].networks["shop_net"].aliases.contains("kept"));
    assert!(!stack.services["web"].one_replica, "the writable mount is replaced");
    assert_eq!(stack.networks["net"].request.gateways[0].to_string(), "10.1.0.9");
    assert_eq!(format!("{:?}", stack.networks["moved"].request.subnets), "[10.3.0.0/24]");
}

#[test]
fn labels_win_over_label_files_and_disabled_services_need_none() {
    let root = "services:\n  web: {label_file: ['${F:-one}', two], labels: [c=own]}\n  \
                off: {profiles: [x], label_file: missing}";
    let stack = stack(&[("compose.yaml", root), ("one", "a=1\nb=1"), ("two", "b=2\nc=2\nd=${a}x")]);
    assert_eq!(labels(&stack, "web"), "a=1 b=2 c=own d=1x");
}

/// A stack whose service `web` is at the start of a chain of `length` services, each with
/// `settings`.
fn chain(length: usize, settings: impl Fn(usize) -> String) -> Folder {
    let link = |n| format!("  s{n}: {{extends: s{}, {}}}\n", n + 1, settings(n));
    let links: String = (0..length).map(link).collect();
    Folder::with_files(&[
        ("compose.yaml", "services: {web: {extends: {file: chain.yml, service: s0}}}"),
        ("chain.yml", &format!("services:\n{links}  s{length}: {{labels: [end=1]}}")),
    ])
}

#[test]
fn a_long_chain_needs_no_deep_recursion() {
    let stack = chain(15_000, |_| "expose: [80]".into()).read().expect("a valid stack");
    assert_eq!(labels(&stack, "web"), "end=1");
}

#[test]
fn an_extended_file_is_read_once() {
    let service = |n| format!("  s{n}: {{extends: {{file: x.yml, service: base}}}}\n");
    let root = format!("services:\n{}", (0..100).map(service).collect::<String>());
    let mut folder =
        Folder::with_files(&[("compose.yaml", &root), ("x.yml", "services: {base: {}}")]);
    assert_eq!(folder.read().expect("a valid stack").services.len(), 100);
    assert_eq!(folder.reads, 2);
}

#[test]
fn limits_end_the_loading_with_one_error() {
    let nested = |depth: usize, copies: usize| {
        let mut folder = Folder::with_files(&[("compose.yaml", "include: [0.yml]")]);
        for n in 0..depth {
            let entries = vec![format!("{}.yml", n + 1); copies].join(", ");
            folder.files.insert(format!("{n}.yml"), format!("include: [{entries}]"));
        }
        folder.files.insert(format!("{depth}.yml"), "services: {web: {}}".into());
        folder
    };
    assert!(nested(63, 1).read().is_ok());
    let mut large = nested(1, 100);
    large.files.insert("1.yml".into(), "include: [{path: 2.yml, env_file: large}]".into());
    large.files.insert("2.yml".into(), String::new());
    large.files.insert("large".into(), format!("#{}", "x".repeat(1 << 20)));
    let text = "x".repeat(10_000);
    for (mut folder, limit) in [
        (nested(64, 1), "nested deeper than the limit of 64"),
        (nested(40, 2), "limit of 10000 files"),
        (large, "limit of 64 MiB"),
        (chain(300, |n| format!("labels: [l{n}={text}]")), "limit of 128 MiB"),
    ] {
        let error = folder.read().expect_err(limit);
        assert!(error.contains(limit) && error.matches("error:").count() == 1, "{error}");
    }
}

#[test]
fn env_files_are_listed_relative_to_the_project() {
    let root = "
include: [sub/compose.yaml]
services:
  web: {extends: {file: base/base.yaml, service: base}, environment: [A=1]}
  off: {image: x, env_file: off.env, profiles: [other]}";
    let stack = stack(&[
        ("compose.yaml", root),
        (".env", "HOME=/home/ann"),
        ("base/base.yaml", "services: {base: {image: x, env_file: [a.env, ~/b.env]}}"),
        ("sub/compose.yaml", "services: {db: {image: x, env_file: [{path: c, format: raw}]}}"),
    ]);
    let environments = &stack.startup.environments;
    let files = environments.values().flat_map(|environment| &environment.files);
    let files: Vec<_> = files.map(|file| (file.path.to_string_lossy(), file.is_raw)).collect();
    let expected = [("sub/c", true), ("base/a.env", false), ("/home/ann/b.env", false)];
    assert_eq!(files, expected.map(|(path, is_raw)| (path.into(), is_raw)));
    assert!(environments["web"].stated.contains("A"));
}
