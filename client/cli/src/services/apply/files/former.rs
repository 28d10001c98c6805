//! Keeps the *former name* of a project that the cluster has under it.
//!
//! That name is derived with the symbolic links in the working directory resolved. Without
//! `--env-file`, only the `.env` beside the first file counts for it, whatever `COMPOSE_ENV_FILES`
//! and `COMPOSE_DISABLE_ENV_FILE` say. Both can make it differ from Docker Compose's name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use api::client::Client;
use compose::{FileKind, Request, Source};

use super::disk::Disk;
use super::{FileArgs, is_stdin, notice};

/// A project whose former name is not the one that Docker Compose derives.
pub(super) struct Rename {
    former: String,
    /// The name that Docker Compose derives, if it is valid.
    current: Option<String>,
}

impl Rename {
    /// Derives the former name, if it differs. `typed` holds the flags as given, and `paths` the
    /// files of `request`.
    pub(super) fn find(
        typed: &FileArgs,
        paths: &[PathBuf],
        request: &Request,
        disk: &Disk,
    ) -> Option<Self> {
        if typed.project.is_some() || typed.project_directory.is_some() {
            return None;
        }
        let first = typed.files.iter().chain(paths).find(|file| !is_stdin(file));
        let directory = match first {
            // A former name never comes from a search of parent directories, so use the file's own
            // directory.
            Some(file) if typed.files.is_empty() && disk.working.starts_with(file.parent()?) => {
                disk.project.canonicalize().ok()?
            }
            Some(file) => disk.working.canonicalize().ok()?.join(file).parent()?.to_owned(),
            None => disk.working.canonicalize().ok()?,
        };
        let former = Request {
            directory: directory.file_name().map(|name| name.to_string_lossy().into_owned()),
            env_files: if typed.env_files.is_empty() {
                env_file(&directory).into_iter().collect()
            } else {
                request.env_files.clone()
            },
            project_env_file: None,
            ..request.clone()
        };
        // This check saves parsing the files again.
        if former.directory == request.directory && env_texts(&former).eq(env_texts(request)) {
            return None;
        }
        let former = former.project_name()?;
        let current = request.project_name();
        (current.as_ref() != Some(&former)).then_some(Self { former, current })
    }

    /// Selects the former name if `projects` has it, and does not have the current one.
    pub(super) fn undo_if_applied(
        self,
        projects: &BTreeSet<String>,
        request: &mut Request,
        disk: &mut Disk,
    ) {
        let Self { former, current } = self;
        if !projects.contains(&former)
            || current.as_ref().is_some_and(|current| projects.contains(current))
        {
            return;
        }
        let mut message = format!("using the existing project `{former}`");
        let mut hint = format!("pass `-p {former}` to `docker compose`");
        if let Some(current) = current {
            message += &format!(", although Docker Compose names it `{current}` here");
            hint += &format!(", or `-p {current}` to overlayd for a separate project");
        }
        disk.notices += &notice(&message, &hint);
        request.project = Some(former);
    }
}

/// The projects that have a service or a network in the cluster.
pub(super) async fn projects(client: &Client) -> anyhow::Result<BTreeSet<String>> {
    let of_services = client.services().await?.into_iter().map(|service| service.project);
    let networks = client.networks().await?.into_iter();
    let of_networks = networks.map(|mut network| network.labels.remove(api::compose::PROJECT));
    Ok(of_services.chain(of_networks).flatten().collect())
}

fn env_file(directory: &Path) -> Option<Source> {
    Disk::new(directory.to_owned()).read_regular(&directory.join(".env"), FileKind::Env).ok()
}

fn env_texts(request: &Request) -> impl Iterator<Item = &str> {
    request.env_files.iter().chain(&request.project_env_file).map(|source| source.text.as_str())
}
