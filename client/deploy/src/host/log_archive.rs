//! Keeps the logs of removed containers on their host, for `logs --previous`.
//!
//! Each log is a file named `SERVICE@RUN@NUMBER@ID`, with the service in lower case. `.SLOT`
//! follows the number of a container that has one. A service has only the files of the last run that
//! removed one of its containers here.

use std::io;

use api::error::Failure;

use super::Host;
use super::logs::{LogQuery, LogStream};
use super::operation::HostOperation;
use crate::model::{Container, ReplicaName, ReplicaSelector, ServiceName};

/// What the name of a log's file says about its container.
pub(crate) struct SavedLog {
    /// The service's key.
    pub(crate) key: String,
    /// The service's full name.
    service: String,
    slot: Option<u32>,
    node: String,
    id: String,
}

impl SavedLog {
    fn parse(file: &str, project: &str, node: &str) -> Option<Self> {
        let [key, _, number, id] = Vec::from_iter(file.split('@'))[..] else { return None };
        Some(Self {
            key: key.to_owned(),
            service: format!("{project}_{}", ServiceName::new(key)),
            slot: number.split_once('.').and_then(|(_, slot)| slot.parse().ok()),
            node: node.to_owned(),
            id: id.to_owned(),
        })
    }

    pub(crate) fn is_selected_by(&self, selector: &ReplicaSelector) -> bool {
        let Self { service, slot, node, id, .. } = self;
        selector.selects(ReplicaName { service, slot: *slot, is_standby: false, node }, id)
    }
}

impl Host {
    /// Saves the log of a container that the run `run_id` is about to remove.
    pub(crate) async fn save_log(
        &self,
        container: &Container,
        run_id: &str,
    ) -> Result<(), Failure> {
        let service = ServiceName::new(&container.service).replace(['/', '@'], "_");
        let save = HostOperation::SaveLog {
            id: container.id.clone(),
            directory: self.log_directory(),
            service,
            run: run_id.to_owned(),
            number: match container.slot {
                Some(slot) => format!("{}.{slot}", container.number),
                None => container.number.to_string(),
            },
        };
        let result = self.change(&save, &[]).await;
        result.map_err(self.cannot(&format!("save the log of {}", container.replica())))
    }

    pub(crate) async fn list_saved_logs(&self) -> Result<Vec<SavedLog>, Failure> {
        let list = HostOperation::ListDirectory { directory: self.log_directory() };
        let files = self.shell.query(&list).await;
        let files = files.map_err(self.cannot("list the saved logs"))?;
        Ok(files
            .lines()
            .filter_map(|file| SavedLog::parse(file, &self.project, &self.name))
            .collect())
    }

    /// Reads the saved logs in time order.
    pub(crate) async fn saved_logs<'a>(&'a self, query: &'a LogQuery) -> io::Result<LogStream<'a>> {
        let read = HostOperation::ReadSavedLogs {
            selection: query.selection(&self.project),
            directory: self.log_directory(),
        };
        self.start_logs(&read, query).await
    }

    pub(crate) async fn delete_saved_logs(&self) -> Result<(), Failure> {
        let delete = HostOperation::DeleteLogs { directory: self.log_directory() };
        let result = self.change(&delete, &[]).await;
        result.map_err(self.cannot("delete the saved logs"))
    }

    fn log_directory(&self) -> String {
        self.state_path("logs")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::host::shell::Shell;

    #[test]
    fn a_saved_log_is_selected_only_by_its_replica() {
        for (file, text, expected) in [
            ("db@r1@7.2@abcdef", "db.2", true),
            ("db@r1@7.2@abcdef", "db.7", false),
            ("db@r1@7@abcdef", "db.h1.abcd", true),
            ("db@r1@7@abcdef", "db.h2", false),
        ] {
            let log = SavedLog::parse(file, "shop", "h1").expect("a log");
            let find = |key: &str| (key == "db").then_some("shop_db");
            let (_, selector) = ReplicaSelector::parse(text, find).expect("a replica");
            assert_eq!(log.is_selected_by(&selector), expected, "{text}");
        }
    }

    #[tokio::test]
    async fn saved_logs_are_private_bounded_and_replaced_by_the_next_run() -> io::Result<()> {
        const DOCKER: &str = r#"
timeout() { yes "2026-01-01T00:00:00.000000000Z $(printf %0968d 0)" | head -n 5000; }"#;
        let home = tempfile::tempdir()?;
        let directory = home.path().join("logs");
        for [id, service, run] in
            [["a", "web", "r1"], ["b", "web2", "r1"], ["c", "web", "r2"], ["d", "web", "r2"]]
        {
            let save = HostOperation::SaveLog {
                id: id.into(),
                directory: directory.display().to_string(),
                service: service.into(),
                run: run.into(),
                number: "1".into(),
            };
            Shell::local().query(&save.with_stubs(DOCKER)).await?;
        }
        assert_eq!(fs::read_dir(&directory)?.count(), 3);
        for name in ["web2@r1@1@b", "web@r2@1@c", "web@r2@1@d"] {
            let file = fs::metadata(directory.join(name))?;
            assert_eq!((file.len(), file.permissions().mode() & 0o777), (4_194_000, 0o600));
        }
        Ok(())
    }
}
