//! `overlayd doctor`: checks this host's configuration, kernel, ports and firewall. It works without an agent.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use api::client::API_SOCKET;
use api::client::{Client, ClientError};
use api::error::{Chain, Failure};
use api::types::{Encryption, Status};
use config::{Config, DEFAULT_RUN_DIR, Flags};
use firewall::BlockingChain;
use overlay::forwarding::{ForwardingMode, HostForwarding};
use overlay::kernel::{
    Kernel, MINIMUM_VERSIONS, NftError, ProbeError, TablesError, has_wireguard, host_forwarding,
    installed_versions, try_tables,
};

use super::status;
use crate::terminal::output::{Io, count};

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

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    /// The check passed.
    Good,
    /// The check found something that may matter.
    Note,
    /// overlayd cannot work until this is fixed.
    Bad,
    /// The check could not run.
    Unknown,
}

/// One check.
#[derive(Clone, Debug)]
struct Check {
    outcome: Outcome,
    subject: &'static str,
    text: String,
    hint: Option<String>,
}

impl Check {
    fn new(outcome: Outcome, subject: &'static str, text: impl Into<String>) -> Self {
        Self { outcome, subject, text: text.into(), hint: None }
    }

    fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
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
    let status = client.status().await;
    let running = !matches!(status, Err(ClientError::NotRunning { .. }));
    let encryption = status.as_ref().ok().and_then(|status| status.encryption.clone());
    checks.push(agent(status));
    checks.extend(data_plane(&config, root).await);
    checks.extend(encrypted_networks(encryption.as_ref()));
    checks.push(gossip_port(config.ports.gossip, running));
    checks.push(forwarding(&host_forwarding()));
    checks.push(firewalls(root).await);
    checks.push(group(&fs::read_to_string("/etc/group").unwrap_or_default()));
    io.answer(&render(&checks))?;
    Ok(checks.iter().any(|check| check.outcome == Outcome::Bad).into())
}

/// Finds the agent's run directory if it is not the configured one: the directory of `--socket`, or that of the only agent
/// listening in this network namespace (`/proc/net/unix`, see proc(5)).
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

fn agent(status: Result<Status, ClientError>) -> Check {
    match status {
        Ok(status) if status.problems.is_empty() => {
            Check::new(Outcome::Good, "agent", format!("running, phase {}", status.phase))
        }
        Ok(status) => Check::new(
            Outcome::Note,
            "agent",
            format!("running, reports {}", count(status.problems.len(), "problem")),
        )
        .hint("overlayd status"),
        Err(error) => {
            let failure = Failure::from(error);
            let check = Check::new(Outcome::Note, "agent", failure.to_string());
            Check { hint: failure.hint, ..check }
        }
    }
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
        // They are empty: nothing was made here but the directories.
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

/// Checks that WireGuard is available. If encrypted networks exist, checks that their tunnels are up and cleartext is blocked.
fn encrypted_networks(encryption: Option<&Encryption>) -> Vec<Check> {
    let subject = "encryption";
    let Some(encryption) = encryption else {
        if has_wireguard() {
            return vec![Check::new(Outcome::Good, subject, "kernel WireGuard is available")];
        }
        // it cannot be opened without the module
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
                    "encrypted networks are unavailable: cannot open /dev/net/tun: {error}"
                );
                Check::new(Outcome::Note, subject, text).hint("modprobe tun")
            }
        }];
    };
    let is_up = encryption.tunnels.iter().all(|tunnel| tunnel.handshake_seconds.is_some());
    let tunnels = match is_up {
        true => Check::new(Outcome::Good, subject, status::tunnels(encryption)),
        false => {
            Check::new(Outcome::Bad, subject, status::tunnels(encryption)).hint("overlayd status")
        }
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
    // The second one where there is no IPv6.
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

fn forwarding(settings: &HostForwarding) -> Check {
    let versions_in = |wanted| -> Vec<_> {
        let modes = [("IPv4", settings.ipv4.mode), ("IPv6", settings.ipv6.mode)];
        modes.into_iter().filter(|(_, mode)| *mode == wanted).map(|(name, _)| name).collect()
    };
    let off = versions_in(ForwardingMode::Off);
    let restricted = versions_in(ForwardingMode::OverlayOnly);
    if !restricted.is_empty() {
        let text = format!(
            "{} for overlay traffic only; set the sysctl to 1 if this host must route other traffic",
            restricted.join(" and ")
        );
        return Check::new(Outcome::Good, "forwarding", text);
    }
    if off.is_empty() {
        return Check::new(Outcome::Good, "forwarding", "on for IPv4 and IPv6");
    }
    let text = format!(
        "off for {}; the agent enables it, for overlay traffic only, when this host gets its first network",
        off.join(" and ")
    );
    Check::new(Outcome::Note, "forwarding", text)
}

/// Checks whether another firewall drops forwarded overlay traffic.
async fn firewalls(root: bool) -> Check {
    if !root {
        return Check::new(Outcome::Unknown, "firewall", "this check needs root");
    }
    match firewall::blocked().await {
        Ok(blocked) => drops(&blocked),
        Err(error) => Check::new(Outcome::Unknown, "firewall", Chain(&error).to_string()),
    }
}

fn drops(blocked: &[BlockingChain]) -> Check {
    let Some(first) = blocked.first() else {
        let text = "no other firewall drops forwarded overlay traffic";
        return Check::new(Outcome::Good, "firewall", text);
    };
    let named = |b: &BlockingChain| format!("{} of {} drops {}", b.chain, b.table, b.traffic);
    let text = blocked.iter().map(named).collect::<Vec<_>>().join("; ");
    Check::new(Outcome::Note, "firewall", text).hint(format!(
        "the agent adds accept rules for Docker, firewalld and ufw when this host gets its first network; otherwise: {}",
        first.command
    ))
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

fn render(checks: &[Check]) -> String {
    let mut text = String::new();
    for check in checks {
        let mark = match check.outcome {
            Outcome::Good => "ok",
            Outcome::Note => "note",
            Outcome::Bad => "BAD",
            Outcome::Unknown => "?",
        };
        text.push_str(&format!("{mark:<5}{}: {}\n", check.subject, check.text));
        if let Some(hint) = &check.hint {
            text.push_str(&format!("     try: {hint}\n"));
        }
    }
    match checks.iter().filter(|check| check.outcome == Outcome::Bad).count() {
        0 => text.push_str("\nNo blocking problems found.\n"),
        n => text.push_str(&format!("\nFound {}.\n", count(n, "blocking problem"))),
    }
    text
}

/// The flags of a socket that accepts connections.
const LISTENING: &str = "00010000";

#[cfg(test)]
mod tests {
    use overlay::forwarding::ForwardingMode::{Off, OverlayOnly, Unrestricted};

    use super::*;
    use crate::fixtures;

    fn modes(ipv4: ForwardingMode, ipv6: ForwardingMode) -> HostForwarding {
        let mut settings = HostForwarding::default();
        (settings.ipv4.mode, settings.ipv6.mode) = (ipv4, ipv6);
        settings
    }

    #[tokio::test]
    async fn findings_come_with_what_to_do() {
        let lacks = [
            ProbeError::NoNft,
            ProbeError::PortTaken { port: 7948, owner: "python3 (pid 7)".into() },
        ];
        let mut checks = vec![user(true), agent(Ok(fixtures::troubled()))];
        checks.push(nftables(&lacks).await);
        checks.extend(kernel_checks(&lacks, 7948));
        checks.push(forwarding(&modes(Off, Unrestricted)));
        checks.push(group("root:x:0:\n"));
        insta::assert_snapshot!("doctor_findings", render(&checks));
    }

    #[test]
    fn a_healthy_host_passes() {
        let mut checks = vec![user(true), agent(Ok(fixtures::status()))];
        checks.push(loaded_rules(Ok(()), MINIMUM_VERSIONS));
        checks.extend(kernel_checks(&[], 7948));
        checks.push(forwarding(&modes(Unrestricted, Unrestricted)));
        checks.push(group("root:x:0:\noverlayd:x:999:\n"));
        insta::assert_snapshot!("doctor_good", render(&checks));
    }

    #[test]
    fn restricted_forwarding_is_not_reported_as_on() {
        let text = render(&[forwarding(&modes(OverlayOnly, OverlayOnly))]);
        assert!(text.contains("IPv4 and IPv6 for overlay traffic only"), "{text}");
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

    #[test]
    fn a_dropping_chain_is_reported_with_a_fix() {
        let blocked = BlockingChain {
            table: "ip filter (iptables-legacy)".into(),
            chain: "FORWARD".into(),
            traffic: "outbound traffic from networks".into(),
            command: "iptables-legacy -I FORWARD -i ov-+ -j ACCEPT".into(),
        };
        let check = drops(&[blocked]);
        assert_eq!(
            check.text,
            "FORWARD of ip filter (iptables-legacy) drops outbound traffic from networks"
        );
        assert!(check.hint.is_some_and(|hint| hint.contains("-I FORWARD -i ov-+")));
        assert_eq!(drops(&[]).outcome, Outcome::Good);
    }
}
