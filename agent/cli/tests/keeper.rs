//! Tests the keeper as a separate process: its lifecycle, and the ports that it holds against other
//! servers. Each test runs in its own network namespace.
#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use gossip::service::Protocol;
use keeper::client::{self, KeeperInfo, KeeperIntent, KeeperStatus, Options};
use keeper::ports::{HoldFailure, HostPort};
use nix::sched::{CloneFlags, unshare};
use rustix::process::{Pid, PidfdFlags, Signal, getsid, pidfd_open, pidfd_send_signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Runs a test in a new network namespace with `lo` up.
fn inside<F: Future<Output = ()>>(test: impl FnOnce(RunDir) -> F + Send + 'static) {
    assert!(rustix::process::geteuid().is_root(), "creating a network namespace needs root");
    let run = move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        // Threads and processes started from this thread inherit the namespace.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().unwrap();
        runtime.block_on(async {
            let _ends = KeeperGuard(dir.path());
            test(RunDir(dir.path().to_owned())).await;
        });
    };
    if let Err(panic) = thread::spawn(run).join() {
        std::panic::resume_unwind(panic);
    }
}

/// Stops the keeper of a run directory on drop, even if the test fails.
struct KeeperGuard<'a>(&'a Path);

impl Drop for KeeperGuard<'_> {
    fn drop(&mut self) {
        let run_dir = self.0.to_owned();
        let stop = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(client::stop(&run_dir)).unwrap();
        };
        // Use a new thread, because a Tokio runtime cannot block on another runtime's thread.
        thread::spawn(stop).join().unwrap();
    }
}

/// The run dir of a test.
struct RunDir(std::path::PathBuf);

impl RunDir {
    /// Starts the agent's keeper client, which launches a keeper if none runs.
    fn agent(&self, intent: Option<KeeperIntent>) -> Agent {
        self.agent_with(OVERLAYD, intent)
    }

    /// Like `agent`, with `program` as the keeper.
    fn agent_with(&self, program: &str, intent: Option<KeeperIntent>) -> Agent {
        let (intent, wanted) = watch::channel(intent.map(Arc::new));
        let (publish, status) = watch::channel(Arc::default());
        let cancel = CancellationToken::new();
        let options =
            Options { program: program.into(), ..Options::new(self.0.clone(), None, false) };
        let task = tokio::spawn(client::run(options, wanted, publish, cancel.clone()));
        Agent { intent, status, cancel, task }
    }

    async fn keeper(&self) -> Option<KeeperInfo> {
        client::ask(&self.0).await.unwrap()
    }

    async fn kill_keeper(&self) {
        let keeper = self.keeper().await.expect("there is one");
        let pid = Pid::from_raw(keeper.pid.try_into().unwrap()).unwrap();
        let process = pidfd_open(pid, PidfdFlags::empty()).unwrap();
        pidfd_send_signal(process, Signal::KILL).unwrap();
    }
}

struct Agent {
    intent: watch::Sender<Option<Arc<KeeperIntent>>>,
    status: watch::Receiver<Arc<KeeperStatus>>,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

impl Agent {
    async fn until(&mut self, condition: impl FnMut(&Arc<KeeperStatus>) -> bool) {
        let mut status = self.status.clone();
        let met = timeout(Duration::from_secs(60), status.wait_for(condition)).await;
        assert!(met.is_ok_and(|met| met.is_ok()), "not in time: {:?}", self.status.borrow());
    }

    async fn holds(&mut self, ports: &[HostPort]) {
        let ports: BTreeSet<_> = ports.iter().copied().collect();
        self.until(|status| status.connected && status.held == ports).await;
    }

    fn want(&self, ports: &[HostPort]) {
        self.intent.send_replace(Some(Arc::new(intent_with(ports))));
    }

    async fn die(self) {
        self.cancel.cancel();
        self.task.await.unwrap();
    }
}

const OVERLAYD: &str = env!("CARGO_BIN_EXE_overlayd");
const TCP: HostPort = HostPort { protocol: Protocol::Tcp, port: 8080, address: None };
const UDP: HostPort = HostPort { protocol: Protocol::Udp, port: 5353, address: None };

fn intent_with(ports: &[HostPort]) -> KeeperIntent {
    KeeperIntent { ports: ports.iter().copied().collect(), ..KeeperIntent::default() }
}

/// Whether both ports are reserved: other servers cannot bind them, and clients are refused.
fn are_held() -> bool {
    let taken = |kind: Option<ErrorKind>| kind == Some(ErrorKind::AddrInUse);
    let tcp = ["127.0.0.1", "0.0.0.0", "::1", "::"]
        .map(|address| TcpListener::bind((address, TCP.port)).err().map(|error| error.kind()));
    let udp = ["127.0.0.1", "0.0.0.0", "::1", "::"]
        .map(|address| UdpSocket::bind((address, UDP.port)).err().map(|error| error.kind()));
    let refused = |address: &str| {
        let client = TcpStream::connect((address, TCP.port));
        client.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    tcp.into_iter().chain(udp).all(taken) && refused("127.0.0.1") && refused("::1")
}

#[test]
#[ignore = "needs root"]
fn a_keeper_outlives_the_agent_that_started_it_and_the_next_one_finds_it() {
    inside(|run_dir| async move {
        let mut first = run_dir.agent(Some(intent_with(&[])));
        first.until(|status| status.connected).await;
        let keeper = run_dir.keeper().await.expect("the agent started it");
        assert_ne!(keeper.pid, std::process::id());
        let log = run_dir.0.join("keeper.log").metadata().unwrap();
        assert_eq!(log.permissions().mode() & 0o777, 0o600);
        assert!(log.len() > 0, "it says that it serves");
        let pid = Pid::from_raw(keeper.pid.try_into().unwrap()).unwrap();
        assert_eq!(getsid(Some(pid)).unwrap(), pid, "it has a session of its own");

        first.die().await;
        let mut second = run_dir.agent(Some(intent_with(&[])));
        second.until(|status| status.connected).await;
        assert_eq!(run_dir.keeper().await, Some(keeper));
        second.die().await;

        assert!(client::stop(&run_dir.0).await.unwrap());
        let state = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
        assert!(state.is_err() || state.is_ok_and(|text| text.contains(") Z ")), "it has ended");
        assert!(!client::stop(&run_dir.0).await.unwrap());
    });
}

#[test]
#[ignore = "needs root"]
fn a_program_that_is_no_keeper_is_an_error_in_the_status() {
    inside(|run_dir| async move {
        let mut agent = run_dir.agent_with("/bin/false", Some(intent_with(&[])));
        let ended = |status: &Arc<KeeperStatus>| {
            status.error.as_ref().is_some_and(|error| error.contains("exited during startup"))
        };
        agent.until(ended).await;
        assert!(!agent.status.borrow().connected);
        agent.die().await;
    });
}

#[test]
#[ignore = "needs root"]
fn ports_are_held_while_the_agent_is_dead_and_let_go_when_the_next_one_does_not_want_them() {
    inside(|run_dir| async move {
        let mut first = run_dir.agent(Some(intent_with(&[TCP, UDP])));
        first.holds(&[TCP, UDP]).await;
        assert!(are_held());
        first.die().await;
        assert!(are_held(), "without an agent");

        // An agent without an intent yet changes nothing.
        let mut second = run_dir.agent(None);
        second.holds(&[TCP, UDP]).await;
        assert!(are_held());
        second.want(&[UDP]);
        second.holds(&[UDP]).await;
        TcpListener::bind(("127.0.0.1", TCP.port)).expect("it is free");
        UdpSocket::bind(("127.0.0.1", UDP.port)).expect_err("it is not");
        second.die().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_busy_port_is_reported_with_its_owner_and_bound_once_free() {
    inside(|run_dir| async move {
        let server = TcpListener::bind(("0.0.0.0", TCP.port)).unwrap();
        let mut agent = run_dir.agent(Some(intent_with(&[TCP, UDP])));
        let own = format!("(pid {})", std::process::id());
        let by_us =
            |why: &HoldFailure| matches!(why, HoldFailure::Taken { by } if by.ends_with(&own));
        agent.until(|status| status.refused.get(&TCP).is_some_and(by_us)).await;
        agent.holds(&[UDP]).await;
        assert!(agent.status.borrow().error.is_none(), "one port is no trouble of the keeper");

        drop(server);
        // The port must be retried after 2 s, before the periodic check at 10 s. Time is counted in
        // ticks on the client's thread, so a stall of the machine adds only one tick.
        let ticks = tokio::spawn(async {
            for _ in 0..800 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        agent.holds(&[TCP, UDP]).await;
        assert!(!ticks.is_finished(), "the port was not retried before the periodic check");
        assert!(agent.status.borrow().refused.is_empty());
        assert!(are_held());

        // A busy port is no longer reported once it leaves the intent.
        let server = UdpSocket::bind(("127.0.0.1", 9999)).unwrap();
        let third = HostPort { port: 9999, ..UDP };
        agent.want(&[third]);
        agent.until(|status| status.refused.get(&third).is_some_and(by_us)).await;
        agent.want(&[]);
        agent.until(|status| status.refused.is_empty() && status.held.is_empty()).await;
        drop(server);
        agent.die().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_killed_keeper_is_replaced_and_rebinds_the_free_ports() {
    inside(|run_dir| async move {
        let mut agent = run_dir.agent(Some(intent_with(&[TCP, UDP])));
        agent.holds(&[TCP, UDP]).await;
        agent.die().await;
        run_dir.kill_keeper().await;
        let server = timeout(Duration::from_secs(60), async {
            // The kernel closes a killed process's sockets asynchronously.
            loop {
                match TcpListener::bind(("0.0.0.0", TCP.port)) {
                    Ok(server) => break server,
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            }
        });
        let server = server.await.expect("nobody holds it any more");
        let mut agent = run_dir.agent(Some(intent_with(&[TCP, UDP])));
        agent.until(|status| status.refused.contains_key(&TCP)).await;
        agent.holds(&[UDP]).await;
        drop(server);
        agent.holds(&[TCP, UDP]).await;

        // A running agent replaces a killed keeper.
        run_dir.kill_keeper().await;
        agent.until(|status| !status.connected).await;
        agent.holds(&[TCP, UDP]).await;
        assert!(are_held());
        agent.die().await;
    });
}

#[test]
#[ignore = "needs root"]
fn busy_ports_are_reported_without_a_keeper() {
    inside(|run_dir| async move {
        let mut agent = run_dir.agent_with("/nowhere/overlayd", Some(intent_with(&[TCP, UDP])));
        agent.until(|status| status.error.is_some()).await;
        assert!(agent.status.borrow().refused.is_empty(), "nobody has them");
        let server = TcpListener::bind(("0.0.0.0", TCP.port)).expect("nobody holds it");
        agent.until(|status| status.refused.keys().eq([&TCP])).await;
        drop(server);
        agent.until(|status| status.refused.is_empty()).await;
        agent.die().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_port_can_switch_between_one_address_and_the_wildcard() {
    inside(|run_dir| async move {
        let at = |address: &str| HostPort { address: Some(address.parse().unwrap()), ..TCP };
        let elsewhere = at("192.0.2.9");
        let mut agent = run_dir.agent(Some(intent_with(&[at("127.0.0.1"), at("::1"), elsewhere])));
        agent.holds(&[at("127.0.0.1"), at("::1")]).await;
        assert!(agent.status.borrow().refused.is_empty(), "an address elsewhere is no trouble");
        TcpListener::bind(("127.0.0.2", TCP.port)).expect("another address");
        agent.want(&[TCP]);
        agent.holds(&[TCP]).await;
        agent.want(&[at("127.0.0.1")]);
        agent.holds(&[at("127.0.0.1")]).await;
        agent.die().await;
    });
}

#[test]
#[ignore = "needs root"]
fn thousands_of_ports_are_held_at_once() {
    inside(|run_dir| async move {
        let ports: Vec<_> = (10_000..13_000)
            .flat_map(|port| [HostPort { port, ..TCP }, HostPort { port, ..UDP }])
            .collect();
        let begun = Instant::now();
        let mut agent = run_dir.agent(Some(intent_with(&ports)));
        agent.holds(&ports).await;
        eprintln!("{} ports are held after {:?}", ports.len(), begun.elapsed());
        let answer = client::ask(&run_dir.0).await.unwrap().expect("it runs");
        assert_eq!(answer.holding.len(), ports.len());
        agent.die().await;
        let mut agent = run_dir.agent(None);
        agent.holds(&ports).await;
        agent.want(&[]);
        agent.holds(&[]).await;
        agent.die().await;
    });
}
