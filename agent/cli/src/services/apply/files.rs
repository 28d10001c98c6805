//! Reads the Compose files, env files and environment that the flags select.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use api::error::Hint as _;
use stack::{self, Diagnostic, Request, Source, Stack};

/// The files of a stack; shared by `apply`, `diff` and `rm`.
#[derive(Debug, clap::Args)]
pub(super) struct FileArgs {
    /// Compose file, or `-` for standard input; later files override earlier ones
    #[arg(short, long = "file", required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Project name [default: the `name` key, or the directory of the first file]
    #[arg(short, long, value_name = "NAME")]
    project: Option<String>,
    /// File of environment variables [default: `.env` beside the first file]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Compose profile to enable
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
}

/// The result of parsing the files.
pub(super) enum ParsedFiles {
    /// The files are valid.
    Stack {
        /// The networks and services that they define.
        stack: Stack,
        /// Notices about keys that are ignored or reinterpreted, one per line.
        notices: String,
    },
    /// The errors in the files, one per line.
    Invalid(String),
}

impl FileArgs {
    /// The flags that make Docker Compose read the same files.
    pub(super) fn for_compose(&self) -> String {
        let files = self.files.iter().filter(|file| !is_stdin(file)).map(|file| (" -f ", file));
        let all = files.chain(self.env_files.iter().map(|file| (" --env-file ", file)));
        all.map(|(option, file)| format!("{option}{}", quoted(file))).collect()
    }

    /// Reads the files, standard input, and the environment.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(super) fn read(&self) -> anyhow::Result<ParsedFiles> {
        let first = self.files.iter().find(|file| !is_stdin(file));
        let directory = match first {
            Some(file) => std::path::absolute(file)?.parent().map(Path::to_path_buf),
            None => std::env::current_dir().ok(),
        };
        let files = self.files.iter().map(|file| source(file)).collect::<anyhow::Result<_>>()?;
        let beside = directory.as_ref().map(|directory| directory.join(".env"));
        let beside = beside.filter(|file| self.env_files.is_empty() && file.is_file());
        let env_files = self.env_files.iter().chain(&beside);
        let env_files = env_files.map(|file| source(file)).collect::<anyhow::Result<_>>()?;
        let name = directory.as_ref().and_then(|directory| directory.file_name());
        let environment = std::env::vars_os()
            .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)));
        let request = Request {
            files,
            env_files,
            environment: environment.collect(),
            project: self.project.clone(),
            directory: name.map(|name| name.to_string_lossy().into_owned()),
            profiles: self.profiles.clone(),
        };
        Ok(match stack::read(&request) {
            Ok(read) => ParsedFiles::Stack { stack: read.stack, notices: lines(&read.notices) },
            Err(problems) => ParsedFiles::Invalid(lines(&problems.0)),
        })
    }
}

fn source(file: &Path) -> anyhow::Result<Source> {
    let name = file.display().to_string();
    if is_stdin(file) {
        let mut text = String::new();
        std::io::stdin().read_to_string(&mut text).context("cannot read standard input")?;
        return Ok(Source { name, text });
    }
    let text = fs::read_to_string(file)
        .with_context(|| format!("cannot read {name}"))
        .hint("pass the path of a Compose file to -f")?;
    Ok(Source { name, text })
}

/// A file's name as a shell takes it.
pub(super) fn quoted(file: &Path) -> String {
    let name = file.display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%".contains(c);
    match name.chars().all(is_plain) {
        true => name,
        false => format!("'{}'", name.replace('\'', r"'\''")),
    }
}

fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

fn lines(diagnostics: &[Diagnostic]) -> String {
    diagnostics.iter().map(|diagnostic| format!("{diagnostic}\n")).collect()
}
