//! Reads the files that Compose files refer to through the caller's [`Loader`], and limits what
//! they may expand to.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::diagnostic::{Findings, Place};
use super::interpolate::Variables;
use super::limits::MAX_FILE_BYTES;
use super::node::{Node, Value};
use super::{Source, dotenv, fields, parse};

/// The most files that a stack may refer to. A file counts each time it is read.
const MAX_FILES: usize = 10_000;
/// The most text in all of these files.
const MAX_TEXT_BYTES: usize = 64 << 20;
/// The most memory for copies: of base services, of label files, and of the variables of included
/// projects.
const MAX_EXPANSION_BYTES: usize = 128 << 20;
/// The approximate memory of one value, without its text.
const VALUE_BYTES: usize = 128;

/// Supplies the files that `include`, `extends` and `label_file` name.
pub trait Loader {
    /// Reads a file. A relative `path` starts at the project directory. Equal files should get
    /// equal names.
    ///
    /// # Errors
    /// The file cannot be read. An optional `.env` file is skipped on `NotFound` and
    /// `IsADirectory`.
    fn load(&mut self, path: &Path, kind: FileKind) -> io::Result<Source>;

    /// Checks that an absolute path is a readable file, which need not be text.
    ///
    /// # Errors
    /// It is not. `NotFound` means that its directory exists, and has no such entry.
    fn probe(&self, _path: &Path) -> io::Result<()> {
        Err(ErrorKind::NotFound.into())
    }
}

/// The format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// YAML.
    Compose,
    /// `NAME=value` lines.
    Env,
    /// `NAME=value` lines whose values must stay exactly as they are.
    LiteralEnv,
}

/// A loader that has no files.
pub(super) struct NoFiles;

impl Loader for NoFiles {
    fn load(&mut self, _: &Path, _: FileKind) -> io::Result<Source> {
        Err(ErrorKind::NotFound.into())
    }
}

/// A path that a Compose file names.
#[derive(Clone, Debug)]
pub(super) struct Reference {
    pub(super) path: PathBuf,
    pub(super) place: Place,
}

/// The loader, with the budget of one stack.
pub(super) struct Files<'a> {
    loader: &'a mut dyn Loader,
    pub(super) findings: &'a mut Findings,
    /// The names of the files that were read, in order.
    pub(super) names: Vec<String>,
    /// The paths of those files, by name.
    paths: HashMap<String, PathBuf>,
    /// The base of the relative paths in each Compose file, by the file's name.
    directories: HashMap<Arc<str>, PathBuf>,
    text_bytes: usize,
    expansion_bytes: usize,
    is_stopped: bool,
    is_missing: bool,
}

impl<'a> Files<'a> {
    pub(super) fn new(loader: &'a mut dyn Loader, findings: &'a mut Findings) -> Self {
        Self {
            loader,
            findings,
            names: Vec::new(),
            paths: HashMap::new(),
            directories: HashMap::new(),
            text_bytes: 0,
            expansion_bytes: 0,
            is_stopped: false,
            is_missing: false,
        }
    }

    /// Whether a cycle or a limit has ended the loading.
    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Whether a file is missing or the loading was stopped. Further errors would mostly be
    /// consequences of that.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_stopped || self.is_missing
    }

    /// Records that the relative paths in `document` start at `directory`.
    pub(super) fn set_directory(&mut self, document: &Node, directory: &Path) {
        self.directories.entry(document.place.file.clone()).or_insert_with(|| directory.into());
    }

    /// The base of a relative path that is written at `place`.
    pub(super) fn directory_for(&self, place: &Place) -> &Path {
        self.directories.get(&place.file).map_or(Path::new(""), PathBuf::as_path)
    }

    /// Parses the path at `node`, which is relative to `directory`. `what` names it in messages.
    pub(super) fn reference(
        &mut self,
        what: &str,
        node: &Node,
        directory: &Path,
    ) -> Option<Reference> {
        let text = fields::word(what, node, self.findings)?;
        if text.contains("://") || text.starts_with("git@") || text.starts_with("github.com/") {
            // The address is not shown, because it may hold credentials.
            self.findings
                .error(&node.place, format!("{what} is remote; overlayd reads only local files"))
                .hint("download the file, or pipe `docker compose config` to `-f -`");
            self.is_missing = true;
            return None;
        }
        Some(Reference { path: clean_path(&directory.join(text)), place: node.place.clone() })
    }

    /// Reads a file that must exist.
    pub(super) fn load(&mut self, file: &Reference, kind: FileKind) -> Option<Source> {
        self.read(file, kind, false)
    }

    /// Reads an env file, if it exists.
    pub(super) fn load_optional(&mut self, file: &Reference) -> Option<Source> {
        self.read(file, FileKind::Env, true)
    }

    /// See [`Loader::probe`].
    pub(super) fn probe(&self, path: &Path) -> io::Result<()> {
        self.loader.probe(path)
    }

    /// Reads a container's file that is named at `place`. No failure is reported, because only the
    /// container's host needs the file.
    pub(super) fn peek(&mut self, path: &Path, place: &Place) -> Option<String> {
        if self.text_bytes > MAX_TEXT_BYTES {
            return None;
        }
        let directory = self.paths.get(&*place.file).and_then(|file| file.parent());
        let path = clean_path(&directory.unwrap_or(Path::new("")).join(path));
        let loaded = self.loader.load(&path, FileKind::Compose);
        self.text_bytes += match &loaded {
            Ok(source) => source.text.len() + MAX_TEXT_BYTES / MAX_FILES,
            Err(error)
                if matches!(error.kind(), ErrorKind::FileTooLarge | ErrorKind::InvalidData) =>
            {
                MAX_FILE_BYTES
            }
            Err(_) => 0,
        };
        loaded.ok().map(|source| source.text)
    }

    /// Counts a copy of `node` towards the memory limit, and reports an error at `place` if the
    /// limit is exceeded. Returns whether the copy may be made.
    pub(super) fn reserve(&mut self, node: &Node, place: &Place) -> bool {
        !self.is_stopped && self.reserve_bytes(size(node), place)
    }

    /// Like [`Self::reserve`], for a copy of `variables`.
    pub(super) fn reserve_variables(&mut self, variables: &Variables, place: &Place) -> bool {
        let sizes = variables.iter().map(|(name, value)| VALUE_BYTES + name.len() + value.len());
        self.reserve_bytes(sizes.sum(), place)
    }

    /// Reports an error after which nothing is read or copied. Only the first such error is kept.
    pub(super) fn stop(&mut self, place: &Place, message: String, hint: &str) {
        if !std::mem::replace(&mut self.is_stopped, true) {
            self.findings.error(place, message).hint(hint);
        }
    }

    /// Reports that a limit is reached.
    pub(super) fn exhaust(&mut self, place: &Place, message: String) {
        self.stop(place, message, "split the stack into several projects");
    }

    fn reserve_bytes(&mut self, bytes: usize, place: &Place) -> bool {
        self.expansion_bytes = self.expansion_bytes.saturating_add(bytes);
        if self.expansion_bytes > MAX_EXPANSION_BYTES {
            let limit = MAX_EXPANSION_BYTES >> 20;
            self.exhaust(place, format!("the stack expands to more than the limit of {limit} MiB"));
        }
        !self.is_stopped
    }

    fn read(&mut self, file: &Reference, kind: FileKind, is_optional: bool) -> Option<Source> {
        if self.is_stopped {
            return None;
        }
        let source = match self.loader.load(&file.path, kind) {
            Ok(source) => source,
            Err(error) if is_optional && is_absent(&error) => return None,
            Err(error) => {
                self.report_unreadable(file, &error);
                return None;
            }
        };
        self.names.push(source.name.clone());
        self.paths.insert(source.name.clone(), file.path.clone());
        self.text_bytes += source.text.len();
        if self.names.len() > MAX_FILES {
            let message = format!("the stack refers to more than the limit of {MAX_FILES} files");
            self.exhaust(&file.place, message);
        } else if self.text_bytes > MAX_TEXT_BYTES {
            let limit = MAX_TEXT_BYTES >> 20;
            let message = format!("the stack's files hold more than the limit of {limit} MiB");
            self.exhaust(&file.place, message);
        }
        (!self.is_stopped).then_some(source)
    }

    fn report_unreadable(&mut self, file: &Reference, error: &io::Error) {
        let message = format!("cannot read `{}`: {error}", file.path.display());
        let hint = "name an existing file; the path shown starts at the project directory";
        self.findings.error(&file.place, message).maybe_hint(is_absent(error).then(|| hint.into()));
        self.is_missing = true;
        // Stop after an oversized or undecodable file. Reading it is slow, and no limit would bound
        // repeated references to it.
        self.is_stopped = matches!(error.kind(), ErrorKind::FileTooLarge | ErrorKind::InvalidData);
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory)
}

/// The non-empty documents of a Compose file.
pub(super) fn documents(source: &Source, findings: &mut Findings) -> Vec<Node> {
    let file: Arc<str> = source.name.as_str().into();
    let mut documents = parse::parse(&file, &source.text, findings);
    documents.retain(|root| {
        if root.map().is_none() && !root.is_null() {
            let message = format!("a Compose file must be a mapping, not {}", root.kind().name());
            findings.error(&root.place, message);
        }
        root.map().is_some()
    });
    documents
}

/// Reads the variables of `env_files`. Later files override earlier ones, and the variables in
/// `outer` override all files.
pub(super) fn variables(
    env_files: &[Source],
    outer: &Variables,
    findings: &mut Findings,
) -> Variables {
    let mut variables = Variables::new();
    for source in env_files {
        let file: Arc<str> = source.name.as_str().into();
        dotenv::read(&file, &source.text, outer, &mut variables, findings);
    }
    variables.extend(outer.clone());
    variables
}

/// Removes `.` and `..` from a path without following symbolic links, as Compose does.
pub fn clean_path(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match (component, clean.components().next_back()) {
            (Component::CurDir, _) | (Component::ParentDir, Some(Component::RootDir)) => {}
            (Component::ParentDir, Some(Component::Normal(_))) => _ = clean.pop(),
            _ => clean.push(component),
        }
    }
    clean
}

fn size(node: &Node) -> usize {
    VALUE_BYTES
        + match &node.value {
            Value::Scalar(scalar) => scalar.text.len(),
            Value::List(items) => items.iter().map(size).sum(),
            Value::Map(map) => map.entries.iter().map(|e| e.key.len() + size(&e.node)).sum(),
        }
}
