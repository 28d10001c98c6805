//! Reads the Compose files, env files and environment that the flags select.

pub(crate) mod config;
mod dialect;
mod discovery;
mod disk;
mod encoding;
mod former;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use api::client::Client;
use api::error::{Failure, harmless};
use api::types::Dialect;
use compose::{self, Diagnostic, Stack};
use deploy::Sources;

use crate::terminal::output::Io;
use discovery::Selection;
use disk::Disk;

/// The files of a stack; shared by all commands that read one.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct FileArgs {
    /// Compose file, or `-` for standard input; later files override earlier ones [default:
    /// `COMPOSE_FILE`, or the nearest `compose.yaml` and its override file]
    #[arg(short, long = "file", value_name = "FILE")]
    pub(super) files: Vec<PathBuf>,
    /// Project name [default: the `name` key, or the name of the project directory]
    #[arg(short, long, value_name = "NAME")]
    pub(super) project: Option<String>,
    /// Base of relative paths in the files [default: the directory of the first file]
    #[arg(long, value_name = "DIR")]
    project_directory: Option<PathBuf>,
    /// File of environment variables [default: `.env` in the project directory]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Compose profile to enable [default: `COMPOSE_PROFILES`]
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// The rules to read the files by. `None` selects those that the project was deployed with.
    #[arg(skip)]
    pub(crate) dialect: Option<Dialect>,
    /// The directory with the files of external secrets and configs.
    #[arg(skip)]
    pub(crate) secrets_dir: Option<PathBuf>,
    /// See [`compose::Request::lenient`].
    #[arg(skip)]
    lenient: bool,
}

/// The result of parsing the files.
pub(super) enum ParsedFiles {
    /// The files are valid.
    Stack {
        /// The networks and services that they define.
        stack: Box<Stack>,
        /// Notices about keys that are ignored or reinterpreted, one per line.
        notices: String,
    },
    /// The errors in the files, one per line.
    Invalid(String),
}

impl ParsedFiles {
    /// Prints the notices or errors, and returns the stack if it is valid.
    pub(super) fn report(self, io: &mut Io<'_>) -> anyhow::Result<Option<Stack>> {
        match self {
            Self::Stack { stack, notices } => io.explain(&notices).map(|()| Some(*stack)),
            Self::Invalid(problems) => io.explain(&problems).map(|()| None),
        }
    }
}

impl FileArgs {
    /// The flags that make Docker Compose, in the same directory, read the same files and enable
    /// the same profiles.
    pub(super) fn for_compose(&self) -> String {
        self.flags().map(|(flag, value)| format!(" {flag} {}", quoted(value))).collect()
    }

    fn flags(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let files = self.files.iter().map(|file| ("-f", file.as_path()));
        let directory = self.project_directory.iter().map(|path| ("--project-directory", &**path));
        let env_files = self.env_files.iter().map(|file| ("--env-file", file.as_path()));
        let profiles = self.profiles.iter().map(|name| ("--profile", Path::new(name)));
        files.chain(directory).chain(env_files).chain(profiles)
    }

    /// Reads the files, standard input, and the environment. `COMPOSE_…` variables become flags,
    /// for [`Self::for_compose`].
    ///
    /// # Errors
    /// A file cannot be found or read, or the agent does not respond.
    pub(super) async fn read(&mut self, client: &Client) -> anyhow::Result<ParsedFiles> {
        Ok(parse(self.load(client).await?))
    }

    /// As [`Self::read`], for a command that deploys nothing. It accepts the files that an older
    /// version may have deployed.
    pub(super) async fn read_leniently(&mut self, client: &Client) -> anyhow::Result<ParsedFiles> {
        self.lenient = true;
        self.read(client).await
    }

    /// As [`Self::read`], for a command that passes the project on to Docker Compose.
    pub(super) async fn read_with_sources(
        &mut self,
        client: &Client,
    ) -> anyhow::Result<(ParsedFiles, Sources)> {
        if self.dialect != Some(Dialect::Swarm) {
            self.refuse_streams()?;
        }
        let selection = self.load(client).await?;
        if selection.request.dialect == Dialect::Swarm {
            let directory = selection.disk.project.clone();
            let parsed = parse(selection);
            let stdin = match &parsed {
                ParsedFiles::Stack { stack, .. } => Some(stack.startup.document.to_yaml()),
                ParsedFiles::Invalid(_) => None,
            };
            let compose_flags = deploy::DOCUMENT_FLAGS.map(OsString::from).into();
            return Ok((parsed, Sources { directory, compose_flags, stdin, ..Sources::default() }));
        }
        // Variables may have named more files.
        self.refuse_streams()?;
        let stdin = selection.request.files.iter().find(|file| is_stdin(Path::new(&file.name)));
        let sources = Sources {
            stored: BTreeMap::new(),
            directory: selection.disk.project.clone(),
            compose_flags: self
                .flags()
                .flat_map(|(flag, value)| [OsString::from(flag), value.into()])
                .collect(),
            stdin: stdin.map(|file| file.text.clone()),
            variables: selection.request.variables(),
        };
        Ok((parse(selection), sources))
    }

    /// Refuses a pipe or device. Compose reads each file again, and would find it empty or block.
    fn refuse_streams(&self) -> anyhow::Result<()> {
        let files = self.files.iter().filter(|file| !is_stdin(file));
        match files.chain(&self.env_files).find(|file| disk::is_stream(file)) {
            None => Ok(()),
            Some(file) => Err(Failure::new(format!("{} is not a regular file", file.display()))
                .because_of("Docker Compose must read it a second time")
                .hint("save it in a file; or pipe a Compose file to `-f -`, and export variables")
                .into()),
        }
    }

    async fn load(&mut self, client: &Client) -> anyhow::Result<Selection> {
        let working = disk::working_directory()?;
        let mut selection = match self.dialect {
            Some(Dialect::Swarm) => self.select_stack(working, environment())?,
            _ => self.select(working, environment())?,
        };
        if let Some(rename) = selection.rename.take() {
            rename.undo_if_applied(
                &former::projects(client).await?,
                &mut selection.request,
                &mut selection.disk,
            );
        }
        if self.dialect.is_none() {
            match client.projects().await {
                Ok(projects) => selection = self.follow_record(selection, &projects, environment()),
                // The errors of a Compose file are reported even without an agent.
                Err(_)
                    if compose::read_with(&selection.request, &mut selection.disk.clone())
                        .is_err() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let secrets_dir = self.secrets_dir.as_ref().filter(|path| !path.as_os_str().is_empty());
        selection.request.secrets_dir = secrets_dir.map(|path| selection.disk.absolute(path));
        selection.request.lenient = self.lenient;
        Ok(selection)
    }
}

fn environment() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn parse(Selection { request, mut disk, .. }: Selection) -> ParsedFiles {
    let parsed = compose::read_with(&request, &mut disk);
    let Disk { notices, .. } = disk;
    match parsed {
        Ok(read) => ParsedFiles::Stack {
            stack: Box::new(read.stack),
            notices: notices + &lines(&read.notices),
        },
        Err(problems) => ParsedFiles::Invalid(notices + &lines(&problems.0)),
    }
}

/// Formats a notice like those of the parser.
pub(super) fn notice(message: &str, hint: &str) -> String {
    format!("notice: {}\n  hint: {}\n", harmless(message, &[]), harmless(hint, &[]))
}

/// Quotes a file name for a shell.
pub(super) fn quoted(file: &Path) -> String {
    let name = file.display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%".contains(c);
    if !name.is_empty() && name.chars().all(is_plain) {
        name
    } else {
        format!("'{}'", name.replace('\'', r"'\''"))
    }
}

fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

/// Formats diagnostics, each with a final newline.
pub(super) fn lines(diagnostics: &[Diagnostic]) -> String {
    diagnostics.iter().map(|diagnostic| format!("{diagnostic}\n")).collect()
}
