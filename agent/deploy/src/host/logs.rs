//! Reads the logs of a host's containers.

use api::error::{Failure, harmless, told};
use serde_json::Value;

use super::Host;

/// Prints the logs until they end or the input closes. A container that starts later is followed
/// from its last exit. `compose logs` would miss the containers that an update creates.
const LOGS: &str = r#"
filter=label=com.docker.compose.project=$1 follow=$2 tail=$3; shift 3
services=$* exits= began=$(date +%s)
key='"com.docker.compose.service"' count='"com.docker.compose.container-number"'
show() {
    case " ${services:-$service} " in *" $service "*) ;; *) return 0; esac
    docker logs "$@" "$id" 2>&1 | if $follow; then
        while IFS= read -r line || [ -n "$line" ]; do printf '%s\n' "$service-$number | $line"; done
    else
        name=$service-$number awk '{ print ENVIRON["name"] " | " $0 }'
    fi
}
exec 3<&0
(cat <&3; kill -TERM -$$ || kill $$) >/dev/null 2>&1 &
docker ps -a -f "$filter" --format "{{.Label $key}} {{.ID}} {{.Label $count}}" | sort |
while read -r service id number; do
    if $follow; then show --follow --tail "$tail" & else show --tail "$tail"; fi
done
names="{{index .Actor.Attributes $key}} {{index .Actor.Attributes $count}}"
$follow && docker events --since "$began" -f "$filter" -f event=start -f event=die \
    --format "{{.Action}} {{.TimeNano}} {{.Actor.ID}} $names" |
while read -r action time id service number; do
    case $action:$exits in
        die:*) exits="$id=${time%?????????}.${time#??????????} $exits"; continue ;;
        *"$id="*) since=${exits#*"$id="} ;;
        *) since=$began
    esac
    show --follow --since "${since%% *}" &
done
kill $!"#;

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
        let tail = tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
        let follow = follow.to_string();
        let mut arguments = vec![self.project.as_str(), &follow, &tail];
        arguments.extend(services.iter().map(String::as_str));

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
        const DOCKER: &str = r#"
date() { echo 7; }
docker() {
    case $1 in
        ps) echo web a 1; echo db b 1 ;;
        events) echo start 0 c web 2; echo die 1800000000000000005 a web 1; echo start 0 a web 1 ;;
        logs) echo "$3 $4 $5"
    esac
}"#;
        let shell = Shell::local();
        let process = shell.spawn(&[DOCKER, LOGS], &["shop", "true", "9", "web"]).await;
        let (mut process, mut lines) = (process.expect("a shell"), Vec::new());
        while let Some(line) = process.line().await.expect("its output") {
            lines.push(line);
        }
        lines.sort();
        let restarted = "web-1 | --since 1800000000.000000005 a";
        assert_eq!(lines, [restarted, "web-1 | --tail 9 a", "web-2 | --since 7 c"]);
    }

    #[test]
    fn colours_are_removed_and_other_sequences_are_escaped() {
        assert_eq!(printable("\u{1b}[2K\u{1b}[1;31mERR\u{1b}[0m\tx\u{1b}[2J"), "ERR\tx\\u{1b}[2J");
    }
}
