//! The file with a project's keys for the versions of jobs, on one manager.

use api::error::Failure;

use super::Host;
use super::operation::HostOperation;

const DIRECTORY: &str = "jobs";

impl Host {
    /// The file's contents. They are empty if it does not exist.
    pub(crate) async fn job_keys(&self) -> Result<String, Failure> {
        let read = HostOperation::ReadJobKeys { directory: self.state_path(DIRECTORY) };
        self.shell.query(&read).await.map_err(self.cannot("read the keys of jobs"))
    }

    pub(crate) async fn write_job_keys(&self, file: &str) -> Result<(), Failure> {
        let directory = self.state_path(DIRECTORY);
        let write = HostOperation::WriteJobKeys { directory, size: file.len() };
        self.change(&write, file.as_bytes()).await.map_err(self.cannot("save the keys of jobs"))
    }

    pub(crate) async fn delete_job_keys(&self) -> Result<(), Failure> {
        let delete = HostOperation::DeleteJobKeys { directory: self.state_path(DIRECTORY) };
        self.change(&delete, &[]).await.map_err(self.cannot("delete the keys of jobs"))
    }
}
