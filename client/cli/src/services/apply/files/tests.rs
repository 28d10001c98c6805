//! File discovery in temporary directories. The working directory and the environment are
//! arguments, so no test changes them.

use std::fs;
use std::os::unix::fs::symlink;

use api::types::{Dialect, Project};
use clap::Parser;
use rustix::fs::{CWD, Mode};
use tempfile::TempDir;

use super::{FileArgs, ParsedFiles, parse};

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    files: FileArgs,
}

/// A directory tree, and the projects that the cluster has.
struct Tree {
    root: TempDir,
    projects: Vec<&'static str>,
}

/// The result of reading a stack.
#[derive(Debug)]
struct Outcome {
    /// The project, then each service with its label `v`.
    stack: String,
    notices: String,
    flags: String,
}

const WEB: &str = "services: {web: {labels: {v: '${A:-}${B:-}'}}}";

impl Tree {
    fn new(files: &[(&str, &str)]) -> Self {
        let root = tempfile::Builder::new().prefix("ovt-files").tempdir().expect("a directory");
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, text).expect("writable");
        }
        Self { root, projects: Vec::new() }
    }

    fn link(self, name: &str, target: &str) -> Self {
        symlink(target, self.root.path().join(name)).expect("a link");
        self
    }

    /// Reads the stack from `directory`. `line` holds `NAME=value` words for the environment, and
    /// flags.
    fn try_read(&self, directory: &str, line: &str) -> Result<Outcome, String> {
        let (variables, flags): (Vec<_>, Vec<_>) =
            line.split_whitespace().partition(|word| word.contains('='));
        let variables = variables.iter().filter_map(|word| word.split_once('='));
        let environment = variables.map(|(name, value)| (name.into(), value.into())).collect();
        let mut args = Command::parse_from(["apply"].into_iter().chain(flags)).files;
        let selected = args.select(self.root.path().join(directory), environment);
        let mut selection = selected.map_err(|error| api::error::report(&error))?;
        if let Some(rename) = selection.rename.take() {
            let projects = self.projects.iter().map(ToString::to_string).collect();
            rename.undo_if_applied(&projects, &mut selection.request, &mut selection.disk);
        }
        let (stack, notices) = match parse(selection) {
            ParsedFiles::Stack { stack, notices } => (stack, notices),
            ParsedFiles::Invalid(problems) => return Err(problems),
        };
        let services = stack.services.iter().map(|(key, service)| {
            format!(" {key}:{}", service.labels.get("v").map_or("", String::as_str))
        });
        let stack = format!("{}{}", stack.project, services.collect::<String>());
        Ok(Outcome { stack, notices, flags: args.for_compose() })
    }

    fn read(&self, directory: &str, line: &str) -> Outcome {
        self.try_read(directory, line).unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    /// Checks the stack, and that the flags for Compose select it without the environment.
    fn check(&self, directory: &str, line: &str, expected: &str) {
        let outcome = self.read(directory, line);
        assert_eq!(outcome.stack, expected, "{line}");
        assert_eq!(self.read(directory, &outcome.flags).stack, expected, "{}", outcome.flags);
    }
}

#[test]
fn the_nearest_default_file_is_read_with_its_override() {
    let tree = Tree::new(&[
        ("compose.yaml", "services: {outer: }"),
        ("shop/compose.yml", WEB),
        ("shop/docker-compose.yml", "services: {old: }"),
        ("shop/docker-compose.override.yaml", "services: {debug: }"),
        ("shop/.env", "A=shop\nB=-$A"),
        ("shop/sub/.env", "A=sub"),
        ("shop/venv/.env/bin", ""),
    ]);
    tree.check("shop", "", "shop debug: web:shop-shop");
    tree.check("shop/sub", "", "shop debug: web:sub-sub");
    tree.check("shop/venv", "", "shop debug: web:shop-shop");
    tree.check("shop/sub", "-f ../compose.yml", "shop web:shop-shop");
    tree.check("", "--project-directory shop", "shop debug: web:shop-shop");
    tree.check("shop", "-f compose.yml --project-directory sub", "sub web:sub");
    assert!(tree.read("shop", "").notices.contains("using compose.yml, not docker-compose.yml"));
    assert!(tree.read("shop/sub", "").notices.contains("from a parent directory"));
}

#[test]
fn an_override_file_that_is_not_read_is_reported() {
    let tree = Tree::new(&[
        ("shop/compose.yaml", WEB),
        ("shop/other.yaml", WEB),
        ("shop/compose.override.yaml", WEB),
    ]);
    let notices = |line| tree.read("shop", line).notices;
    assert!(notices("-f compose.yaml").starts_with("notice: compose.override.yaml was not read"));
    for line in ["", "-f other.yaml", "-f compose.yaml -f ./compose.override.yaml"] {
        assert_eq!(notices(line), "", "{line}");
    }
}

#[test]
fn compose_variables_select_files_and_profiles() {
    let tree = Tree::new(&[
        ("top/.env", "A=top\nCOMPOSE_PATH_SEPARATOR=;\nCOMPOSE_FILE=app/a.yml;b.yml"),
        ("top/app/a.yml", WEB),
        ("top/app/.env", "A=app\nB=-app"),
        ("top/b.yml", "services: {x: {profiles: [x]}, y: {profiles: [y]}}"),
        ("top/1.env", "A=1\nB=1"),
        ("top/2.env", "B=2"),
        ("off/.env", "A=1\nCOMPOSE_DISABLE_ENV_FILE=true\nCOMPOSE_PROJECT_NAME=named"),
        ("off/compose.yaml", WEB),
    ]);
    tree.check("top", "", "app web:top-app");
    tree.check("top", "COMPOSE_PROFILES=x,y", "app web:top-app x: y:");
    tree.check("top", "COMPOSE_PROFILES=x --profile y", "app web:top-app y:");
    tree.check("top", "COMPOSE_FILE=b.yml;app/a.yml", "top web:top");
    tree.check("top", "COMPOSE_FILE=app/a.yml", "app web:top-app");
    tree.check("top", "COMPOSE_FILE=app/a.yml:b.yml COMPOSE_ENV_FILES=1.env,2.env", "app web:12");
    tree.check("top", "COMPOSE_ENV_FILES=1.env --env-file 2.env -f app/a.yml", "app web:2");
    tree.check("top", "COMPOSE_DISABLE_ENV_FILE=1 -f app/a.yml", "app web:");
    tree.check("off", "", "named web:");
    let missing = tree.try_read("top", "COMPOSE_FILE=none.yml").expect_err("no such file");
    assert!(missing.contains("correct COMPOSE_FILE"), "{missing}");
}

#[test]
fn a_link_names_the_project_unless_only_its_target_was_applied() {
    let files = [("releases/shop/compose.yaml", WEB), ("releases/shared/c.yml", WEB)];
    let mut tree = Tree::new(&files).link("current", "releases/shop");
    tree.check("current", "-f compose.yaml", "current web:");
    tree.check("current", "-f ../shared/c.yml", "shared web:");
    tree.projects = vec!["shop"];
    for line in ["", "-f compose.yaml", "-f ./compose.yaml"] {
        let outcome = tree.read("current", line);
        assert_eq!(outcome.stack, "shop web:");
        assert!(outcome.notices.starts_with("notice: using the existing project `shop`"));
    }
    assert_eq!(tree.read("current", "-p current").stack, "current web:");
    tree.check("", "-f current/compose.yaml", "current web:");
    tree.projects = vec!["shop", "current"];
    tree.check("current", "", "current web:");
}

#[test]
fn a_project_named_by_a_now_disabled_env_file_is_kept() {
    let mut tree = Tree::new(&[("shop/c.yml", WEB), ("shop/.env", "COMPOSE_PROJECT_NAME=named")]);
    let line = "COMPOSE_DISABLE_ENV_FILE=1 -f c.yml";
    assert_eq!(tree.read("shop", line).stack, "shop web:");
    tree.projects = vec!["named"];
    assert_eq!(tree.read("shop", line).stack, "named web:");
}

#[test]
fn included_pipes_devices_and_oversized_files_are_refused() {
    let root = "include: [{path: '${FILE}', env_file: /dev/null}]";
    let tree = Tree::new(&[("shop/compose.yaml", root), ("shop/db/c.yml", WEB)]);
    let shop = tree.root.path().join("shop");
    rustix::fs::mkfifoat(CWD, shop.join("pipe"), Mode::RWXU).expect("a pipe");
    let large = fs::File::create(shop.join("large")).expect("a file");
    large.set_len(compose::MAX_FILE_BYTES as u64 + 1).expect("a sparse file");
    assert_eq!(tree.read("", "FILE=db/c.yml -f shop/compose.yaml").stack, "shop web:");
    for (line, expected) in [
        ("FILE=pipe", "not a regular file"),
        ("FILE=/dev/zero", "not a regular file"),
        ("FILE=db", "is a directory"),
        ("FILE=large", "limit of 16 MiB"),
        ("-f /dev/zero", "limit of 16 MiB"),
    ] {
        let error = tree.try_read("shop", line).expect_err(line);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_project_of_stack_deploy_is_read_without_env_and_override_files() -> anyhow::Result<()> {
    let tree = Tree::new(&[
        ("shop/compose.yaml", "services: {web: {image: web, labels: {v: '${A:-swarm}'}}}"),
        ("shop/compose.override.yaml", "services: {debug: {image: debug}}"),
        ("shop/.env", "A=compose"),
    ]);
    for (name, dialect, expected) in [
        ("shop", Dialect::Swarm, ("swarm", 1)),
        ("shop", Dialect::Compose, ("compose", 2)),
        ("other", Dialect::Swarm, ("compose", 2)),
    ] {
        let projects = [Project { name: name.into(), dialect, releases: Vec::new() }];
        let mut args = FileArgs::default();
        let selection = args.select(tree.root.path().join("shop"), [].into())?;
        let ParsedFiles::Stack { stack, .. } =
            parse(args.follow_record(selection, &projects, [].into()))
        else {
            panic!("the files are valid");
        };
        assert_eq!((&*stack.services["web"].labels["v"], stack.services.len()), expected);
    }
    Ok(())
}
