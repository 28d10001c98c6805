//! A wireguard-go tunnel between two hosts, without VXLAN, a bridge or sandboxes.
//!
//! `OVERLAYD_BENCH_WIREGUARD_GO` is the path of a current wireguard-go. The installed one is not
//! used: Debian 12's has no offloads.

use std::ffi::{OsStr, OsString};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use integration::{Job, Lab, eventually};

/// The program's path. If there is none, prints that it is not measured.
pub(crate) fn program() -> Option<OsString> {
    let program = std::env::var_os("OVERLAYD_BENCH_WIREGUARD_GO");
    if program.is_none() {
        println!("Not measured: wireguard-go, which integration/bench.sh downloads.\n");
    }
    program
}

/// The name and version that the program prints.
pub(crate) fn version(program: &OsStr) -> Result<String> {
    first_line(Command::new(program).arg("--version"))
        .context("OVERLAYD_BENCH_WIREGUARD_GO must be the absolute path of wireguard-go")
}

/// A tunnel between hosts 1 and 2, until it is dropped.
pub(crate) struct Tunnel {
    _ends: [Process; 2],
}

impl Tunnel {
    /// Pins each host's process to its entry of `cores`, and waits until the tunnel is up.
    pub(crate) fn start(lab: &Lab, program: &OsStr, cores: [usize; 2]) -> Result<Self> {
        let key = || first_line(Command::new("wg").arg("genkey"));
        let (first, second) = (key()?, key()?);
        let ends = [
            start_process(lab, program, 1, cores[0], &first, &second)?,
            start_process(lab, program, 2, cores[1], &second, &first)?,
        ];
        eventually("the wireguard-go tunnel is up", Duration::from_secs(10), || {
            lab.host(1).exec(&["ping", "-n", "-c", "1", "-W", "1", &Self::address(2)])
        })?;
        Ok(Self { _ends: ends })
    }

    /// A host's address inside the tunnel.
    pub(crate) fn address(host: usize) -> String {
        format!("10.99.0.{host}")
    }
}

/// A running wireguard-go. Dropping it kills the process and removes its control socket.
struct Process {
    _job: Job,
    socket: String,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
    }
}

/// Starts wireguard-go on host 1 or 2. Both keys are private keys.
fn start_process(
    lab: &Lab,
    program: &OsStr,
    number: usize,
    core: usize,
    key: &str,
    peer_key: &str,
) -> Result<Process> {
    let (host, peer) = (lab.host(number), 3 - number);
    // The control socket is named after the device, and all namespaces share its directory.
    let device = format!("ovt-wg{}-{number}", std::process::id());
    // Go sizes its thread pools at the start, so the process is pinned before that.
    let mut command = host.command("taskset");
    command.args(["--cpu-list", &core.to_string()]);
    command.arg(program).args(["--foreground", &device]);
    let socket = format!("/run/wireguard/{device}.sock");
    let running = Process { _job: host.spawn_command(command)?, socket };
    eventually("wireguard-go listens", Duration::from_secs(10), || {
        // wg deletes a control socket that is not listening yet, and wireguard-go then exits.
        Ok(UnixStream::connect(&running.socket)?)
    })?;
    let [local, remote] = [number, peer].map(Tunnel::address);
    // At this MTU the datagrams fill the underlay's 1,500 bytes.
    let script = format!(
        "echo {key} | wg set {device} listen-port 51820 private-key /dev/stdin \
           peer $(echo {peer_key} | wg pubkey) allowed-ips {remote}/32 endpoint {}:51820 \
         && ip addr add {local}/24 dev {device} && ip link set {device} mtu 1440 up",
        lab.host(peer).address(),
    );
    host.exec(&["sh", "-c", &script])?;
    Ok(running)
}

/// Runs a command and returns the first line of its output.
fn first_line(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let text = String::from_utf8(output.stdout)?;
    let line = text.lines().next().with_context(|| format!("{command:?} printed nothing"))?;
    Ok(line.to_owned())
}
