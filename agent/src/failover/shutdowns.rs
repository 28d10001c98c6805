//! Remembers which replicas run, so that only those that a shutdown has stopped start again.
//!
//! A shutdown, `docker stop` and the end of a job all leave exit code 0. Docker closes its API
//! before it stops the containers, so an exit that the same daemon still reports was no shutdown.
//!
//! Each mark is an empty file that is named by the container's ID. It needs no `fsync`, because
//! Docker itself restarts a container after a power loss.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use bollard::models::ContainerInspectResponse;
use failover::Container;
use tracing::warn;

use crate::docker_engine::Startup;
use crate::docker_engine::summary::{has_exited_cleanly, is_down_since_shutdown};
use crate::storage::data_dir::RUNNING_REPLICAS;

/// The replicas that have run, and that were not seen to exit with 0 since.
pub(super) struct RunningMarks {
    directory: PathBuf,
}

impl RunningMarks {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self { directory: data_dir.join(RUNNING_REPLICAS) }
    }

    /// Assumes that `replicas` have run, unless the host has had marks before. Release 0.5.0 writes
    /// none, and the first agent after an upgrade may start after a shutdown.
    pub(super) fn initialize<'a>(&self, replicas: impl IntoIterator<Item = &'a Container>) {
        if self.directory.exists() {
            return;
        }
        for replica in replicas {
            self.mark(replica);
        }
    }

    /// Marks those of the host's listed `replicas` that run, and forgets all other containers.
    pub(super) fn update(&self, replicas: &[&Container]) {
        for file in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if replicas.iter().all(|replica| file.file_name() != *replica.id) {
                // The next listing tries again.
                let _ = fs::remove_file(file.path());
            }
        }
        for replica in replicas.iter().filter(|replica| replica.runs()) {
            self.mark(replica);
        }
    }

    fn mark(&self, replica: &Container) {
        let path = self.directory.join(&replica.id);
        if !path.exists()
            && let Err(error) =
                fs::create_dir_all(&self.directory).and_then(|()| File::create(&path))
        {
            warn!(container = replica.name, %error, "cannot record that a replica runs");
        }
    }

    /// Takes the `details` that Docker has just returned. Returns whether a shutdown has left the
    /// container stopped.
    pub(super) fn observe(
        &self,
        id: &str,
        details: &ContainerInspectResponse,
        startup: Option<Startup>,
    ) -> bool {
        let path = self.directory.join(id);
        if is_down_since_shutdown(details, startup) {
            return path.exists();
        }
        if has_exited_cleanly(details) && startup.is_some_and(|startup| startup.is_current()) {
            let _ = fs::remove_file(path);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use failover::Status;
    use humantime::parse_rfc3339;
    use keeper::process::{Process, ProcessExt as _};

    use super::*;

    /// A daemon that started at this hour.
    fn daemon(hour: u8, is_alive: bool) -> Option<Startup> {
        let start = parse_rfc3339(&format!("2027-01-01T{hour}:00:00Z")).expect("a time");
        let mut process = Process::from_pid(std::process::id()).expect("Linux");
        process.start_ticks += u64::from(!is_alive);
        Some(Startup { up_since: start, daemon_start: start, daemon: Some(process) })
    }

    /// A run from 11:00 to 12:00.
    fn exited(code: i64) -> ContainerInspectResponse {
        let json = serde_json::json!({
            "HostConfig": {"RestartPolicy": {"Name": "on-failure"}},
            "State": {
                "Status": "exited",
                "ExitCode": code,
                "StartedAt": "2027-01-01T11:00:00Z",
                "FinishedAt": "2027-01-01T12:00:00Z",
            },
        });
        serde_json::from_value(json).expect("as Docker sends it")
    }

    fn replica(status: Status) -> Container {
        Container { id: "db".into(), status, ..Container::default() }
    }

    /// Lets an agent see `db` run and then do `meanwhile`. Returns whether the agent of the next
    /// boot starts it.
    fn starts_after_reboot(code: i64, meanwhile: impl FnOnce(&RunningMarks)) -> bool {
        let data_dir = tempfile::tempdir().expect("a directory");
        let marks = RunningMarks::new(data_dir.path());
        marks.update(&[&replica(Status::Running)]);
        meanwhile(&marks);
        marks.update(&[&replica(Status::Stopped)]);
        RunningMarks::new(data_dir.path()).observe("db", &exited(code), daemon(13, true))
    }

    #[test]
    fn a_reboot_starts_only_a_replica_that_ran_until_the_shutdown() {
        assert!(starts_after_reboot(0, |_| {}));
        let see_stop = |marks: &RunningMarks| {
            assert!(!marks.observe("db", &exited(0), daemon(10, true)));
        };
        assert!(!starts_after_reboot(0, see_stop));
        assert!(starts_after_reboot(0, |marks| {
            see_stop(marks);
            marks.update(&[&replica(Status::Running)]);
        }));
        assert!(!starts_after_reboot(0, |marks| marks.update(&[])), "it was no longer listed");
    }

    #[test]
    fn only_a_host_without_marks_assumes_that_a_stopped_replica_has_run() {
        let data_dir = tempfile::tempdir().expect("a directory");
        let marks = RunningMarks::new(data_dir.path());
        let stopped = replica(Status::Stopped);
        marks.initialize([&stopped]);
        marks.update(&[&stopped]);
        assert!(marks.observe("db", &exited(0), daemon(13, true)));

        assert!(!marks.observe("db", &exited(0), daemon(10, true)));
        marks.initialize([&stopped]);
        assert!(!marks.observe("db", &exited(0), daemon(13, true)), "the agent had seen the stop");
    }

    #[test]
    fn a_crash_or_the_reply_of_an_unknown_daemon_is_no_stop() {
        for (code, startup) in [(1, daemon(10, true)), (0, daemon(10, false)), (0, None)] {
            let observe = |marks: &RunningMarks| {
                assert!(!marks.observe("db", &exited(code), startup));
            };
            assert!(starts_after_reboot(code, observe), "{code}, {startup:?}");
        }
    }
}
