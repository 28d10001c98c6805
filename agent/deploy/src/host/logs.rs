//! Reads the logs of a host's containers.

use std::collections::BTreeSet;

use api::compose::SERVICE;
use api::error::{Failure, harmless, told};
use serde_json::Value;

use super::Host;

/// Runs `compose logs` until it ends or the input closes. The script leaves the current directory,
/// so that Compose finds no file and selects the containers by their labels.
const LOGS: &str = r#"
compose=$1 project=$2; shift 2
cd /; unset COMPOSE_FILE
exec 3<&0
(cat <&3; kill -TERM -$$ || kill $$) >/dev/null 2>&1 &
$compose -p "$project" logs --no-color "$@" 2>&1
status=$?
kill $!
exit $status"#;

const LOG_TAIL: &str = r#"docker logs --tail 50 "$1" 2>&1 | tail -c 65536"#;
const STATE: &str = r#"docker container inspect -f '{{json .State}}' "$1""#;

impl Host {
    /// Passes each line of the services' logs to `line`. An empty list selects all services.
    pub(crate) async fn logs(
        &self,
        services: &[String],
        follow: bool,
        tail: Option<u32>,
        line: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let present = self.list(SERVICE).await?.into_iter().map(|(container, _)| container.service);
        let selected: BTreeSet<_> =
            present.filter(|service| services.is_empty() || services.contains(service)).collect();
        if selected.is_empty() {
            return Ok(());
        }
        let tail = tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
        let follow = format!("--follow={follow}");
        let mut arguments =
            vec![self.compose.as_str(), &self.project, &follow, "--tail", &tail, "--"];
        arguments.extend(selected.iter().map(String::as_str));

        let cannot = self.cannot("read the logs");
        let mut process = self.shell.spawn(&[LOGS], &arguments).await.map_err(&cannot)?;
        while let Some(text) = process.line().await.map_err(&cannot)? {
            line(&printable(&text));
        }
        process.wait().await.map_err(cannot)
    }

    /// Returns the end of a container's log, and the output of a failing health check.
    pub(crate) async fn log_tail(&self, id: &str) -> String {
        let log = self.shell.query(&[LOG_TAIL], &[id]).await;
        let log = log.unwrap_or_else(|error| format!("cannot read the log: {error}"));
        let state = self.shell.query(&[STATE], &[id]).await.unwrap_or_default();
        let lines = log.lines().map(printable);
        lines.chain(failed_check(&state)).collect::<Vec<_>>().join("\n")
    }
}

/// Removes the colours that many servers log with, and the line erasure with which Compose starts
/// each line. Escapes all other terminal sequences.
fn printable(line: &str) -> String {
    const SEQUENCE: &str = "\u{1b}[";
    let mut parts = line.split(SEQUENCE);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == ';')
            .strip_prefix(['m', 'K'])
        {
            Some(text) => plain.push_str(text),
            None => plain.extend([SEQUENCE, part]),
        }
    }
    harmless(&plain, &['\t']).into_owned()
}

fn failed_check(state: &str) -> Option<String> {
    let state: Value = serde_json::from_str(state).ok()?;
    let check = state["Health"]["Log"].as_array()?.last()?;
    let code = check["ExitCode"].as_i64().filter(|code| *code != 0)?;
    let output = told(check["Output"].as_str()?.trim());
    let separator = if output.is_empty() { "" } else { ": " };
    Some(format!("the health check exited with {code}{separator}{output}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_removed_and_other_sequences_are_escaped() {
        assert_eq!(printable("\u{1b}[2K\u{1b}[1;31mERR\u{1b}[0m\tx\u{1b}[2J"), "ERR\tx\\u{1b}[2J");
    }
}
