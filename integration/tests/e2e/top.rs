//! `overlayd top services`: traffic counters from all nodes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually};
use serde_json::Value;

use crate::drain::{FILE, Shop};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("top::connections_and_bytes_of_every_backend_are_counted", 3, counted)
            .full_tier(),
        Scenario::new("top::refreshes_on_a_terminal_until_stopped", 1, on_a_terminal).full_tier(),
    ]
}

fn counted(lab: &Lab) -> Result<()> {
    let shop = Shop::open(lab)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(&FILE.replace("    x-overlayd", "    ports: ['80:80']\n    x-overlayd"))?;
    let before = Counts::read_from(h2)?;
    ensure!(before.backends == 3 && before.silent.is_empty(), "{before:?}");

    // Connect from a sandbox to the VIP, and from outside to a node's address.
    shop.client.exec(&["python3", "-c", ASK, "web", "30"])?;
    eventually("the port is published", Duration::from_secs(20), || {
        lab.fabric().exec(&["python3", "-c", ASK, &h2.address(), "1"])
    })?;
    let between = Counts::read_from(h2)?;
    ensure!(between.connections >= before.connections + 31, "{before:?}, {between:?}");
    lab.fabric().exec(&["python3", "-c", ASK, &h2.address(), "20"])?;
    for host in [h1, h2] {
        let now = Counts::read_from(host)?;
        ensure!(now.connections == between.connections + 20, "{between:?}, {now:?}");
        // Each connection sends 1,000 bytes and receives a name.
        let sent = now.sent - between.sent;
        ensure!((20_000..40_000).contains(&sent), "{sent} bytes");
        ensure!(now.received > between.received, "{now:?}");
    }
    // `verify` must not report counters as drift.
    h1.overlayd(&["verify"])?.ok()?;
    let text = h1.overlayd(&["top", "services"])?.ok()?;
    ensure!(text.starts_with("SERVICE") && text.contains("w3"), "{text}");

    lab.host(3).kill_agent()?;
    let silent = Counts::read_from(h1)?;
    ensure!(silent.silent == ["h3"], "{silent:?}");
    Ok(())
}

/// Opens connections one after another, and sends 1,000 bytes on each.
pub(crate) const ASK: &str = "
import socket, sys
for _ in range(int(sys.argv[2])):
    with socket.create_connection((sys.argv[1], 80), 3) as s:
        s.sendall(b'x' * 1000)
        assert s.recv(99)
";

fn on_a_terminal(lab: &Lab) -> Result<()> {
    let _shop = Shop::open(lab)?;
    let host = lab.host(1);
    for key in ["q", "\u{3}"] {
        let mut command = host.command("python3");
        command.args(["-c", TERMINAL, &integration::binary()?.to_string_lossy(), key]);
        host.spawn_command(command)?
            .wait(Duration::from_secs(30))?
            .prints(&["shown twice, ended with 0, as before"])?;
    }
    Ok(())
}

/// Runs a command on a pseudo-terminal until it has drawn its table twice, then presses a key.
const TERMINAL: &str = "
import os, pty, sys, termios
binary, key = sys.argv[1:]
master, slave = os.openpty()
before = termios.tcgetattr(slave)
pid = os.fork()
if pid == 0:
    os.setsid()
    import fcntl
    fcntl.ioctl(slave, termios.TIOCSCTTY, 0)
    for fd in (0, 1, 2): os.dup2(slave, fd)
    os.execv(binary, [binary, 'top', 'services'])
text = b''
while text.count(b'SERVICE') < 2: text += os.read(master, 4096)
assert b'w1' in text and termios.tcgetattr(slave) != before, text
os.write(master, key.encode())
code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
same = termios.tcgetattr(slave) == before
print('shown twice, ended with', str(code) + ',', 'as before' if same else 'changed')
";

/// The counters that a host reports, summed over all backends of the service.
#[derive(Debug)]
struct Counts {
    backends: usize,
    connections: u64,
    sent: u64,
    received: u64,
    silent: Vec<String>,
}

impl Counts {
    fn read_from(host: &Host) -> Result<Self> {
        let answer = host.json(&["top", "services"])?;
        let rows = answer["backends"].as_array().context("no list of backends")?;
        let is_web = |row: &&Value| row["service"].as_str().is_some_and(|s| s.ends_with("_web"));
        let rows: Vec<_> = rows.iter().filter(is_web).collect();
        let sum = |field: &str| rows.iter().filter_map(|row| row[field].as_u64()).sum();
        let silent = answer["silent"].as_array().context("no list of nodes")?;
        Ok(Self {
            backends: rows.len(),
            connections: sum("connections"),
            sent: sum("sent_bytes"),
            received: sum("received_bytes"),
            silent: silent.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        })
    }
}
