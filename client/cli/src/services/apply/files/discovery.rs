//! Finds a project's Compose files, env files and directory, in the order that Docker Compose does.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use api::error::{Failure, Hint as _};
use compose::{FileKind, Request, Source};

use super::disk::Disk;
use super::former::Rename;
use super::{FileArgs, is_stdin, notice, quoted};

/// The default names of a Compose file, in order of preference.
const NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// The names of the override file, in order of preference. Each goes with any of [`NAMES`].
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The inputs of the parser.
pub(super) struct Selection {
    pub(super) request: Request,
    pub(super) disk: Disk,
    /// Set if a project from these files may exist under another name.
    pub(super) rename: Option<Rename>,
}

impl FileArgs {
    /// Reads the project's top-level files. `working` is the absolute working directory.
    pub(super) fn select(
        &mut self,
        working: PathBuf,
        mut environment: BTreeMap<String, String>,
    ) -> anyhow::Result<Selection> {
        let typed = self.clone();
        environment.entry("PWD".into()).or_insert_with(|| working.display().to_string());
        let mut disk = Disk::new(working);
        self.env_files_from(&environment)?;
        for path in self.files.iter_mut().chain(&mut self.env_files) {
            disk.make_reachable(path);
        }
        let mut request = Request {
            environment,
            project: self.project.clone(),
            profiles: self.profiles.clone(),
            ..Request::default()
        };

        // The first `.env` may set `COMPOSE_FILE`. That can change the project directory, which may
        // have its own `.env`.
        let start = self.directory(&self.files, &disk);
        let reads_default = self.read_env_files(&start, &mut request, &mut disk)?;
        let (paths, hint) = self.compose_files(&start, &request, &mut disk)?;
        for path in &paths {
            request.files.push(read_named(path, FileKind::Compose, hint, &mut disk)?);
        }
        disk.project = self.directory(&paths, &disk);
        if reads_default && disk.project != start {
            request.project_env_file = read_default_env(&disk.project.clone(), &mut disk)?;
        }
        request.directory = disk.project.file_name().map(|name| name.to_string_lossy().into());

        let rename = Rename::find(&typed, &paths, &request, &disk);
        self.profiles = request.active_profiles();
        if self.files.is_empty() && is_set(&request.environment, "COMPOSE_FILE") {
            self.files = paths;
            // With `-f`, Compose reads only the project directory's `.env`.
            if reads_default && disk.project != start && !request.env_files.is_empty() {
                let sources = request.project_env_file.iter().chain(&request.env_files);
                self.env_files = sources.map(|source| source.name.clone().into()).collect();
            }
        }
        Ok(Selection { request, disk, rename })
    }

    /// Takes the list of env files from the environment, unless `--env-file` was given.
    fn env_files_from(&mut self, environment: &BTreeMap<String, String>) -> anyhow::Result<()> {
        if self.env_files.is_empty() {
            self.env_files = split(environment.get("COMPOSE_ENV_FILES"), ",");
        }
        if self.env_files.is_empty() && disables_env_file(environment)? {
            self.env_files.push("/dev/null".into());
        }
        Ok(())
    }

    /// The project directory, if `files` are the Compose files.
    fn directory(&self, files: &[PathBuf], disk: &Disk) -> PathBuf {
        let first = files.iter().find(|file| !is_stdin(file)).and_then(|file| file.parent());
        disk.absolute(self.project_directory.as_deref().or(first).unwrap_or(Path::new("")))
    }

    /// Reads the named env files, or else `.env` in `directory`. Returns whether `.env` files are
    /// used.
    fn read_env_files(
        &self,
        directory: &Path,
        request: &mut Request,
        disk: &mut Disk,
    ) -> anyhow::Result<bool> {
        for path in &self.env_files {
            let hint = "name an env file with --env-file or COMPOSE_ENV_FILES";
            request.env_files.push(read_named(path, FileKind::Env, hint, disk)?);
        }
        if !self.env_files.is_empty() {
            return Ok(false);
        }
        request.env_files.extend(read_default_env(directory, disk)?);
        let variables = request.variables();
        if !disables_env_file(&variables)? {
            return Ok(true);
        }
        // If `.env` itself sets `COMPOSE_DISABLE_ENV_FILE`, Compose still uses its `COMPOSE_*`
        // variables.
        request.env_files.clear();
        request
            .environment
            .extend(variables.into_iter().filter(|(k, _)| k.starts_with("COMPOSE_")));
        Ok(false)
    }

    /// The Compose files, and the hint for one that cannot be read.
    fn compose_files(
        &self,
        start: &Path,
        request: &Request,
        disk: &mut Disk,
    ) -> anyhow::Result<(Vec<PathBuf>, &'static str)> {
        let hint = "pass the path of a Compose file to -f";
        if !self.files.is_empty() {
            report_unread_override(&self.files, disk);
            return Ok((self.files.clone(), hint));
        }
        let variables = request.variables();
        let separator = variables.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty());
        let listed = split(variables.get("COMPOSE_FILE"), separator.map_or(":", String::as_str));
        if !listed.is_empty() {
            return Ok((listed, "correct COMPOSE_FILE in the environment or in `.env`"));
        }
        for directory in start.ancestors() {
            let Some(file) = choose(directory, &NAMES, disk) else { continue };
            if directory != start {
                let message = format!("using {}, from a parent directory", file.display());
                disk.notices += &notice(&message, "pass -f to use another file");
            }
            let files = [file].into_iter().chain(choose(directory, &OVERRIDE_NAMES, disk));
            return Ok((files.collect(), hint));
        }
        let shown =
            self.project_directory.as_ref().map_or("this directory", |_| "the project directory");
        let failure = Failure::new("no Compose file found")
            .because_of(format!("{shown} and its parents have none of {}", NAMES.join(", ")))
            .hint(hint);
        Err(failure.into())
    }
}

/// The first of `names` that exists in `directory`. Reports the others.
fn choose(directory: &Path, names: &[&str], disk: &mut Disk) -> Option<PathBuf> {
    let found: Vec<&str> = names.iter().copied().filter(|n| directory.join(n).exists()).collect();
    let (first, others) = found.split_first()?;
    let file = disk.relative(&directory.join(first));
    if !others.is_empty() {
        let message = format!("using {}, not {}", file.display(), others.join(" or "));
        disk.notices += &notice(&message, "remove the unused files, or pass -f");
    }
    Some(file)
}

/// Adds a notice if an override file exists but is not read. Such a file often restricts ports, and
/// `docker compose` reads it automatically only without `-f`.
fn report_unread_override(files: &[PathBuf], disk: &mut Disk) {
    let has_default_name = |file: &&PathBuf| NAMES.iter().any(|name| file.ends_with(name));
    let Some(file) = files.iter().find(has_default_name) else { return };
    let beside = OVERRIDE_NAMES.map(|name| file.with_file_name(name));
    let real = |path: &PathBuf| disk.absolute(path).canonicalize().ok();
    let Some(unread) = beside.iter().find(|path| real(path).is_some()) else { return };
    if files.iter().all(|file| real(file) != real(unread)) {
        let message = format!("{} was not read, because -f was given", unread.display());
        let hint = format!("add `-f {}`, or leave out -f", quoted(unread));
        disk.notices += &notice(&message, &hint);
    }
}

pub(super) fn read_named(
    path: &Path,
    kind: FileKind,
    hint: &str,
    disk: &mut Disk,
) -> anyhow::Result<Source> {
    let name = if is_stdin(path) { "standard input".into() } else { path.display().to_string() };
    let result = disk.read_named(path, kind);
    let is_path_wrong = result.as_ref().is_err_and(|error| error.raw_os_error().is_some());
    let result = result.with_context(|| format!("cannot read {name}"));
    if is_path_wrong { result.hint(hint) } else { result }
}

fn read_default_env(directory: &Path, disk: &mut Disk) -> anyhow::Result<Option<Source>> {
    let path = directory.join(".env");
    match disk.read_regular(&path, FileKind::Env) {
        Ok(source) => Ok(Some(source)),
        // A Python virtual environment is often a directory named `.env`.
        Err(error) if !path.exists() || error.kind() == ErrorKind::IsADirectory => Ok(None),
        Err(error) => Err(error)
            .with_context(|| format!("cannot read {}", disk.relative(&path).display()))
            .hint("correct the file, or name an env file or a pipe with --env-file"),
    }
}

fn disables_env_file(variables: &BTreeMap<String, String>) -> anyhow::Result<bool> {
    let value = variables.get("COMPOSE_DISABLE_ENV_FILE").map(|value| value.to_lowercase());
    match value.as_deref() {
        Some("1" | "t" | "true") => Ok(true),
        None | Some("" | "0" | "f" | "false") => Ok(false),
        Some(_) => bail!("COMPOSE_DISABLE_ENV_FILE must be `true` or `false`"),
    }
}

fn is_set(variables: &BTreeMap<String, String>, name: &str) -> bool {
    variables.get(name).is_some_and(|value| !value.is_empty())
}

fn split(list: Option<&String>, separator: &str) -> Vec<PathBuf> {
    let items = list.into_iter().flat_map(|list| list.split(separator));
    items.filter(|item| !item.is_empty()).map(PathBuf::from).collect()
}
