//! Reads the logs of a host's containers.

use std::io;

use api::error::{Failure, harmless, told};
use serde_json::Value;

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

/// Prints each line as `NAME | TEXT`.
pub(crate) const LOGS: &str = r#"
echo "$containers" | sort | while read -r service id number; do
    [ -n "$id" ] && is_selected || continue
    docker logs --tail "$tail" "$id" 2>&1 |
        name=$service-$number awk '{ print ENVIRON["name"] " | " $0 }'
done
kill $!"#;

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

impl Host {
    /// Passes each line of the services' logs to `print`. An empty list selects all services.
    pub(crate) async fn logs(
        &self,
        services: &[String],
        tail: Option<u32>,
        print: &dyn Fn(&str),
    ) -> Result<(), Failure> {
        let read = async {
            let (mut process, _) = self.start_logs(LOGS, services, tail, &[]).await?;
            let what = || format!("the logs of {}", self.name);
            while let Some(line) =
                waiting_for(what, within(RESPONSE_TIMEOUT, process.line())).await?
            {
                print(&printable(&line));
            }
            process.wait().await
        };
        read.await.map_err(self.cannot("read the logs"))
    }

    /// As [`Self::logs`], but continues from `position` until Docker stops or the connection drops.
    /// It calls `on_start` once Docker has responded.
    pub(crate) async fn follow_logs(
        &self,
        services: &[String],
        tail: Option<u32>,
        position: &mut LogPosition,
        on_start: &dyn Fn(),
        print: &dyn Fn(&str),
    ) -> io::Result<()> {
        let first = position.began.map(|time| time.to_string()).unwrap_or_default();
        let resume = [first.as_str(), &position.cursors()];
        let (mut process, began) = self.start_logs(FOLLOW, services, tail, &resume).await?;
        position.began.get_or_insert(began);
        on_start();
        while let Some(line) = process.line().await? {
            if let Some(line) = position.advance(&line) {
                print(&printable(&line));
            }
        }
        process.wait().await
    }

    /// Starts [`LOGS`] or [`FOLLOW`], and returns it with the host's time in seconds.
    async fn start_logs(
        &self,
        script: &'static str,
        services: &[String],
        tail: Option<u32>,
        rest: &[&str],
    ) -> io::Result<(Process<'_>, u64)> {
        let tail = tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
        let services = services.join(" ");
        let arguments = [&[&*self.project, &services, &tail], rest].concat();
        let mut process = self.shell.spawn(&[BEGIN_LOGS, script], &arguments).await?;
        let what = || format!("docker ps on {}", self.name);
        let began = waiting_for(what, within(RESPONSE_TIMEOUT, process.line())).await?;
        if let Some(began) = began.and_then(|line| line.parse().ok()) {
            return Ok((process, began));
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

/// Removes the colours and line erasures that many servers log with, and escapes all other
/// terminal sequences.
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
        let (shell, arguments) = (Shell::local(), ["shop", "web", "9", first, cursors]);
        let process = shell.spawn(&[DOCKER, BEGIN_LOGS, FOLLOW], &arguments).await;
        let (mut process, mut lines) = (process.expect("a shell"), Vec::new());
        while let Some(line) = process.line().await.expect("its output") {
            lines.push(line);
        }
        lines.sort();
        lines
    }

    #[test]
    fn colours_are_removed_and_other_sequences_are_escaped() {
        assert_eq!(printable("\u{1b}[2K\u{1b}[1;31mERR\u{1b}[0m\tx\u{1b}[2J"), "ERR\tx\\u{1b}[2J");
    }
}
