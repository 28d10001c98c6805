//! Whether a binary may replace the running agent. The rules are in `deploy/check-upgrade.sh`,
//! which the packages run too.

use std::path::Path;
use std::process::Command;

use anyhow::Context;

use super::programs::run;

const SCRIPT: &str = include_str!("../../../../../deploy/check-upgrade.sh");

/// If it returns `false`, the reason and the remedy have been printed on stderr.
pub(super) fn may_install(binary: &Path) -> anyhow::Result<bool> {
    // The installation of 0.5.0 is itself the remedy, and no earlier binary needs level 6.
    let version = run(Command::new(binary).arg("--version"))?;
    if matches!(version.strip_prefix(b"overlayd 0."), Some([b'0'..=b'5', b'.', ..])) {
        return Ok(true);
    }
    let script = format!("{SCRIPT}\ncheck_upgrade \"$0\"");
    let status = Command::new("sh").args(["-c", &script]).arg(binary).status();
    Ok(status.context("cannot run sh")?.success())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::net::UnixListener;

    use serde_json::{Value, json};

    use super::*;

    /// Replaces the script's call of the installed binary. Like 0.1.0, it can lack `--local`. It
    /// responds only at the socket `LISTENS`, which is empty for the default one.
    const AGENT: &str = r#"timeout() {
        [ "$OVERLAYD_SOCKET" = "$LISTENS" ] || return 1
        case "$*:$STATUS" in *: | *--local:*'"0.1.0"'*) return 2 ;; esac
        printf '%s\n' "$STATUS"
    }"#;

    /// Returns the refusal for an agent that prints this status, or that is down.
    fn refusal(status: &str) -> Option<String> {
        refusal_with(status, &[("OVERLAYD_CONFIG", Path::new("/dev/null/missing"))])
    }

    fn refusal_with(status: &str, variables: &[(&str, &Path)]) -> Option<String> {
        let script = format!("set -e\n{AGENT}\n{SCRIPT}\ncheck_upgrade overlayd");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).env("STATUS", status).env_remove("OVERLAYD_SOCKET");
        let output = shell.envs(variables.iter().copied()).output().expect("sh runs");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.success(), text.is_empty(), "{text}");
        (!text.is_empty()).then_some(text)
    }

    /// The node's own level must not be taken for the cluster's.
    fn status(version: &str, cluster: &Value, problem: &str) -> String {
        let status = json!({
            "version": version,
            "node": {"version": version, "level": 6},
            "cluster": cluster,
            "problems": [{"code": problem, "message": "a \"line\"\nand another"}],
            "workers_may": null,
        });
        format!("{status:#}")
    }

    fn cluster(level: u16) -> Value {
        json!({"id": "c", "level": level, "name": "test"})
    }

    #[test]
    fn old_agent_level_or_keeper_is_refused_with_its_remedy() {
        let raise = "overlayd cluster raise-level";
        for (status, remedy) in [
            (status("0.1.0", &json!({"id": "c", "name": "test"}), "flapping"), raise),
            (status("0.4.0", &Value::Null, "flapping"), raise),
            (status("0.5.0", &cluster(5), "flapping"), raise),
            (status("0.5.0", &cluster(6), "keeper_version"), "systemctl restart overlayd-keeper"),
        ] {
            assert!(refusal(&status).is_some_and(|text| text.contains(remedy)), "{status}");
        }
    }

    #[test]
    fn stopped_unjoined_or_current_agent_is_replaced() {
        for status in [
            String::new(),
            status("0.5.0", &Value::Null, "flapping"),
            status("0.5.0", &cluster(6), "keeper"),
            status("0.6.0", &cluster(6), "keeper_version"),
            status("0.10.0", &cluster(10), "flapping"),
        ] {
            assert_eq!(refusal(&status), None, "{status}");
        }
    }

    #[test]
    fn agent_with_another_run_dir_is_found() -> std::io::Result<()> {
        let run_dir = tempfile::Builder::new().prefix("ovt-run dir").tempdir()?;
        let socket = run_dir.path().join("api.sock");
        let _listener = UnixListener::bind(&socket)?;
        let config = run_dir.path().join("config.yaml");
        let status = status("0.5.0", &cluster(5), "flapping");
        for (line, is_found) in [
            ("#run_dir: DIR", false),
            ("run_dir: DIR", true),
            ("run_dir :\tDIR", true),
            ("run_dir: DIR  # a comment", true),
            ("run_dir:  'DIR'", true),
            ("run_dir: \"DIR\"\r", true),
        ] {
            let setting = line.replace("DIR", &run_dir.path().to_string_lossy());
            fs::write(&config, format!("name: h1\n{setting}\n"))?;
            let found =
                refusal_with(&status, &[("OVERLAYD_CONFIG", &config), ("LISTENS", &socket)]);
            assert_eq!(found.is_some(), is_found, "{line}");
        }

        // The variable takes precedence over the file.
        let other = run_dir.path().join("other.sock");
        let variables =
            [("OVERLAYD_CONFIG", &*config), ("OVERLAYD_SOCKET", &*other), ("LISTENS", &*other)];
        assert!(refusal_with(&status, &variables).is_some());
        Ok(())
    }
}
