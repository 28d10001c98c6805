//! Reads the logs of a host's containers.

use std::collections::BTreeMap;
use std::io;

use api::error::escape_untrusted;
use inspection::{StateView, view};

use super::log_line::{LogLine, printable};
use super::operation::{HostOperation, LogSelection};
use super::script::Words;
use super::shell::within;
use super::transport::{Process, RESPONSE_TIMEOUT};
use super::{Host, LogPosition};
use crate::model::ReplicaSelector;
use crate::supervisor::{waiting_for, with_progress};

/// Which lines to read.
pub(crate) struct LogQuery {
    /// The Compose keys. An empty list selects all services.
    pub(crate) services: Vec<String>,
    /// The replicas to print, by the full name of their service. Other services print all.
    pub(crate) replicas: BTreeMap<String, Vec<ReplicaSelector>>,
    /// The number of lines from the end of each log.
    pub(crate) tail: Option<u32>,
    /// The earliest time, in the form of [`LogLine::time`].
    pub(crate) since: Option<String>,
    pub(crate) until: Option<String>,
}

impl LogQuery {
    pub(super) fn selection(&self, project: &str) -> LogSelection {
        LogSelection {
            project: project.to_owned(),
            services: Words(self.services.clone()),
            tail: self.tail,
        }
    }

    fn covers(&self, line: &LogLine, host: &Host) -> bool {
        let writer = line.writer(&host.project, &host.name);
        let is_selected = self.replicas.get(&writer.service).is_none_or(|selectors| {
            selectors.iter().any(|selector| writer.is_selected_by(selector))
        });
        let is_in_time = line.time.is_none()
            || self.since <= line.time && (self.until.is_none() || line.time <= self.until);
        is_selected && is_in_time
    }
}

/// The output of a log script.
pub(crate) struct LogStream<'a> {
    pub(crate) host: &'a Host,
    /// The host's time in seconds when the script began.
    pub(crate) began: u64,
    query: &'a LogQuery,
    /// The script, until it has exited.
    process: Option<Process<'a>>,
    latest: LogLine,
}

impl LogStream<'_> {
    /// Returns the next line, or `None` once the script has succeeded.
    pub(crate) async fn next(&mut self) -> io::Result<Option<LogLine>> {
        while let Some(mut process) = self.process.take() {
            let Some(line) = process.line().await? else {
                return process.wait().await.map(|()| None);
            };
            self.process = Some(process);
            self.latest = self.latest.parse_next(&line);
            if self.query.covers(&self.latest, self.host) {
                return Ok(Some(self.latest.clone()));
            }
        }
        Ok(None)
    }

    /// As [`Self::next`], but gives up on a host that hangs.
    pub(crate) async fn next_in_time(&mut self) -> io::Result<Option<LogLine>> {
        let name = &self.host.name;
        waiting_for(|| format!("the logs of {name}"), within(RESPONSE_TIMEOUT, self.next())).await
    }
}

impl Host {
    /// Reads what the containers have logged so far, in time order.
    pub(crate) async fn logs<'a>(&'a self, query: &'a LogQuery) -> io::Result<LogStream<'a>> {
        let read = HostOperation::ReadLogs {
            selection: query.selection(&self.project),
            since: query.since.clone(),
            until: query.until.clone(),
        };
        self.start_logs(&read, query).await
    }

    /// Reads from `position` on, until Docker stops or the connection drops.
    pub(crate) async fn follow_logs<'a>(
        &'a self,
        query: &'a LogQuery,
        position: &LogPosition,
    ) -> io::Result<LogStream<'a>> {
        let follow = HostOperation::FollowLogs {
            selection: query.selection(&self.project),
            first: position.began,
            cursors: position.cursors(),
        };
        self.start_logs(&follow, query).await
    }

    /// Starts an operation that reads logs, and waits until Docker has responded.
    pub(super) async fn start_logs<'a>(
        &'a self,
        operation: &HostOperation,
        query: &'a LogQuery,
    ) -> io::Result<LogStream<'a>> {
        let mut process = self.shell.spawn(operation).await?;
        let what = || self.shell.describe(operation);
        let began = with_progress(what, within(RESPONSE_TIMEOUT, process.line())).await?;
        if let Some(began) = began.and_then(|line| line.parse().ok()) {
            let process = Some(process);
            let latest = LogLine::default();
            return Ok(LogStream { host: self, began, query, process, latest });
        }
        within(RESPONSE_TIMEOUT, process.wait()).await?;
        Err(io::Error::other("`date +%s` printed no time"))
    }

    /// Returns the end of a container's log, and the output of a failing health check.
    pub(crate) async fn log_tail(&self, id: &str) -> String {
        let log = self.shell.query(&HostOperation::ReadLogTail { id: id.to_owned() }).await;
        let log = log.unwrap_or_else(|error| format!("cannot read the log: {error}"));
        let inspect = HostOperation::InspectState { id: id.to_owned() };
        let state = self.shell.query(&inspect).await.unwrap_or_default();
        let lines = log.lines().map(printable);
        lines.chain(failed_check(&state)).collect::<Vec<_>>().join("\n")
    }
}

fn failed_check(state: &str) -> Option<String> {
    let state: StateView = view(&serde_json::from_str(state).ok()?);
    let check = state.health.log.last().filter(|check| check.exit_code != 0)?;
    let code = check.exit_code;
    let output = escape_untrusted(check.output.trim());
    let separator = if output.is_empty() { "" } else { ": " };
    Some(format!("the health check exited with {code}{separator}{output}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::shell::Shell;

    #[tokio::test]
    async fn new_and_restarted_containers_are_followed() {
        let restarted = "a web@1 | --since 1800000000.000000005";
        let expected =
            ["7", restarted, "a web@1 | --tail 9", "c web@2 | --since 7", "d web@3 | --tail 9"];
        assert_eq!(follow(None, "").await, expected);
    }

    #[tokio::test]
    async fn containers_resume_at_their_cursors_or_at_the_first_attempt() {
        let lines = follow(Some(5), "b=T1 a=T2 e=T3").await;
        for line in ["a web@1 | --since T2", "d web@3 | --since 5"] {
            assert!(lines.iter().any(|printed| printed == line), "{lines:?}");
        }
    }

    /// The sorted output of following logs, with a `docker logs` that prints its last option.
    async fn follow(first: Option<u64>, cursors: &str) -> Vec<String> {
        const DOCKER: &str = r#"
date() { echo 7; }
docker() {
    case $1 in
        ps) echo web a 1; echo db b 1; echo web d 3 ;;
        events) echo start 0 c web 2; echo die 1800000000000000005 a web 1; echo start 0 a web 1 ;;
        logs) echo "$4 $5"
    esac
}"#;
        let follow =
            HostOperation::FollowLogs { selection: web(), first, cursors: cursors.to_owned() };
        let mut lines = output(&follow.with_stubs(DOCKER)).await;
        lines.sort();
        lines
    }

    #[tokio::test]
    async fn containers_are_merged_by_time() {
        let logs = tempfile::tempdir().expect("a directory");
        for (name, log) in [
            ("web@r@1@a", "T1 z\nT4 y"),
            ("db@r@1@b", "T3 c\n"),
            ("web@r@2@c", ""),
            ("web@r@3@d", "T2 b\nT2 a\nT5\n"),
        ] {
            std::fs::write(logs.path().join(name), log).expect("a writable directory");
        }
        let directory = logs.path().display().to_string();
        let read = HostOperation::ReadSavedLogs { selection: web(), directory };
        let lines = output(&read.with_stubs("docker() { :; }; date() { echo 7; }")).await;
        let expected = "7,a web@1 | T1 z,d web@3 | T2 b,d web@3 | T2 a,a web@1 | T4 y,d web@3 | T5";
        assert_eq!(lines.join(","), expected);
    }

    fn web() -> LogSelection {
        LogSelection { project: "shop".into(), services: Words(vec!["web".into()]), tail: Some(9) }
    }

    async fn output(operation: &HostOperation) -> Vec<String> {
        let (shell, mut lines) = (Shell::local(), Vec::new());
        let mut process = shell.spawn(operation).await.expect("a shell");
        while let Some(line) = process.line().await.expect("its output") {
            lines.push(line);
        }
        lines
    }
}
