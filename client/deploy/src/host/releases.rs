//! The files of a project's saved releases on one host. Each is named by its digest.

use std::io;

use tokio::io::AsyncReadExt as _;

use super::Host;
use super::operation::{HostOperation, ReleasePart};
use super::script::strings;
use super::shell::within;
use super::transport::RESPONSE_TIMEOUT;
use crate::supervisor::with_progress;

const DIRECTORY: &str = "releases";

impl Host {
    /// Reads a part of a release, from the first copy that `decode` accepts. It gives up when the
    /// output stalls.
    pub(crate) async fn read_release<T>(
        &self,
        part: ReleasePart,
        project: &str,
        digest: &str,
        limit_bytes: u64,
        decode: impl Fn(Vec<u8>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut first_error = None;
        // A release stays in the home directory if the shared one is full, or has a different file.
        for directory in self.all_state_paths(project, DIRECTORY) {
            let read = HostOperation::ReadRelease { directory, digest: digest.to_owned(), part };
            let decoded = match self.read_file(read, limit_bytes).await {
                Err(error) if error.kind() != io::ErrorKind::Other => return Err(error),
                file => file.and_then(&decode),
            };
            match decoded {
                Ok(found) => return Ok(found),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.expect("there is a directory"))
    }

    pub(super) async fn read_file(
        &self,
        operation: HostOperation,
        limit_bytes: u64,
    ) -> io::Result<Vec<u8>> {
        let read = self.shell.repeat(async || {
            let mut process = self.shell.open(&operation).await?;
            let mut output = (&mut process.output).take(limit_bytes);
            let mut file = Vec::new();
            while within(RESPONSE_TIMEOUT, output.read_buf(&mut file)).await? > 0 {}
            within(RESPONSE_TIMEOUT, process.wait()).await.map(|()| file)
        });
        with_progress(|| self.shell.describe(&operation), read).await
    }

    pub(crate) async fn write_release(&self, digest: &str, file: &[u8]) -> io::Result<()> {
        let write = HostOperation::WriteRelease {
            directory: self.state_path(DIRECTORY),
            digest: digest.to_owned(),
            size: file.len(),
        };
        self.change(&write, file).await
    }

    /// Deletes the files whose names `is_kept` rejects.
    pub(crate) async fn retain_releases(&self, is_kept: impl Fn(&str) -> bool) -> io::Result<()> {
        for directory in self.all_state_paths(&self.project, DIRECTORY) {
            let list = HostOperation::ListDirectory { directory: directory.clone() };
            let names = self.shell.query(&list).await?;
            if !names.lines().all(&is_kept) {
                let kept = strings(names.lines().filter(|name| is_kept(name)));
                self.change(&HostOperation::CleanDirectory { directory, kept }, &[]).await?;
            }
        }
        Ok(())
    }
}
