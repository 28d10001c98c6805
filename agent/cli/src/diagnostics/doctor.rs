//! `overlayd doctor`: checks this host's configuration, kernel, ports and firewall. It works
//! without an agent.

mod check;
mod engine;
mod neighbours;
mod traffic;
mod usage;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::client::API_SOCKET;
use api::client::{Client, ClientError};
use api::error::{Chain, Failure};
use api::types::{Encryption, Problem, Status};
use client::terminal::output::{Io, count};
use codes::{ProblemCode, Severity};
use config::{Config, DEFAULT_RUN_DIR, Firewall, Flags};
use firewall::Interfaces;
use keeper::client::{ClientError as KeeperError, KeeperInfo};
use overlay::kernel::{
    Kernel, MINIMUM_VERSIONS, NftError, ProbeError, TablesError, has_wireguard, host_forwarding,
    installed_versions, neighbour_limits, try_tables,
};
use tokio::time::timeout;

use check::{Check, Outcome, render};
use usage::Usage;

/// Arguments of `overlayd doctor`.
#[derive(Debug, clap::Args)]
pub struct DoctorArgs {
    /// The agent's configuration file [default: /etc/overlayd/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The agent's run directory [default: that of the running agent]
    #[arg(long, value_name = "DIR")]
    run_dir: Option<PathBuf>,
}

pub(crate) async fn doctor(
    client: &Client,
    args: DoctorArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let sockets = fs::read_to_string("/proc/net/unix").unwrap_or_default();
    let run_dir = args.run_dir.or_else(|| other_run_dir(client.socket(), &sockets));
    let client = match &run_dir {
        Some(run_dir) => &Client::new(run_dir.join(API_SOCKET)),
        None => client,
    };
    let flags = Flags { config: args.config, run_dir, ..Flags::default() };
    let mut checks = Vec::new();
    let config = match Config::load(flags) {
        Ok(config) => {
            checks.push(Check::new(Outcome::Good, "settings", settings(&config)));
            let warnings = config::logging::warnings(&config.log).into_iter();
            checks.extend(warnings.map(|text| Check::new(Outcome::Note, "settings", text)));
            config
        }
        Err(error) => {
            checks.push(Check::new(Outcome::Bad, "settings", Chain(&error).to_string()));
            Config::default()
        }
    };
    let root = rustix::process::geteuid().is_root();
    checks.push(user(root));
    let status = agent_status(client).await;
    let running = !matches!(status, Err(ClientError::NotRunning { .. }));
    let is_hung = matches!(status, Err(ClientError::Timeout { .. }));
    let (status, unavailable) = match status {
        Ok(status) => (Some(status), None),
        Err(error) => (None, Some(no_agent(error))),
    };
    checks.extend(unavailable);
    checks.extend(status.iter().flat_map(|status| agent(status, root)));
    let ours = Interfaces::read();
    let keeper = keeper::client::ask(&config.run_dir).await;
    // Check the keeper only if the agent is stopped or hung. A working agent reports keeper
    // failures itself, and restarts the keeper.
    if (!running || is_hung) && has_networks(&config.run_dir, &ours) {
        checks.extend(unsupervised_keeper(&keeper));
    }
    let published = keeper.ok().flatten().is_some_and(|keeper| !keeper.holding.is_empty());
    let usage = Usage::read(client, status.as_ref(), &config, &ours, published).await;
    checks.extend(data_plane(&config, root).await);
    checks
        .extend(encrypted_networks(status.as_ref().and_then(|status| status.encryption.as_ref())));
    checks.push(gossip_port(config.ports.gossip, running));
    checks.push(traffic::forwarding(&host_forwarding(), &usage));
    if root {
        let will_open = config.firewall == Firewall::Integrate
            && status
                .as_ref()
                .map_or(ours.uplinks.is_empty(), |status| !status.problems.iter().any(is_drop));
        checks.extend(traffic::firewalls(&ours, &usage, will_open).await);
    } else {
        checks.push(Check::new(Outcome::Unknown, "firewall", "this check needs root"));
    }
    checks.extend(traffic::conntrack(&config.run_dir, &usage).await);
    checks.extend(neighbours::checks(usage.neighbours, neighbour_limits()));
    checks.extend(engine::checks(&sockets, Path::new("/snap/bin/docker").exists()));
    checks.push(group(&fs::read_to_string("/etc/group").unwrap_or_default()));
    io.answer(&render(&checks))?;
    Ok(checks.iter().any(|check| check.outcome == Outcome::Bad).into())
}

/// Finds the agent's run directory if it is not the configured one: the directory of `--socket`, or
/// that of the only agent listening in this network namespace (`/proc/net/unix`, see proc(5)).
fn other_run_dir(socket: &Path, sockets: &str) -> Option<PathBuf> {
    let default = Path::new(DEFAULT_RUN_DIR).join(API_SOCKET);
    if socket != default {
        return socket.parent().filter(|_| socket.ends_with(API_SOCKET)).map(Path::to_owned);
    }
    let listening = sockets.lines().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace().skip(3);
        fields.next().filter(|flags| *flags == LISTENING)?;
        fields.nth(3).map(Path::new)
    });
    let agents: BTreeSet<_> = listening.filter(|path| path.ends_with(API_SOCKET)).collect();
    let of_overlayd = |path: &&Path| path.with_file_name("keeper.sock").exists();
    match agents.into_iter().filter(of_overlayd).collect::<Vec<_>>()[..] {
        [only] if only != default => only.parent().map(Path::to_owned),
        _ => None,
    }
}

fn settings(config: &Config) -> String {
    match &config.config {
        Some(path) => format!("{} is valid", path.display()),
        None => "no configuration file; using defaults".to_owned(),
    }
}

fn user(root: bool) -> Check {
    if root {
        return Check::new(Outcome::Good, "root", "running as root");
    }
    Check::new(Outcome::Note, "root", "not root: checks that need root are skipped")
        .hint("sudo overlayd doctor")
}

/// The status can be slow on a busy host, so a cheap request first shows whether the agent responds
/// at all.
async fn agent_status(client: &Client) -> Result<Status, ClientError> {
    let timed_out = |after| ClientError::Timeout { after };
    // Ignore an error response, which also shows that the agent is alive.
    drop(timeout(PROBE_TIMEOUT, client.tokens()).await.map_err(|_| timed_out(PROBE_TIMEOUT))?);
    timeout(STATUS_TIMEOUT, client.status()).await.map_err(|_| timed_out(STATUS_TIMEOUT))?
}

fn no_agent(error: ClientError) -> Check {
    if let ClientError::Timeout { .. } = error {
        let text = format!("{error}: its problems are unknown, and endpoints may fail to start");
        return Check::new(Outcome::Note, "agent", text).hint(
            "read `journalctl -u overlayd`; `systemctl restart overlayd` does not interrupt traffic",
        );
    }
    let failure = Failure::from(error);
    let check = Check::new(Outcome::Note, "agent", failure.to_string());
    Check { hint: failure.hint, ..check }
}

fn unsupervised_keeper(keeper: &Result<Option<KeeperInfo>, KeeperError>) -> Option<Check> {
    let state = match keeper {
        Ok(None) => "not running",
        Err(KeeperError::Timeout) => "not responding",
        _ => return None,
    };
    let text = format!("{state}, so this host's endpoints have no DNS or userspace WireGuard");
    Some(Check::new(Outcome::Bad, "keeper", text).hint("systemctl restart overlayd"))
}

/// Lists the agent's problems, errors first. As root, firewall drops are omitted, because `doctor`
/// then checks the firewalls itself and determines which drops matter.
fn agent(status: &Status, root: bool) -> Vec<Check> {
    let of = |problem: &Problem| {
        let is_error = problem.severity.as_deref() == Some(Severity::Error.as_str());
        let text = format!("{}: {}", problem.code, problem.message);
        Check { hint: problem.hint.clone(), ..Check::new(Outcome::bad_if(is_error), "agent", text) }
    };
    let problems = status.problems.iter().filter(|problem| !(root && is_drop(problem)));
    let mut problems: Vec<_> = problems.map(of).collect();
    problems.sort_by_key(|check| check.outcome != Outcome::Bad);
    if problems.len() > PROBLEMS_SHOWN {
        let text = format!("and {}", count(problems.len() - PROBLEMS_SHOWN, "more problem"));
        problems.truncate(PROBLEMS_SHOWN);
        problems.push(Check::new(Outcome::Note, "agent", text).hint("overlayd status"));
    }
    let running = Check::new(Outcome::Good, "agent", format!("running, phase {}", status.phase));
    [vec![running], problems].concat()
}

fn is_drop(problem: &Problem) -> bool {
    problem.code == ProblemCode::FirewallDrops.as_str()
}

/// Whether this host has networks that belong to this run directory, and not to an agent with
/// another one.
fn has_networks(run_dir: &Path, ours: &Interfaces) -> bool {
    let mounts = fs::read_dir(run_dir.join("netns"));
    !ours.uplinks.is_empty() && mounts.is_ok_and(|mut mounts| mounts.next().is_some())
}

/// Probes the kernel and the programs that the data plane needs.
async fn data_plane(config: &Config, root: bool) -> Vec<Check> {
    let there_before = config.run_dir.exists();
    let probed = match Kernel::new(&config.run_dir) {
        Ok(kernel) => {
            let port = config.ports.vxlan;
            let lacks = kernel.probe(port).await;
            [vec![nftables(&lacks).await], kernel_checks(&lacks, port)].concat()
        }
        Err(_) if !root => {
            vec![Check::new(Outcome::Unknown, "data plane", "this check needs root")]
        }
        Err(error) => {
            let text = format!("cannot use {}: {error}", config.run_dir.display());
            vec![Check::new(Outcome::Bad, "run dir", text)]
        }
    };
    if !there_before {
        // Remove the empty directories that the probe created.
        let _ = fs::remove_dir(config.run_dir.join("netns"));
        let _ = fs::remove_dir(&config.run_dir);
    }
    probed
}

/// Checks that `nft` and the kernel accept the rules that the agent writes.
async fn nftables(lacks: &[ProbeError]) -> Check {
    if let Some(lack) = lacks.iter().find(|lack| matches!(lack, ProbeError::NoNft)) {
        return Check::new(Outcome::Bad, "nft", lack.to_string()).hint("apt install nftables");
    }
    if lacks.iter().any(|lack| matches!(lack, ProbeError::NotRoot)) {
        return Check::new(Outcome::Unknown, "nft", "installed; loading the rules needs root");
    }
    loaded_rules(try_tables(&desired::sample_tables()).await, &installed_versions())
}

fn loaded_rules(result: Result<(), TablesError>, versions: &str) -> Check {
    match result {
        Ok(()) => Check::new(Outcome::Good, "nft", format!("the rules load with {versions}")),
        Err(
            error @ (TablesError::Namespace(_) | TablesError::Rejected(_, NftError::Timeout(_))),
        ) => Check::new(Outcome::Unknown, "nft", Chain(&error).to_string()),
        Err(error) => {
            let text = format!("the rules do not load with {versions}: {}", Chain(&error));
            Check::new(Outcome::Bad, "nft", text).hint(format!(
                "overlayd needs at least {MINIMUM_VERSIONS}; if this host has them, check that the kernel's nftables modules are installed"
            ))
        }
    }
}

/// Converts probe errors into checks.
fn kernel_checks(lacks: &[ProbeError], port: u16) -> Vec<Check> {
    let mut checks = Vec::new();
    let not_root = lacks.iter().any(|lack| matches!(lack, ProbeError::NotRoot));
    let find = |wanted: fn(&ProbeError) -> bool| lacks.iter().find(|lack| wanted(lack));

    let vxlan = find(|lack| {
        matches!(lack, ProbeError::NoVxlan(_) | ProbeError::Refused(_) | ProbeError::Namespace(_))
    });
    checks.push(match vxlan {
        Some(lack @ ProbeError::NoVxlan(_)) => {
            Check::new(Outcome::Bad, "vxlan", Chain(lack).to_string()).hint("modprobe vxlan")
        }
        Some(lack) => Check::new(Outcome::Bad, "vxlan", Chain(lack).to_string()),
        None if not_root => Check::new(Outcome::Unknown, "vxlan", "this check needs root"),
        None => Check::new(Outcome::Good, "vxlan", "supported by the kernel"),
    });
    checks.push(match find(|lack| matches!(lack, ProbeError::PortTaken { .. })) {
        None if not_root => Check::new(Outcome::Unknown, "vxlan port", "this check needs root"),
        None => Check::new(
            Outcome::Good,
            "vxlan port",
            format!("{port}/udp is free or used by overlayd"),
        ),
        Some(lack) => Check::new(Outcome::Bad, "vxlan port", lack.to_string())
            .hint("if a stopped agent left networks behind, `overlayd teardown` removes them"),
    });
    checks
}

/// Checks that WireGuard is available. If encrypted networks exist, checks that their tunnels are
/// up and cleartext is blocked.
fn encrypted_networks(encryption: Option<&Encryption>) -> Vec<Check> {
    let subject = "encryption";
    let Some(encryption) = encryption else {
        if has_wireguard() {
            return vec![Check::new(Outcome::Good, subject, "kernel WireGuard is available")];
        }
        // Opening the device fails if the `tun` module is unavailable.
        let device = fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun");
        return vec![match device {
            Ok(_) => Check::new(
                Outcome::Good,
                subject,
                "userspace WireGuard is available (the kernel supports TAP devices)",
            ),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Check::new(Outcome::Unknown, subject, "this check needs root")
            }
            Err(error) => {
                let text = format!(
                    "public paths and encrypted networks cannot work: cannot open /dev/net/tun: {error}"
                );
                Check::new(Outcome::Note, subject, text).hint("modprobe tun")
            }
        }];
    };
    let is_up = encryption.tunnels.iter().all(|tunnel| tunnel.handshake_seconds.is_some());
    let tunnels = if is_up {
        Check::new(Outcome::Good, subject, client::tunnels(encryption))
    } else {
        Check::new(Outcome::Bad, subject, client::tunnels(encryption)).hint("overlayd status")
    };
    let to = ("127.0.0.1", encryption.inner_port);
    let sent = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.send_to(&[0; 8], to));
    let clear = match sent {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Check::new(
            Outcome::Good,
            "cleartext",
            "unencrypted frames of encrypted networks are blocked",
        ),
        _ => Check::new(
            Outcome::Bad,
            "cleartext",
            "an unencrypted test frame for an encrypted network was not blocked",
        )
        .hint("overlayd verify --repair"),
    };
    vec![tunnels, clear]
}

fn gossip_port(port: u16, running: bool) -> Check {
    // Fall back to IPv4 on a host without IPv6.
    let any = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
    let bound = UdpSocket::bind(&any.map(|address| SocketAddr::new(address, port))[..]);
    match bound {
        Ok(_) if running => Check::new(
            Outcome::Note,
            "gossip port",
            format!("{port}/udp is free, although an agent is running"),
        )
        .hint("the node may not be in a cluster yet, or may listen on another port: overlayd status"),
        Ok(_) => Check::new(Outcome::Good, "gossip port", format!("{port}/udp is free")),
        Err(_) if running => {
            Check::new(Outcome::Good, "gossip port", format!("{port}/udp is in use, and an agent is running"))
        }
        Err(error) => Check::new(Outcome::Bad, "gossip port", format!("{port}/udp: {error}")).hint(
            format!("`ss -lunp sport = :{port}` shows the process that uses it; `ports.gossip` sets another port"),
        ),
    }
}

fn group(groups: &str) -> Check {
    if groups.lines().any(|line| line.starts_with("overlayd:")) {
        let text =
            "members of group `overlayd` can use the API, which is equivalent to root access";
        return Check::new(Outcome::Good, "group", text);
    }
    Check::new(
        Outcome::Note,
        "group",
        "group `overlayd` does not exist, so only root can use the API",
    )
    .hint("to allow other users, run `groupadd --system overlayd` and restart the agent")
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const PROBLEMS_SHOWN: usize = 10;
/// The flags of a socket that accepts connections.
const LISTENING: &str = "00010000";

#[cfg(test)]
mod tests {
    use overlay::forwarding::ForwardingMode::{self, Off, Unrestricted};
    use overlay::forwarding::HostForwarding;

    use client::fixtures;

    use super::*;

    fn forwarding(ipv4: ForwardingMode, ipv6: ForwardingMode) -> Check {
        let mut settings = HostForwarding::default();
        (settings.ipv4.mode, settings.ipv6.mode) = (ipv4, ipv6);
        traffic::forwarding(&settings, &Usage::default())
    }

    #[tokio::test]
    async fn findings_come_with_what_to_do() {
        let lacks = [
            ProbeError::NoNft,
            ProbeError::PortTaken { port: 7948, owner: "python3 (pid 7)".into() },
        ];
        let mut checks = [vec![user(true)], agent(&fixtures::with_problems(), true)].concat();
        checks.push(nftables(&lacks).await);
        checks.extend(kernel_checks(&lacks, 7948));
        checks.push(forwarding(Off, Unrestricted));
        checks.push(group("root:x:0:\n"));
        insta::assert_snapshot!("doctor_findings", render(&checks));
    }

    #[test]
    fn a_healthy_host_passes() {
        let mut checks = [vec![user(true)], agent(&fixtures::status(), true)].concat();
        checks.push(loaded_rules(Ok(()), MINIMUM_VERSIONS));
        checks.extend(kernel_checks(&[], 7948));
        checks.push(forwarding(Unrestricted, Unrestricted));
        checks.push(group("root:x:0:\noverlayd:x:999:\n"));
        insta::assert_snapshot!("doctor_good", render(&checks));
    }

    #[test]
    fn only_the_agents_errors_are_bad() {
        let is_bad = |problem: Problem, root| {
            let mut problems = vec![Problem::new(ProblemCode::Flapping, "h2"); 2 * PROBLEMS_SHOWN];
            problems.push(problem);
            let checks = agent(&Status { problems, ..fixtures::status() }, root);
            checks.iter().any(|check| check.outcome == Outcome::Bad)
        };
        let problem = |code| Problem::new(code, "");
        assert!(is_bad(problem(ProblemCode::TunnelBlocked), true));
        assert!(!is_bad(problem(ProblemCode::FewManagers), true));
        assert!(is_bad(problem(ProblemCode::FirewallDrops), false));
        assert!(!is_bad(problem(ProblemCode::FirewallDrops), true), "root has its own check");
    }

    #[test]
    fn a_keeper_that_is_absent_or_hangs_is_bad() {
        for keeper in [Ok(None), Err(KeeperError::Timeout)] {
            assert_eq!(unsupervised_keeper(&keeper).map(|check| check.outcome), Some(Outcome::Bad));
        }
        assert!(unsupervised_keeper(&Err(KeeperError::Closed)).is_none());
    }

    #[test]
    fn an_agent_is_found_where_it_listens() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let api = dir.path().join(API_SOCKET);
        fs::write(dir.path().join("keeper.sock"), "").expect("a file in it");
        let default = Path::new(DEFAULT_RUN_DIR).join(API_SOCKET);
        let listens = |flags: &str| {
            let header = "Num RefCount Protocol Flags Type St Inode Path\n0: 2 0 00010000 1 1 9\n";
            format!("{header}0: 00000002 00000000 {flags} 0001 01 42 {}\n", api.display())
        };
        let found = |socket: &Path, flags| other_run_dir(socket, &listens(flags));
        assert_eq!(found(&default, LISTENING).as_deref(), Some(dir.path()));
        assert_eq!(found(&default, "00000000"), None, "a client of it");
        assert_eq!(found(Path::new("/r/api.sock"), LISTENING).as_deref(), Some(Path::new("/r")));
        assert_eq!(found(Path::new("/r/other"), LISTENING), None);
    }

    #[tokio::test]
    async fn root_only_checks_are_unknown_without_root() {
        let lacks = [ProbeError::NotRoot];
        let checks = [vec![nftables(&lacks).await], kernel_checks(&lacks, 7948)].concat();
        assert!(checks.iter().all(|check| check.outcome == Outcome::Unknown), "{checks:?}");
    }
}
