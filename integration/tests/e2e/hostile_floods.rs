//! Quotas against a flooding worker, and secrets that must not leak.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, binary};

use crate::ports::stack;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "hostile_floods::secrets_stay_private_and_a_worker_has_a_port_quota",
            3,
            typed,
        )
        .full_tier(),
    ]
}

fn typed(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    for host in lab.hosts() {
        host.start_agent(&[])?;
    }

    // Run `overlayd init` in a working directory that stands for a repository. The recovery key
    // must not be written there.
    let repository = h1.home().join("repository");
    fs::create_dir(&repository)?;
    let mut init = h1.command(binary()?);
    init.args(["init", "--json"]).current_dir(&repository);
    let done = h1.spawn_command(init)?.wait(Duration::from_secs(20))?;
    let answer: serde_json::Value = serde_json::from_str(&done.clone().ok()?)?;
    ensure!(fs::read_dir(&repository)?.next().is_none(), "init wrote into a repository");
    let home = h1.home().join("overlayd-recovery-");
    ensure!(done.stderr.contains(&*home.to_string_lossy()), "where is the recovery key? {done}");

    // Pass the token at a terminal prompt, and on stdin with `--token -`.
    let token = |role: &str| answer[role].as_str().context("init answers no token");
    let (manager, worker) = (token("manager_token")?, token("worker_token")?);
    let said = at_terminal(h2, &["join", &h1.address(), "--token"], manager)?;
    ensure!(said.contains("h2 (") && !said.contains(manager), "it shows the token: {said}");
    fs::write(h3.home().join("token"), worker)?;
    let program = binary()?;
    let program = program.to_string_lossy();
    let piped = "cat token | \"$0\" join \"$1\" --token -";
    h3.exec(&["sh", "-c", piped, &program, &h1.address()])?;
    lab.all_alive()?;

    // A worker tries to publish a large part of the ephemeral port range.
    h1.overlayd(&["cluster", "set", "workers-may=networks,services,ports"])?.ok()?;
    let greedy = stack(h3, "33000-33299:33000-33299")?;
    h3.overlayd(&["apply", "-f", &greedy])?.explains(1, &["manager", "h1"])?;
    ensure!(h1.list(&["service", "ls"])?.is_empty(), "a refused apply has written something");
    h1.overlayd(&["apply", "-f", &stack(h1, "33000-33299:33000-33299")?])?.ok()?;
    let records = h1.overlayd(&["node", "inspect", "h3"])?.ok()?;
    ensure!(records.contains(" of 65536, "), "its share does not show: {records}");
    Ok(())
}

/// Runs `overlayd` on a terminal, enters `secret` at the prompt, and returns the terminal output.
fn at_terminal(host: &Host, args: &[&str], secret: &str) -> Result<String> {
    let program = binary()?;
    let program = program.to_string_lossy();
    host.exec(&[&["python3", "-c", TERMINAL, secret, &program], args].concat())
}

const TERMINAL: &str = r#"
import os, pty, sys
child, terminal = pty.fork()
if child == 0:
    os.execv(sys.argv[2], sys.argv[2:])
shown, asked = b"", False
while True:
    try:
        part = os.read(terminal, 4096)
    except OSError:
        break
    if not part:
        break
    shown += part
    if not asked and b"token: " in shown:
        asked = True
        os.write(terminal, sys.argv[1].encode() + b"\n")
print(shown.decode())
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"#;
