//! Which files a stack is read from, and what is wrong with them.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use api::error::Hint as _;
use stack::{self, Diagnostic, Request, Source, Stack};

/// The files of a stack; shared by `apply`, `diff` and `rm`.
#[derive(Debug, clap::Args)]
pub(super) struct FileArgs {
    /// A Compose file, `-` for standard input; later ones are laid over earlier ones
    #[arg(short, long = "file", required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The project's name [default: the files' `name`, or the directory of the first]
    #[arg(short, long, value_name = "NAME")]
    project: Option<String>,
    /// A file of variables [default: `.env` beside the first file, if it is there]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// A profile to activate
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
}

/// What the files hold.
pub(super) enum Found {
    /// A stack.
    Stack {
        /// It.
        stack: Stack,
        /// What is not as it may seem, line by line.
        notices: String,
    },
    /// No stack: everything that is wrong, line by line.
    Problems(String),
}

impl FileArgs {
    /// What has Compose read the same files, and no others.
    pub(super) fn for_compose(&self) -> String {
        let files = self.files.iter().filter(|file| !is_stdin(file)).map(|file| (" -f ", file));
        let all = files.chain(self.env_files.iter().map(|file| (" --env-file ", file)));
        all.map(|(option, file)| format!("{option}{}", quoted(file))).collect()
    }

    /// Reads the files, standard input, and the environment.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(super) fn read(&self) -> anyhow::Result<Found> {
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
            Ok(read) => Found::Stack { stack: read.stack, notices: lines(&read.notices) },
            Err(problems) => Found::Problems(lines(&problems.0)),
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
        .hint("-f names a Compose file")?;
    Ok(Source { name, text })
}

/// A file's name as a shell takes it.
fn quoted(file: &Path) -> String {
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
