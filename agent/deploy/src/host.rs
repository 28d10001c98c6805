//! A host of the cluster, on which one project is changed with `docker` and Docker Compose.

mod containers;
mod inspect;
pub(crate) mod listeners;
mod lock;
mod logs;
mod mounts;
pub(crate) mod parking;
pub(crate) mod shell;
mod system;
pub(crate) mod volumes;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use api::error::{Failure, told};
use api::types::Node;
use tokio::sync::Mutex;

pub(crate) use self::inspect::StoredImage;
use self::shell::{Dialer, Shell, Transport, failed};
pub(crate) use self::system::System;

/// Prints the host's [`Facts`], one on each line.
const PREFLIGHT: &str = r#"
for program in docker awk flock tar; do
    command -v $program >/dev/null || { echo "$program is not in PATH" >&2; exit 1; }
done
server=$(docker --version && docker version --format '{{json .Server}}') || exit
case $server in *[Pp]odman*) echo "Podman is not supported" >&2; exit 1; esac
id -u; uname -n; uname -m
printf '%s\n' "${HOME:-$(getent passwd "$(id -u)" | cut -d: -f6)}""#;

const FIND_COMPOSE: &str = r#"
for compose in 'docker compose' docker-compose; do
    case $($compose version --short 2>/dev/null) in ''|1.*) ;; *) echo "$compose"; exit; esac
done
echo 'neither `docker compose` nor `docker-compose` is version 2 or later' >&2; exit 1"#;

/// How to reach the other hosts.
#[derive(Clone, Debug, Default)]
pub struct SshOptions {
    /// The user to log in as, unless a destination names one.
    pub user: Option<String>,
    /// The file that `ssh` reads instead of `~/.ssh/config`.
    pub config: Option<PathBuf>,
    /// SSH destinations by node name. Other nodes are reached at their advertised addresses.
    pub addresses: BTreeMap<String, String>,
}

/// A connected host that has Docker and Compose.
pub(crate) struct Host {
    /// The node's name.
    pub(crate) name: String,
    pub(crate) is_manager: bool,
    pub(crate) shell: Shell,
    /// Held while the host receives an image, so that services which share one send it once.
    pub(crate) receiving: Mutex<()>,
    /// Held while containers are created or removed, because Compose must be given their number.
    scaling: Mutex<()>,
    project: String,
    /// The command that runs Compose. Scripts split it into words.
    compose: String,
    facts: Facts,
    lock_prefix: String,
    lock: OnceCell<lock::Lock>,
}

/// What the preflight check learns about a host and its user.
#[derive(Debug)]
struct Facts {
    /// Whether scripts run as root, which can give copied files their owners.
    is_root: bool,
    hostname: String,
    architecture: String,
    home: String,
}

impl Host {
    /// Connects to a node, and checks that it has the programs that a deployment needs.
    pub(crate) async fn connect(
        dialer: &dyn Dialer,
        node: &Node,
        project: &str,
        ssh: &SshOptions,
    ) -> Result<Self, Failure> {
        let shell =
            Shell::new(if node.this { dialer.local() } else { dial(dialer, node, ssh).await? });
        let (facts, compose) = tokio::join!(preflight(&shell), find_compose(&shell, &node.name));
        let hint = "install Docker, awk, flock and tar there, and check that docker ps works";
        let facts = facts.map_err(failed(format!("cannot use Docker on {}", node.name), hint))?;
        Ok(Self {
            facts,
            compose: compose?,
            name: node.name.clone(),
            is_manager: node.role == "manager",
            shell,
            receiving: Mutex::default(),
            scaling: Mutex::default(),
            project: project.to_owned(),
            lock_prefix: format!("/tmp/overlayd-{}-{project}", node.id),
            lock: OnceCell::new(),
        })
    }

    /// Locks the project on this host until the host is dropped.
    pub(crate) async fn lock(&self) -> Result<(), Failure> {
        let Self { name, project, lock_prefix, .. } = self;
        let hint = format!("check that /tmp is writable there, and remove {lock_prefix}.*");
        let lock = lock::take(&self.shell, lock_prefix).await;
        let lock = lock.map_err(failed(format!("cannot lock {project} on {name}"), &hint))?;
        let lock = lock.ok_or_else(|| {
            Failure::new(format!(
                "another `overlayd up`, `rollout` or `down` of {project} is running on {name}"
            ))
            .hint("wait until it has finished, then run this command again")
        })?;
        self.lock.get_or_init(|| lock);
        Ok(())
    }

    /// Returns a function that reports a script's error as "cannot ACTION on HOST".
    pub(crate) fn cannot(&self, action: &str) -> impl Fn(io::Error) -> Failure + use<> {
        let hint = "correct the cause, then run this command again";
        failed(format!("cannot {action} on {}", self.name), hint)
    }

    /// Runs a script under the lock. The script completes even if this process is killed.
    pub(crate) async fn change(
        &self,
        script: &[&'static str],
        arguments: &[&str],
        input: &[u8],
    ) -> io::Result<()> {
        let script = [&[lock::BEGIN_CHANGE], script, &[lock::END_CHANGE]].concat();
        let arguments = [&[self.lock_prefix.as_str()], arguments].concat();
        self.shell.run(&script, &arguments, input).await.map(drop)
    }

    /// Returns a path in the project's directory. Hosts may share a home directory, so the path
    /// includes the node.
    fn state_path(&self, path: &str) -> String {
        let (home, node) = (self.facts.home.trim_end_matches('/'), self.name.replace('/', "_"));
        format!("{home}/.local/state/overlayd/{node}/{}/{path}", self.project)
    }
}

/// Returns the command that runs Compose on a host: the plugin or the standalone program.
pub(crate) async fn find_compose(shell: &Shell, host: &str) -> Result<String, Failure> {
    let hint = "install Docker Compose 2 or later, such as the package docker-compose-plugin";
    let command = shell.query(&[FIND_COMPOSE], &[]).await;
    let command = command.map_err(failed(format!("cannot run Docker Compose on {host}"), hint))?;
    Ok(command.trim().to_owned())
}

async fn preflight(shell: &Shell) -> io::Result<Facts> {
    let output = shell.query(&[PREFLIGHT], &[]).await?;
    match output.lines().collect::<Vec<_>>()[..] {
        [user, hostname, architecture, home] if home.starts_with('/') => Ok(Facts {
            is_root: user == "0",
            hostname: told(hostname),
            architecture: told(architecture),
            home: home.to_owned(),
        }),
        _ => Err(io::Error::other("the user has no home directory")),
    }
}

/// Connects to the first of a node's destinations that accepts the login.
async fn dial(
    dialer: &dyn Dialer,
    node: &Node,
    ssh: &SshOptions,
) -> Result<Box<dyn Transport>, Failure> {
    let name = &node.name;
    let destinations = match ssh.addresses.get(name) {
        Some(destination) => vec![destination.clone()],
        None => advertised_ips(node.address.as_deref().unwrap_or_default()),
    };
    let mut failure = Failure::new(format!("cannot connect to {name} with SSH"));
    let option = format!("--ssh-host {name}=DESTINATION");
    let Some(first) = destinations.first() else {
        return Err(failure.because_of("it advertises no address").hint(format!("add {option}")));
    };
    for destination in &destinations {
        match dialer.dial(&ssh_flags(ssh, destination), destination).await {
            Ok(transport) => return Ok(transport),
            Err(error) => failure = failure.because(&error),
        }
    }
    Err(failure.hint(format!(
        "check that `ssh {first}` logs in without asking about a host key or a password; for \
         another user or address, add --ssh-user USER or {option}"
    )))
}

/// Returns the IP addresses in [`Node::address`]. An entry without a port is a copy of the node.
fn advertised_ips(addresses: &str) -> Vec<String> {
    let addresses = addresses.split(", ").filter_map(|entry| entry.parse::<SocketAddr>().ok());
    addresses.map(|address| address.ip().to_string()).collect()
}

fn ssh_flags(ssh: &SshOptions, destination: &str) -> Vec<OsString> {
    let mut flags = Vec::<OsString>::new();
    if let Some(config) = &ssh.config {
        flags.extend(["-F".into(), config.into()]);
    }
    if let Some(user) = ssh.user.as_ref().filter(|_| !destination.contains('@')) {
        flags.extend(["-l".into(), user.into()]);
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_advertised_addresses_are_destinations() {
        let addresses = "192.0.2.1:7947, [2001:db8::1]:7947, 192.0.2.9";
        assert_eq!(advertised_ips(addresses), ["192.0.2.1", "2001:db8::1"]);
    }

    #[test]
    fn user_of_a_destination_overrides_the_option() {
        let ssh = SshOptions { user: Some("deploy".into()), ..SshOptions::default() };
        assert_eq!(ssh_flags(&ssh, "h2"), ["-l", "deploy"]);
        assert!(ssh_flags(&ssh, "admin@h2").is_empty());
    }
}
