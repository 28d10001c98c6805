//! Tells a host without Docker from one whose Docker is stopped, and may have volumes.

use std::fs::{self, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use config::{Config, DEFAULT_DOCKER_SOCKET, DEFAULT_RUN_DIR};
use tracing::warn;

use crate::storage::shared_directory;

/// The empty file in the data directory that exists once Docker has responded.
const MARKER: &str = "docker.seen";
/// The data directories of Docker's packages.
const DATA_DIRECTORIES: [&str; 2] = ["/var/lib/docker", "/var/snap/docker"];
const PROGRAM_DIRECTORIES: [&str; 4] =
    ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"];

/// The files that show that an agent has, or has had, a Docker.
#[derive(Clone, Debug, Default)]
pub(crate) struct DockerTraces {
    marker: PathBuf,
    others: Vec<PathBuf>,
}

impl DockerTraces {
    pub(crate) fn new(config: &Config) -> Self {
        // The shared directory is created only for a Docker's users, also by agents without a marker.
        let mut others =
            vec![config.docker.socket.clone(), shared_directory::path(&config.data_dir)];
        // With its own run directory and socket, an agent is one of several on the machine, whose
        // installation says nothing about that socket.
        if config.run_dir == Path::new(DEFAULT_RUN_DIR)
            || config.docker.socket == Path::new(DEFAULT_DOCKER_SOCKET)
        {
            others.extend(DATA_DIRECTORIES.map(PathBuf::from));
            let mut directories = Vec::from(PROGRAM_DIRECTORIES.map(PathBuf::from));
            if let Some(path) = std::env::var_os("PATH") {
                directories.extend(std::env::split_paths(&path));
            }
            others.extend(directories.iter().map(|directory| directory.join("dockerd")));
        }
        Self { marker: config.data_dir.join(MARKER), others }
    }

    /// Records that Docker has responded.
    pub(crate) fn record(&self) {
        let created = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.marker);
        if let Err(error) = created {
            warn!(path = %self.marker.display(), %error, "cannot record that this host has Docker");
        }
    }

    /// Whether any trace exists, or cannot be ruled out.
    pub(crate) fn exist(&self) -> bool {
        !is_missing(&self.marker) || !self.others.iter().all(|path| is_missing(path))
    }
}

fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path)
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_in(directory: &Path) -> Config {
        let mut config = Config {
            data_dir: directory.join("data"),
            run_dir: directory.join("run"),
            ..Config::default()
        };
        config.docker.socket = directory.join("docker.sock");
        config
    }

    #[test]
    fn a_docker_that_has_responded_is_remembered_without_its_socket() {
        let directory = tempfile::tempdir().expect("a directory");
        let config = config_in(directory.path());
        fs::create_dir(&config.data_dir).expect("created");
        assert!(!DockerTraces::new(&config).exist());
        DockerTraces::new(&config).record();
        assert!(DockerTraces::new(&config).exist());
    }

    #[test]
    fn a_socket_or_a_shared_directory_is_a_trace() {
        for name in ["docker.sock", "data-shared"] {
            let directory = tempfile::tempdir().expect("a directory");
            fs::write(directory.path().join(name), "").expect("written");
            assert!(DockerTraces::new(&config_in(directory.path())).exist(), "{name}");
        }
    }

    #[test]
    fn the_main_agent_looks_for_an_installation_whatever_its_socket() {
        let config = Config { run_dir: DEFAULT_RUN_DIR.into(), ..config_in(Path::new("/nowhere")) };
        let traces = DockerTraces::new(&config);
        for path in ["/var/lib/docker", "/usr/bin/dockerd"] {
            assert!(traces.others.contains(&PathBuf::from(path)), "{path}");
        }
    }
}
