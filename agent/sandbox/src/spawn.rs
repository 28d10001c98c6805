//! The `overlayd run` process: starts the helper, attaches it, and supervises the command until it
//! exits.

use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::types::{AttachRequest, DrainEndpointRequest, Endpoint};
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::time::timeout;

use super::checks::Checks;
use super::exec::execute;
use super::reaper::Reaper;
use super::signals::{SignalEvent, Signals};
use super::{FAILED, Names, Report, StartMessage};

/// The result of `overlayd run`.
#[derive(Debug)]
pub struct RunOutcome {
    /// The command's exit code, 128 + n if signal n ended it, or 125 to 127 if it did not run.
    pub exit: u8,
    /// Why it did not run.
    pub failure: Option<Failure>,
}

/// Runs `command` in a sandbox with one endpoint per request, waits for it to exit, and terminates
/// the processes that it left behind. If the command is a backend, the first SIGTERM stops new
/// connections, and is forwarded after a delay of `drain`. Needs root.
///
/// Call it on the process's first thread: the command dies when the thread that started it does.
///
/// # Errors
/// Overlayd failed; nothing is left behind.
pub async fn run(
    client: &Client,
    requests: Vec<AttachRequest>,
    drain: Duration,
    names: &Names,
    command: &[OsString],
) -> anyhow::Result<RunOutcome> {
    if !geteuid().is_root() {
        return Err(Failure::new("`overlayd run` needs root")
            .because_of("creating a network namespace requires root privileges")
            .hint("use sudo")
            .into());
    }
    let signals = Signals::take()?;
    // `reaper` is declared before `helper`, so that `reaper` is dropped last.
    let mut reaper = Reaper::new()?;
    let mut helper = Helper::start(names, command)?;
    let prepared = async {
        match helper.report().await? {
            Some(Report::Ready) => {}
            Some(failed) => return Ok(Err(failed)),
            None => return Err(early_end()),
        }
        reaper.start_watchdog(helper.child.id()).map_err(|error| {
            Failure::new("cannot start the sandbox's watchdog process").because_of(error)
        })?;
        // The command still runs if this fails. Its endpoint's health then reports that checks
        // cannot run.
        let checks = Checks::listen(client.socket(), helper.child.id()).ok();
        let endpoints = attach(client, helper.child.id(), requests).await?;
        // If the agent has just stopped, DNS still resolves the host name.
        let addresses = hostname_addresses(client, &endpoints).await.unwrap_or_default();
        helper.go(endpoints.first(), addresses).await?;
        match helper.report().await? {
            Some(failed) => {
                detach(client, &endpoints).await;
                Ok(Err(failed))
            }
            None => Ok(Ok((endpoints, checks))),
        }
    };
    // Cancelling `prepared` during a request is safe: the helper exits, and the agent removes its
    // endpoints.
    let prepared = tokio::select! {
        // If both are ready, the command has started, and the signal must be forwarded to it.
        biased;
        prepared = prepared => prepared,
        signal = ending_signal(&signals) => {
            return Ok(RunOutcome { exit: 128 + signal?.as_raw() as u8, failure: None });
        }
    };
    match prepared? {
        Ok((endpoints, checks)) => {
            let checking = async {
                match (&checks, endpoints.first()) {
                    (Some(checks), Some(endpoint)) => checks.serve(&endpoint.id).await,
                    _ => std::future::pending().await,
                }
            };
            let drained = async {
                let all = endpoints.iter().map(|e| DrainEndpointRequest { endpoint: e.id.clone() });
                let all: Vec<_> = all.collect();
                let draining = join_all(all.iter().map(|request| client.drain_endpoint(request)));
                // Draining is skipped if the agent is unavailable.
                let drained = timeout(DRAIN_DEADLINE, draining).await.unwrap_or_default();
                if drained.iter().flatten().any(|drained| drained.grace_ms > 0) {
                    tokio::time::sleep(drain).await;
                }
            };
            let command = helper.child.id();
            let is_awaited = |pid| pid == command || checks.as_ref().is_some_and(|c| c.awaits(pid));
            let status = tokio::select! {
                status = helper.wait(&signals, drained, || reaper.reap(is_awaited)) => status?,
                never = checking => match never {},
            };
            drop(checks);
            // Terminates what the command left behind.
            drop(reaper);
            detach(client, &endpoints).await;
            Ok(RunOutcome { exit: exit_code(status), failure: None })
        }
        Err(report) => Ok(not_run(report)),
    }
}

/// Replaces this process with `command`, without a sandbox. Returns only if that fails.
pub fn run_here(command: &[OsString]) -> RunOutcome {
    not_run(execute(command))
}

/// The helper process, which later executes the command. It is killed and reaped when dropped.
struct Helper {
    child: Child,
    go: Option<pipe::Sender>,
    reports: BufReader<pipe::Receiver>,
}

impl Helper {
    fn start(names: &Names, command: &[OsString]) -> anyhow::Result<Self> {
        let (go_read, go_write) = inherited_pipe(PipeEnd::Read)?;
        let (report_read, report_write) = inherited_pipe(PipeEnd::Write)?;
        let child = Command::new("/proc/self/exe")
            .arg("sandbox-exec")
            .arg(format!("--parent={}", std::process::id()))
            .arg(format!("--go={}", go_read.as_raw_fd()))
            .arg(format!("--report={}", report_write.as_raw_fd()))
            .args(names.arguments())
            .arg("--")
            .args(command)
            .spawn()
            .map_err(|error| Failure::new("cannot start the sandbox's helper").because_of(error))?;
        // Close the child's ends here, or the pipes would never report EOF.
        drop((go_read, report_write));
        let reports = pipe::Receiver::from_owned_fd(report_read)?;
        let go = pipe::Sender::from_owned_fd(go_write)?;
        Ok(Self { child, go: Some(go), reports: BufReader::new(reports) })
    }

    /// The next report; `None` once the helper has executed the command or exited.
    async fn report(&mut self) -> anyhow::Result<Option<Report>> {
        let mut line = String::new();
        self.reports.read_line(&mut line).await?;
        if line.is_empty() { Ok(None) } else { Ok(Some(serde_json::from_str(&line)?)) }
    }

    async fn go(
        &mut self,
        endpoint: Option<&Endpoint>,
        addresses: Vec<IpAddr>,
    ) -> anyhow::Result<()> {
        let hostname = match endpoint {
            Some(endpoint) => hostname(endpoint),
            None => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        };
        let go = StartMessage {
            hostname,
            addresses,
            endpoint: endpoint.map(|endpoint| endpoint.id.clone()),
        };
        let mut line = serde_json::to_vec(&go)?;
        line.push(b'\n');
        let mut pipe = self.go.take().expect("the start message is sent once");
        pipe.write_all(&line).await.map_err(|_| early_end())
    }

    /// Waits for the command to exit and forwards signals to it. The first SIGTERM is delayed until
    /// `drained` completes or a second SIGTERM arrives.
    async fn wait(
        &mut self,
        signals: &Signals,
        drained: impl Future<Output = ()>,
        mut reap_orphans: impl FnMut(),
    ) -> io::Result<ExitStatus> {
        let mut got_sigterm = false;
        let mut is_draining = false;
        tokio::pin!(drained);
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            tokio::select! {
                // cancel-safe: a signal is read only when it is returned
                arrived = signals.next() => match arrived? {
                    SignalEvent::PassOn(Signal::TERM) if !got_sigterm => (got_sigterm, is_draining) = (true, true),
                    SignalEvent::PassOn(signal) => {
                        is_draining &= signal != Signal::TERM;
                        self.send(signal);
                    }
                    SignalEvent::Child => reap_orphans(),
                    SignalEvent::Shared(_) => {}
                },
                // cancel-safe: the pinned future keeps its progress
                () = &mut drained, if is_draining => {
                    is_draining = false;
                    self.send(Signal::TERM);
                }
            }
        }
    }

    fn send(&self, signal: Signal) {
        // The child is not reaped yet, so its pid cannot have been reused. It may have exited.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // Both calls do nothing if the child has already been reaped.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for a termination signal.
async fn ending_signal(signals: &Signals) -> io::Result<Signal> {
    loop {
        match signals.next().await? {
            SignalEvent::PassOn(signal) | SignalEvent::Shared(signal) if signal != Signal::CONT => {
                return Ok(signal);
            }
            _ => {}
        }
    }
}

/// Which end the helper inherits.
enum PipeEnd {
    Read,
    Write,
}

/// A pipe of which one end is inherited by the next program that is started.
fn inherited_pipe(inherited: PipeEnd) -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = io::pipe()?;
    let read = OwnedFd::from(read);
    let write = OwnedFd::from(write);
    let end = match inherited {
        PipeEnd::Read => &read,
        PipeEnd::Write => &write,
    };
    rustix::io::fcntl_setfd(end, rustix::io::FdFlags::empty())?;
    Ok((read, write))
}

/// Derives a host name from the endpoint's name (at most 64 bytes, `sethostname(2)`).
fn hostname(endpoint: &Endpoint) -> String {
    let mut name = endpoint.name.clone();
    while name.len() > 64 {
        name.pop();
    }
    name
}

/// The addresses that the sandbox's host name resolves to. As in a container, they include an IPv6
/// address only if its network asks for that.
async fn hostname_addresses(
    client: &Client,
    endpoints: &[Endpoint],
) -> Result<Vec<IpAddr>, Failure> {
    let mut addresses = Vec::new();
    for endpoint in endpoints {
        let network = client.network_summary(&endpoint.network).await?.network;
        let omits_ipv6 = network.ipv4_only_hostname && endpoint.ips.iter().any(IpAddr::is_ipv4);
        addresses.extend(endpoint.ips.iter().copied().filter(|ip| ip.is_ipv4() || !omits_ipv6));
    }
    Ok(addresses)
}

/// Attaches the process's sandbox to each network in order. If one fails, none stays attached.
async fn attach(
    client: &Client,
    pid: u32,
    requests: Vec<AttachRequest>,
) -> Result<Vec<Endpoint>, Failure> {
    let mut endpoints = Vec::new();
    for request in requests {
        match client.attach(&AttachRequest { pid: Some(pid), ..request }).await {
            Ok(endpoint) => endpoints.push(endpoint),
            Err(error) => {
                detach(client, &endpoints).await;
                return Err(error.into());
            }
        }
    }
    Ok(endpoints)
}

/// Detaches immediately, so that the endpoints' names are free when `run` returns. Errors are
/// ignored, because the agent also detaches them once it sees the process exit.
async fn detach(client: &Client, endpoints: &[Endpoint]) {
    let detaching = join_all(endpoints.iter().map(|endpoint| client.detach(&endpoint.id)));
    let _ = timeout(DETACH_DEADLINE, detaching).await;
}

fn not_run(report: Report) -> RunOutcome {
    match report {
        Report::Failed { exit, what, why, hint } => {
            let failure = Failure { causes: why.into_iter().collect(), hint, ..Failure::new(what) };
            RunOutcome { exit, failure: Some(failure) }
        }
        Report::Ready => RunOutcome { exit: FAILED, failure: Some(early_failure()) },
    }
}

fn early_end() -> anyhow::Error {
    early_failure().into()
}

fn early_failure() -> Failure {
    Failure::new("the sandbox's helper process exited before it started the command")
        .hint("it was probably killed; check `dmesg` for the out-of-memory killer")
}

/// The exit code as a shell reports it.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED)
}

const DETACH_DEADLINE: Duration = Duration::from_secs(5);
const DRAIN_DEADLINE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exit_code_is_what_a_shell_reports() {
        assert_eq!(exit_code(ExitStatus::from_raw(0)), 0);
        assert_eq!(exit_code(ExitStatus::from_raw(7 << 8)), 7);
        assert_eq!(exit_code(ExitStatus::from_raw(9)), 137);
    }
}
