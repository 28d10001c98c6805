//! Compares what `stack deploy` gets from Docker Compose with the output of `docker stack config`.
//! Files are only parsed, and no daemon is contacted.
//!
//! `OVERLAYD_SWARM_FILES` names a directory to search instead of the project's own files.
//! `NAME.override.yml` is merged into `NAME.yml`.

mod edits;
mod facts;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use api::types::Dialect;
use compose::{FileKind, Interpolation, Loader, ParsedStack, Problems, Request, Source};
use serde_json::Value;

use crate::config::{DOCUMENT_FLAGS, parse};
use crate::project;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const STACK: &str = "shop";
const OWN_FILES: &str = "client/compose/tests/corpus/swarm";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Equal,
    /// A notice states each difference.
    Announced,
    Refused,
    Different,
    /// Docker refuses the file.
    Invalid,
}

#[test]
#[ignore = "needs root, to download Docker and Compose"]
fn swarm_files_resolve_as_with_docker() -> Result<()> {
    let workspace = workspace()?;
    let tools = Tools::download(&workspace)?;
    let given = env::var_os("OVERLAYD_SWARM_FILES");
    let directory = workspace.join(given.clone().unwrap_or(OWN_FILES.into()));
    let mut counts = BTreeMap::<Verdict, usize>::new();
    for file in stack_files(&directory)? {
        let (verdict, detail) = tools.compare(&request(&file)?)?;
        println!("{verdict:?}: {}", file.strip_prefix(&directory)?.display());
        detail.lines().for_each(|line| println!("    {line}"));
        *counts.entry(verdict).or_default() += 1;
    }
    println!("{counts:?}");
    assert!(counts.contains_key(&Verdict::Equal) && !counts.contains_key(&Verdict::Different));
    assert!(given.is_some() || counts.len() == 1, "all of the project's own files are equal");
    Ok(())
}

fn workspace() -> io::Result<PathBuf> {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()
}

struct Tools {
    docker: PathBuf,
    compose: PathBuf,
}

impl Tools {
    fn download(workspace: &Path) -> Result<Self> {
        let script = |name| Command::new(workspace.join("integration").join(name));
        let programs = PathBuf::from(output(&mut script("docker.sh"), "")?.trim());
        output(script("compose.sh").arg("version"), "")?;
        let compose =
            programs.join("../../compose/trixie/usr/libexec/docker/cli-plugins/docker-compose");
        let compose = env::var_os("OVERLAYD_COMPOSE_BINARY").map_or(compose, PathBuf::from);
        Ok(Self { docker: programs.join("docker"), compose })
    }

    fn compare(&self, request: &Request) -> Result<(Verdict, String)> {
        let mut docker = Command::new(&self.docker);
        docker.env_clear().envs(&request.environment).args(["stack", "config"]);
        docker.args(request.files.iter().flat_map(|file| ["-c", &file.name]));
        let expected: Value = match output(&mut docker, "") {
            Ok(text) => serde_saphyr::from_str(&text)?,
            Err(error) => return Ok((Verdict::Invalid, error.to_string())),
        };
        let (parsed, config) = match self.resolve(request) {
            Ok(resolved) => resolved,
            Err(error) => return Ok((Verdict::Refused, error.to_string())),
        };
        let (expected, ignored) = facts::from_swarm(expected, STACK);
        let actual = facts::from_compose(config);
        let says = |text: &str| parsed.notices.iter().any(|notice| notice.message.contains(text));
        let silent = ignored.iter().filter(|key| !says(&format!("`{key}` is ignored")));
        let mut found: Vec<_> =
            silent.map(|key| (Verdict::Different, format!("no notice for {key}"))).collect();
        for path in BTreeSet::from_iter(expected.keys().chain(actual.keys())) {
            let docker = expected.get(path);
            let ours = actual.get(path);
            if docker != ours {
                let is_announced = path.ends_with(".host_ip") && says("only on its address");
                let verdict = if is_announced { Verdict::Announced } else { Verdict::Different };
                found.push((verdict, format!("{path}: Docker {docker:?}, overlayd {ours:?}")));
            }
        }
        if piped(request)?.stack.startup.document.to_yaml()
            != parsed.stack.startup.document.to_yaml()
        {
            found
                .push((Verdict::Different, "the output of `stack config` is another stack".into()));
        }
        let (verdicts, lines): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        Ok((verdicts.into_iter().max().unwrap_or(Verdict::Equal), lines.join("\n")))
    }

    /// Runs the steps of `stack deploy` that need no cluster.
    fn resolve(&self, request: &Request) -> Result<(ParsedStack, Value)> {
        let parsed = compose::read_with(request, &mut Directory(&request.base))?;
        let startup = &parsed.stack.startup;
        if !startup.deploy_errors.is_empty() {
            return Err(Problems(startup.deploy_errors.clone()).into());
        }
        let mut compose = Command::new(&self.compose);
        compose.env_clear().envs(&request.environment).args(["-p", STACK]).args(DOCUMENT_FLAGS);
        compose.args(["config", "--format", "json"]);
        let config = parse(&output(&mut compose, &startup.document.to_yaml())?)?;
        project::build(&parsed.stack, &config, &BTreeMap::new(), &request.base, &BTreeMap::new())
            .map_err(|failure| format!("{failure:?}"))?;
        Ok((parsed, config))
    }
}

/// Reads the output of `stack config` in another directory.
fn piped(request: &Request) -> Result<ParsedStack> {
    let (text, _) =
        compose::merge_swarm_files(request, Interpolation::Apply, &mut Directory(&request.base))?;
    let files = vec![Source { name: "-".into(), text }];
    let request = Request { files, base: "/".into(), ..request.clone() };
    Ok(compose::read_with(&request, &mut Directory(&request.base))?)
}

fn stack_files(directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_yaml = name.ends_with(".yml") || name.ends_with(".yaml");
        if entry.file_type()?.is_dir() {
            found.extend(stack_files(&path)?);
        } else if is_yaml && !name.ends_with(".override.yml") {
            let text = fs::read_to_string(&path).unwrap_or_default();
            if text.lines().any(|line| line.starts_with("services:")) {
                found.insert(path);
            }
        }
    }
    Ok(found)
}

fn request(file: &Path) -> Result<Request> {
    let base = file.parent().ok_or("no directory")?;
    let mut files = vec![Directory(base).load(file, FileKind::Compose)?];
    files
        .extend(Directory(base).load(&file.with_extension("override.yml"), FileKind::Compose).ok());
    let mut environment: BTreeMap<_, _> =
        files.iter().flat_map(|file| placeholders(&file.text)).collect();
    environment.insert("HOME".into(), "/nonexistent".into());
    // These would configure the tools themselves.
    environment.retain(|name, _| {
        !["DOCKER_", "COMPOSE_", "LD_", "OTEL_"].iter().any(|prefix| name.starts_with(prefix))
    });
    Ok(Request {
        files,
        environment,
        project: Some(STACK.into()),
        dialect: Dialect::Swarm,
        base: base.to_owned(),
        secrets_dir: Some(facts::SECRETS_DIR.into()),
        ..Request::default()
    })
}

/// A plausible value for each variable that is used without a default.
fn placeholders(text: &str) -> impl Iterator<Item = (String, String)> {
    text.split('$').skip(1).zip(8000..).filter_map(|(rest, port)| {
        let rest = rest.trim_start_matches('{');
        let (name, after) =
            rest.split_at(rest.find(|next: char| !next.is_ascii_alphanumeric() && next != '_')?);
        let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
        let value = if name.ends_with("PORT") {
            port.to_string()
        } else if has(&["REPLICAS", "UID", "GID"]) {
            "2".to_owned()
        } else if has(&["PATH", "DIR", "PWD"]) {
            format!("/srv/{port}/")
        } else {
            name.to_lowercase().replace('_', "-")
        };
        let has_default = after.trim_start_matches(':').starts_with('-');
        (!name.is_empty() && !has_default).then(|| (name.to_owned(), value))
    })
}

fn output(command: &mut Command, input: &str) -> Result<String> {
    let mut file = tempfile::tempfile()?;
    file.write_all(input.as_bytes())?;
    file.rewind()?;
    let output = command.stdin(file).output()?;
    if output.status.success() {
        Ok(String::from_utf8(output.stdout)?)
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into())
    }
}

/// Reads files below a directory, and takes all external secrets and configs as present.
struct Directory<'a>(&'a Path);

impl Loader for Directory<'_> {
    fn load(&mut self, path: &Path, _: FileKind) -> io::Result<Source> {
        Ok(Source {
            name: path.display().to_string(),
            text: fs::read_to_string(self.0.join(path))?,
        })
    }

    fn probe(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}
