//! The files of a project's saved releases on one host. Each is named by its digest.

use std::collections::BTreeSet;
use std::io;

use tokio::io::AsyncReadExt as _;

use super::Host;
use super::operation::{HostOperation, ReleasePart};
use super::script::strings;
use super::shell::{RESPONSE_TIMEOUT, within};
use crate::supervisor::with_progress;

const DIRECTORY: &str = "releases";

impl Host {
    /// The names of the files.
    pub(crate) async fn releases(&self) -> io::Result<BTreeSet<String>> {
        let list = HostOperation::ListDirectory { directory: self.state_path(DIRECTORY) };
        let names = self.shell.query(&list).await?;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// Reads a part of a release. It gives up when the output stalls.
    pub(crate) async fn read_release(
        &self,
        part: ReleasePart,
        project: &str,
        digest: &str,
        limit_bytes: u64,
    ) -> io::Result<Vec<u8>> {
        let directory = format!("{}/{project}/{DIRECTORY}", self.state_directory());
        let operation = HostOperation::ReadRelease { directory, digest: digest.to_owned(), part };
        let read = self.shell.repeat(async || {
            let mut process = self.shell.open(&operation).await?;
            let (mut output, mut file) = ((&mut process.output).take(limit_bytes), Vec::new());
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
        let names = self.releases().await?;
        let kept = strings(names.iter().filter(|name| is_kept(name)));
        if kept.len() == names.len() {
            return Ok(());
        }
        let clean = HostOperation::CleanDirectory { directory: self.state_path(DIRECTORY), kept };
        self.change(&clean, &[]).await
    }
}
