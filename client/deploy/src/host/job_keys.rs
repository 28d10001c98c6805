//! The file with a project's keys for the versions of jobs, on one manager.

use std::collections::BTreeSet;

use api::error::Failure;

use super::Host;
use super::operation::HostOperation;

const DIRECTORY: &str = "jobs";
pub(crate) const KEY_BYTES: usize = 32;

impl Host {
    /// The keys in the file. There are none if it does not exist.
    pub(crate) async fn job_keys(&self) -> Result<BTreeSet<String>, Failure> {
        let read = HostOperation::ReadJobKeys { directory: self.state_path(DIRECTORY) };
        let file = self.shell.query(&read).await.map_err(self.cannot("read the keys of jobs"))?;
        Ok(decode(&file))
    }

    pub(crate) async fn write_job_keys(&self, keys: &BTreeSet<String>) -> Result<(), Failure> {
        let file = encode(keys);
        let directory = self.state_path(DIRECTORY);
        let write = HostOperation::WriteJobKeys { directory, size: file.len() };
        self.change(&write, file.as_bytes()).await.map_err(self.cannot("save the keys of jobs"))
    }

    pub(crate) async fn delete_job_keys(&self) -> Result<(), Failure> {
        let delete = HostOperation::DeleteJobKeys { directory: self.state_path(DIRECTORY) };
        self.change(&delete, &[]).await.map_err(self.cannot("delete the keys of jobs"))
    }
}

/// The contents of the file, with one key on each line.
pub(crate) fn encode(keys: &BTreeSet<String>) -> String {
    String::from_iter(keys.iter().map(|key| format!("{key}\n")))
}

fn decode(file: &str) -> BTreeSet<String> {
    file.lines().filter(|line| line.len() == 2 * KEY_BYTES).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_key_is_not_passed_on() {
        let intact = format!("{}\n", "ab".repeat(KEY_BYTES));
        assert_eq!(encode(&decode(&format!("{intact}cdcd"))), intact);
    }
}
