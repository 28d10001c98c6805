//! Reads the logs of a host's containers.

use std::io;

use api::error::told;
use serde_json::Value;

use super::log_line::{LogLine, printable};
use super::shell::{Process, RESPONSE_TIMEOUT, within};
use super::{Host, LogPosition};
use crate::supervisor::waiting_for;

/// The start of [`LOGS`] and [`FOLLOW`]. It consumes the project `$1`, the services `$2` and the
/// number of earlier lines `$3`. It prints the time once Docker has listed the containers. When the
/// input closes, the script is terminated.
pub(crate) const BEGIN_LOGS: &str = r#"
filter=label=com.docker.compose.project=$1 services=$2 tail=$3 began=$(date +%s); shift 3
key='"com.docker.compose.service"' count='"com.docker.compose.container-number"'
is_selected() { case " ${services:-$service} " in *" $service "*) ;; *) false; esac; }
format="{{.Label $key}} {{.ID}} {{.Label $count}}"
containers=$(docker ps -a --no-trunc -f "$filter" --format "$format") || exit
echo "$began"
exec 3<&0
(cat <&3; kill -TERM -$$ || kill $$) >/dev/null 2>&1 &"#;

/// Defines `merge COMMAND`. Its input lists containers as `SERVICE ID NUMBER`, and the command
/// prints the log of the container `$id`. It prints all lines in time order, as
/// `ID NAME | TIMESTAMP TEXT`. Unlike `sort`, it holds one line per container and needs no disk.
pub(super) const DEFINE_MERGE: &str = r#"
merge() {
    while read -r service id number; do ! is_selected || echo "$service $id $number"; done |
    LC_ALL=C source=$1 awk '
        function advance(id) {
            if ((command[id] | getline text) > 0) line[id] = text ""; else delete line[id]
        }
        $2 ~ /^[0-9a-f]+$/ {
            command[$2] = "exec </dev/null; id=" $2 "; " ENVIRON["source"]
            name[$2] = $1 "-" $3
            advance($2)
        }
        END {
            while (1) {
                first = ""
                for (id in line) if (first == "" || line[id] < line[first]) first = id
                if (first == "") exit
                print first " " name[first] " | " line[first]
                advance(first)
            }
        }'
}"#;

/// Prints the lines between the times `$1` and `$2`, which may be empty.
const LOGS: &str = r#"
export tail since="$1" until="$2"
echo "$containers" |
    merge 'exec docker logs --timestamps --tail "$tail" --since "$since" --until "$until" $id 2>&1'
status=$?; kill $!; exit $status"#;

/// Prints each line as `ID NAME | TIMESTAMP TEXT`, until Docker stops. To resume, `$1` is the time
/// of the first attempt and `$2` has the cursors. A container that starts later is followed from
/// its last exit. `compose logs` would miss the containers that an update creates.
pub(crate) const FOLLOW: &str = r#"
first=$1 cursors=$2 exits=
show() {
    is_selected || return 0
    docker logs --follow --timestamps "$@" "$id" 2>&1 | while IFS= read -r line || [ -n "$line" ]
    do printf '%s\n' "$id $service-$number | $line"; done
}
echo "$containers" | while read -r service id number; do
    [ -n "$id" ] || continue
    case $cursors in *"$id="*) since=${cursors#*"$id="} ;; *) since=$first; esac
    if [ -n "$since" ]; then show --since "${since%% *}" & else show --tail "$tail" & fi
done
names="{{index .Actor.Attributes $key}} {{index .Actor.Attributes $count}}"
docker events --since "$began" -f "$filter" -f event=start -f event=die \
    --format "{{.Action}} {{.TimeNano}} {{.Actor.ID}} $names" |
while read -r action time id service number; do
    case $action:$exits in
        die:*) exits="$id=${time%?????????}.${time#??????????} $exits"; continue ;;
        *"$id="*) since=${exits#*"$id="} ;;
        *) since=$began
    esac
    show --since "${since%% *}" &
done
kill $!"#;

pub(crate) const LOG_TAIL: &str = r#"docker logs --tail 50 "$1" 2>&1 | tail -c 65536"#;
pub(crate) const STATE: &str = r#"docker container inspect -f '{{json .State}}' "$1""#;

/// Which lines to read.
pub(crate) struct LogQuery {
    /// The Compose keys. An empty list selects all services.
    pub(crate) services: Vec<String>,
    /// The number of lines from the end of each log.
    pub(crate) tail: Option<u32>,
    /// The earliest time, in the form of [`LogLine::time`].
    pub(crate) since: Option<String>,
    pub(crate) until: Option<String>,
}

impl LogQuery {
    fn covers(&self, line: &LogLine) -> bool {
        line.time.is_none()
            || self.since <= line.time && (self.until.is_none() || line.time <= self.until)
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
            (self.process, self.latest) = (Some(process), self.latest.parse_next(&line));
            if self.query.covers(&self.latest) {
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
        let times = [&query.since, &query.until].map(|time| time.as_deref().unwrap_or_default());
        self.start_logs(&[DEFINE_MERGE, LOGS], query, &times).await
    }

    /// Reads from `position` on, until Docker stops or the connection drops.
    pub(crate) async fn follow_logs<'a>(
        &'a self,
        query: &'a LogQuery,
        position: &LogPosition,
    ) -> io::Result<LogStream<'a>> {
        let first = position.began.map(|time| time.to_string()).unwrap_or_default();
        self.start_logs(&[FOLLOW], query, &[&first, &position.cursors()]).await
    }

    /// Starts a script after [`BEGIN_LOGS`], and waits until Docker has responded.
    pub(super) async fn start_logs<'a>(
        &'a self,
        script: &[&'static str],
        query: &'a LogQuery,
        rest: &[&str],
    ) -> io::Result<LogStream<'a>> {
        let tail = query.tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
        let services = query.services.join(" ");
        let arguments = [&[&*self.project, &services, &tail], rest].concat();
        let mut process = self.shell.spawn(&[&[BEGIN_LOGS], script].concat(), &arguments).await?;
        let what = || format!("docker ps on {}", self.name);
        let began = waiting_for(what, within(RESPONSE_TIMEOUT, process.line())).await?;
        if let Some(began) = began.and_then(|line| line.parse().ok()) {
            let (process, latest) = (Some(process), LogLine::default());
            return Ok(LogStream { host: self, began, query, process, latest });
        }
        within(RESPONSE_TIMEOUT, process.wait()).await?;
        Err(io::Error::other("`date +%s` printed no time"))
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
    use crate::host::shell::Shell;

    #[tokio::test]
    async fn new_and_restarted_containers_are_followed() {
        let restarted = "a web-1 | --since 1800000000.000000005";
        let expected =
            ["7", restarted, "a web-1 | --tail 9", "c web-2 | --since 7", "d web-3 | --tail 9"];
        assert_eq!(follow("", "").await, expected);
    }

    #[tokio::test]
    async fn containers_resume_at_their_cursors_or_at_the_first_attempt() {
        let lines = follow("5", "b=T1 a=T2 e=T3").await;
        for line in ["a web-1 | --since T2", "d web-3 | --since 5"] {
            assert!(lines.iter().any(|printed| printed == line), "{lines:?}");
        }
    }

    /// The sorted output of [`FOLLOW`], with a `docker logs` that prints its last option.
    async fn follow(first: &str, cursors: &str) -> Vec<String> {
        const DOCKER: &str = r#"
date() { echo 7; }
docker() {
    case $1 in
        ps) echo web a 1; echo db b 1; echo web d 3 ;;
        events) echo start 0 c web 2; echo die 1800000000000000005 a web 1; echo start 0 a web 1 ;;
        logs) echo "$4 $5"
    esac
}"#;
        let arguments = ["shop", "web", "9", first, cursors];
        let mut lines = output(&[DOCKER, BEGIN_LOGS, FOLLOW], &arguments).await;
        lines.sort();
        lines
    }

    #[tokio::test]
    async fn containers_are_merged_by_time() {
        const DOCKER: &str = r#"
docker() { echo web a 1; echo db b 1; echo web c 2; echo web d 3; }
date() { echo 7; }"#;
        const READ: &str = r#"
echo "$containers" | merge 'case $id in a) printf "T1 z\nT4 y";; b|d) printf "T2 b\nT2 a\nT5\n"; esac'
kill $!"#;
        let lines = output(&[DOCKER, BEGIN_LOGS, DEFINE_MERGE, READ], &["shop", "web", "9"]).await;
        let expected = "7,a web-1 | T1 z,d web-3 | T2 b,d web-3 | T2 a,a web-1 | T4 y,d web-3 | T5";
        assert_eq!(lines.join(","), expected);
    }

    async fn output(script: &[&'static str], arguments: &[&str]) -> Vec<String> {
        let (shell, mut lines) = (Shell::local(), Vec::new());
        let mut process = shell.spawn(script, arguments).await.expect("a shell");
        while let Some(line) = process.line().await.expect("its output") {
            lines.push(line);
        }
        lines
    }
}
