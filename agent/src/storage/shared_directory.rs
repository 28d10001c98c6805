//! The directory in which the deploying users of a host keep releases, secrets and copied files.
//!
//! It belongs to the group of Docker's socket, whose members can read every file of the host anyway.
//! It is beside the data directory, which only root may enter.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown, lchown,
};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::names::check_project_name;
use backup_file::SavedProject;
use rustix::fs::{Mode, OFlags};
use tracing::warn;

use super::data_dir::write_whole;

const TRASH_INTERVAL: Duration = Duration::from_secs(60);
/// The components of `state/overlayd/NODE/PROJECT/KIND/ENTRY`. Containers mount what is deeper.
const STATE_DEPTH: u8 = 6;

/// The shared directory of the agent with this data directory.
pub fn path(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.file_name().unwrap_or_default().to_owned();
    name.push("-shared");
    data_dir.with_file_name(name)
}

/// Creates the directory, and gives it to the users of `docker_socket`.
pub(crate) fn prepare(directory: &Path, docker_socket: &Path) -> io::Result<()> {
    let socket = fs::metadata(docker_socket)?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = File::from(rustix::fs::open(directory, flags, Mode::empty())?);
    let found = opened.metadata()?;
    if found.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("it belongs to another user"));
    }
    let mode = if socket.mode() & 0o020 == 0 { 0o2700 } else { 0o2770 };
    if found.gid() != socket.gid() {
        change_group(directory, STATE_DEPTH, socket.gid())?;
    }
    if (found.gid(), found.mode() & 0o7777) != (socket.gid(), mode) {
        fchown(&opened, None, Some(socket.gid()))?;
        opened.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Whether `node` has the file of a release.
pub(crate) fn has_release(directory: &Path, node: &str, project: &str, digest: &str) -> bool {
    projects_directory(directory, node).join(project).join("releases").join(digest).is_file()
}

/// The stacks of which `node` has a release.
pub(crate) fn stacks_with_releases(directory: &Path, node: &str) -> BTreeSet<String> {
    stacks_with(directory, node, "releases")
}

/// The stacks of which `node` has values that `stack deploy --prepare` has saved.
pub(crate) fn prepared_stacks(directory: &Path, node: &str) -> BTreeSet<String> {
    stacks_with(directory, node, "swarm")
}

/// The stacks that have files with secrets in their directory `kind`.
fn stacks_with(directory: &Path, node: &str, kind: &str) -> BTreeSet<String> {
    let mut projects = children(&projects_directory(directory, node)).unwrap_or_default();
    projects.retain(|project| has_secrets(&project.join(kind)).unwrap_or(false));
    let names = projects.iter().filter_map(|project| project.file_name()?.to_str());
    names.filter(|name| check_project_name(name).is_ok()).map(str::to_owned).collect()
}

/// The directories with files that may hold secrets: releases, the containers' copies and settings,
/// and the values from a Swarm. `deploy/debian/postrm` repeats this check.
///
/// # Errors
/// A directory cannot be read.
pub fn secret_directories(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for node in children(&directory.join("state/overlayd"))? {
        for project in children(&node)? {
            for path in ["releases", "files", "parked", "swarm"].map(|kind| project.join(kind)) {
                if has_secrets(&path)? {
                    found.push(path);
                }
            }
        }
    }
    found.sort();
    Ok(found)
}

fn has_secrets(directory: &Path) -> io::Result<bool> {
    Ok(children(directory)?.iter().any(|file| !file.ends_with("swarm/tasks.json")))
}

/// The entries of `path`, if it is a directory.
fn children(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(Vec::new());
    }
    fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect()
}

fn projects_directory(directory: &Path, node: &str) -> PathBuf {
    directory.join("state/overlayd").join(node_directory(node))
}

/// A node has a suffix only while another one has its name.
fn node_directory(node: &str) -> String {
    node.split('~').next().unwrap_or_default().replace('/', "_")
}

/// Adds a project's files from a backup of `node`, with the paths and modes that a deployment uses.
pub(crate) fn restore(directory: &Path, node: &str, project: &SavedProject) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let node = node_directory(node);
    let create = |kind: &str| {
        let mut path = directory.to_owned();
        for part in ["state", "overlayd", &node, &project.name, kind] {
            path.push(part);
            if !path.is_dir() {
                fs::create_dir(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(0o2770))?;
            }
        }
        io::Result::Ok(path)
    };
    let write = |path: PathBuf, bytes: &[u8]| {
        write_whole(&path, bytes)?;
        fs::set_permissions(path, Permissions::from_mode(0o660))
    };
    for (digest, release) in &project.releases {
        write(create("releases")?.join(digest), release)?;
    }
    if project.job_keys.is_empty() {
        return Ok(());
    }
    let path = create("jobs")?.join("keys");
    let existing = fs::read_to_string(&path).unwrap_or_default();
    let keys = BTreeSet::from_iter(existing.lines().chain(project.job_keys.lines()));
    write(path, String::from_iter(keys.iter().map(|key| format!("{key}\n"))).as_bytes())
}

/// Gives `depth` levels below `directory` to `group`, except for the projects' data.
fn change_group(directory: &Path, depth: u8, group: u32) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        lchown(entry.path(), None, Some(group))?;
        let is_data = depth == 2 && entry.file_name() == "data";
        if depth > 1 && !is_data && entry.file_type()?.is_dir() {
            change_group(&entry.path(), depth - 1, group)?;
        }
    }
    Ok(())
}

/// Deletes the unused copies that a user could not delete, because another one had made them.
pub(crate) async fn keep_trash_empty(directory: &Path) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(TRASH_INTERVAL).await;
        let directory = directory.to_owned();
        tokio::task::spawn_blocking(move || empty_trash(&directory)).await?;
    }
}

fn empty_trash(directory: &Path) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("trash-")) {
        if let Err(error) = fs::remove_dir_all(entry.path()) {
            warn!(path = %entry.path().display(), %error, "cannot delete unused files");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_empty_directories_hold_no_secrets() -> io::Result<()> {
        let shared = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        let project = shared.path().join("state/overlayd/h1/shop");
        for directory in ["releases", "swarm", "data/project"] {
            fs::create_dir_all(project.join(directory))?;
        }
        fs::write(project.join("swarm/tasks.json"), "")?;
        assert_eq!(secret_directories(shared.path())?, [""; 0].map(PathBuf::from));
        assert!(prepared_stacks(shared.path(), "h1").is_empty());
        fs::write(project.join("swarm/secret-key"), "")?;
        assert_eq!(prepared_stacks(shared.path(), "h1"), ["shop".to_owned()].into());
        fs::create_dir_all(project.join("files/copy"))?;
        let expected = ["files", "swarm"].map(|kind| project.join(kind));
        assert_eq!(secret_directories(shared.path())?, expected);
        Ok(())
    }

    #[test]
    fn only_a_group_that_can_use_docker_gets_access_and_links_are_refused() -> io::Result<()> {
        let parent = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        let directory = path(&parent.path().join("data/"));
        assert_eq!(directory, parent.path().join("data-shared"));
        let socket = parent.path().join("docker.sock");
        for (socket_mode, expected) in [(0o660, 0o2770), (0o640, 0o2700), (0o666, 0o2770)] {
            File::create(&socket)?.set_permissions(Permissions::from_mode(socket_mode))?;
            prepare(&directory, &socket)?;
            assert_eq!(directory.metadata()?.mode() & 0o7777, expected);
        }
        let link = parent.path().join("link");
        std::os::unix::fs::symlink(&directory, &link)?;
        assert!(prepare(&link, &socket).is_err());
        Ok(())
    }
}
