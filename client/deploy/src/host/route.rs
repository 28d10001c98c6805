//! Chooses how a host is reached: its address, its user, and whether the manager is its jump host.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use api::error::Failure;
use api::types::Node;
use futures_util::future::{Either, select};
use tokio::time::timeout;

use super::link::{Connector, Link, Route, Via};
use super::manager::{Manager, SshUrl};
use super::shell::{Shell, failed};
use super::ssh_config;
use crate::supervisor::waiting_for;

/// The node label in which `node add` stores the [`SshUrl`] that it has logged in to.
pub(crate) const SSH_LABEL: &str = "overlayd.ssh";
/// Precede the errors of the two routes.
pub(crate) const DIRECTLY: &str = "directly";
pub(crate) const THROUGH_MANAGER: &str = "through the manager";

/// How long the preferred route is tried alone. A firewall may drop its packets.
const HEAD_START: Duration = Duration::from_secs(2);

/// How to reach the other hosts.
#[derive(Clone, Debug, Default)]
pub struct SshOptions {
    /// The user to log in as, unless a destination names one.
    pub user: Option<String>,
    /// The file that `ssh` reads instead of `~/.ssh/config`.
    pub config: Option<PathBuf>,
    /// SSH destinations by node name. Other nodes are reached at their advertised addresses.
    pub addresses: BTreeMap<String, String>,
    /// The nodes that count as down, and are not contacted.
    pub skipped: BTreeSet<String>,
    /// The manager of `-H`, or `None` if the command runs on the agent's host.
    pub manager: Option<Manager>,
}

/// Returns the shell of a member.
pub(crate) async fn node_shell(
    connector: &Rc<Connector>,
    node: &Node,
    ssh: &SshOptions,
) -> Result<Shell, Failure> {
    let name = &node.name;
    Ok(Shell::over(match (node.this, &ssh.manager) {
        (false, _) => dial(connector, node, ssh).await?,
        (true, None) => Link::new(name, connector.dialer.local(), None),
        (true, Some(manager)) => {
            let via = Via::Shared(manager.clone());
            let (flags, destination) = Default::default();
            let route = Route { connector: connector.clone(), flags, destination, via };
            let hint = "run this command again when the manager is reachable";
            let cannot = failed(cannot_connect(name), hint);
            route.open(name).await.map_err(cannot)?
        }
    }))
}

/// Returns the shell at a destination that the user has named. `flags` are further flags of `ssh`.
pub(crate) async fn open_shell(
    connector: &Rc<Connector>,
    destination: &str,
    ssh: &SshOptions,
    flags: &[OsString],
) -> io::Result<Shell> {
    let login = Login { name: destination, destination, flags, is_advertised: false };
    login.open(connector, ssh).await.map(Shell::over)
}

/// Connects to the first of a node's destinations that accepts the login.
pub(super) async fn dial(
    connector: &Rc<Connector>,
    node: &Node,
    ssh: &SshOptions,
) -> Result<Link, Failure> {
    let name = &node.name;
    let named = ssh.addresses.get(&node.name);
    let mut advertised = advertised_ips(node.address.as_deref().unwrap_or_default());
    let mut destinations = match named {
        Some(destination) => vec![named_destination(destination)],
        None => default_destinations(node.labels.get(SSH_LABEL), &advertised, ssh),
    };
    // The relay address comes first, because another site may have a host with the advertised one.
    let relay = node.relay_address.as_deref().filter(|_| named.is_none() && node.via.is_some());
    if let Some(relay) = relay.and_then(|address| address.parse::<IpAddr>().ok()) {
        destinations.insert(0, relay_destination(node.labels.get(SSH_LABEL), relay, ssh));
        advertised.push(relay.to_string());
    }
    let mut failure = Failure::new(cannot_connect(name));
    let option = format!("--ssh-host {name}=DESTINATION");
    let Some((_, first)) = destinations.first() else {
        return Err(failure.because_of("it advertises no address").hint(format!("add {option}")));
    };
    for (flags, destination) in &destinations {
        let host = destination.rsplit('@').next().unwrap_or_default();
        let is_advertised = named.is_none() && advertised.iter().any(|ip| ip == host);
        let login = Login { name, destination, flags, is_advertised };
        match login.open(connector, ssh).await {
            Ok(link) => return Ok(link),
            Err(error) => failure = failure.because(&error),
        }
    }
    let arguments = match (&ssh.manager, user(ssh, first).await) {
        (None, _) => first.clone(),
        (Some(manager), None) => format!("-J {} {first}", manager.url()),
        (Some(manager), Some(user)) => format!("-J {} -l {user} {first}", manager.url()),
    };
    Err(failure.hint(format!(
        "check that `ssh {arguments}` logs in without asking about a host key or a password, also \
         for a jump host; for another user or address, add --ssh-user USER or {option}"
    )))
}

/// The message of a node that accepts no login.
pub(crate) fn cannot_connect(node: &str) -> String {
    format!("cannot connect to {node} with SSH")
}

/// The flags and the destination for a value of `--ssh-host`. `ssh` itself takes no `HOST:PORT`.
fn named_destination(text: &str) -> (Vec<OsString>, String) {
    let url = format!("ssh://{}", text.trim_start_matches("ssh://")).parse::<SshUrl>();
    url.map_or_else(|_| (Vec::new(), text.to_owned()), |url| url.arguments())
}

/// The node with only its advertised addresses, if it was reached at another destination first. An
/// alias that one user has recorded can be another machine for the next.
pub(crate) fn without_alias(node: &Node, ssh: &SshOptions) -> Option<Node> {
    let mut node = node.clone();
    let url: SshUrl = node.labels.remove(SSH_LABEL)?.parse().ok()?;
    let is_advertised = advertised_ips(node.address.as_deref()?).contains(&url.host);
    (!is_advertised && !node.this && !ssh.addresses.contains_key(&node.name)).then_some(node)
}

/// The flags and destinations of a node: that of its [`SSH_LABEL`], then its advertised addresses.
fn default_destinations(
    label: Option<&String>,
    advertised: &[String],
    ssh: &SshOptions,
) -> Vec<(Vec<OsString>, String)> {
    let recorded = label.and_then(|url| url.parse::<SshUrl>().ok()).map(|mut url| {
        url.user.take_if(|_| ssh.user.is_some());
        url.arguments()
    });
    let others = advertised.iter().map(|ip| (Vec::new(), ip.clone()));
    recorded
        .clone()
        .into_iter()
        .chain(others.filter(|other| Some(other) != recorded.as_ref()))
        .collect()
}

/// The destination at a node's relay address, with the user of its [`SSH_LABEL`].
fn relay_destination(
    label: Option<&String>,
    relay: IpAddr,
    ssh: &SshOptions,
) -> (Vec<OsString>, String) {
    let recorded = label.and_then(|url| url.parse::<SshUrl>().ok()?.user);
    let user = recorded.filter(|_| ssh.user.is_none());
    (Vec::new(), user.map_or_else(|| relay.to_string(), |user| format!("{user}@{relay}")))
}

struct Login<'a> {
    /// The host, as messages name it.
    name: &'a str,
    destination: &'a str,
    flags: &'a [OsString],
    /// An advertised address belongs to the manager's network, so that route is preferred.
    is_advertised: bool,
}

impl Login<'_> {
    async fn open(&self, connector: &Rc<Connector>, ssh: &SshOptions) -> io::Result<Link> {
        let mut flags = [self.flags, &ssh_config::flags(ssh.config.as_deref())].concat();
        if let Some(user) = user(ssh, self.destination).await {
            flags.extend(["-l".into(), user.into()]);
        }
        let open = |via| {
            let flags = flags.clone();
            let destination = self.destination.to_owned();
            Route { connector: connector.clone(), flags, destination, via }.open(self.name)
        };
        let labelled =
            async |label: &str, via| open(via).await.map_err(|error| format!("{label}: {error}"));
        let login = async {
            let Some(manager) = &ssh.manager else { return open(Via::Dialer).await };
            let direct =
                labelled(DIRECTLY, if self.is_advertised { Via::Guess } else { Via::Direct });
            let jump = labelled(THROUGH_MANAGER, Via::Jump(manager.clone()));
            let (preferred, other) =
                if self.is_advertised { (jump, direct) } else { (direct, jump) };
            race(preferred, other).await.map_err(|errors| io::Error::other(errors.join("\n")))
        };
        waiting_for(|| format!("the SSH login to {}", self.name), Box::pin(login)).await
    }
}

/// Returns the first success, or both errors. `other` starts when `preferred` fails or is slow.
async fn race<T, E, F: Future<Output = Result<T, E>>>(preferred: F, other: F) -> Result<T, [E; 2]> {
    let mut preferred = pin!(preferred);
    let other = pin!(other);
    let finished = match timeout(HEAD_START, &mut preferred).await {
        Ok(result) => Either::Left((result, other)),
        Err(_) => select(preferred, other).await,
    };
    match finished.into_inner() {
        (Ok(value), _) => Ok(value),
        (Err(first), remaining) => remaining.await.map_err(|second| [first, second]),
    }
}

/// The user to log in as, or `None` if the destination or the SSH configuration decides.
async fn user(ssh: &SshOptions, destination: &str) -> Option<String> {
    match (&ssh.user, &ssh.manager) {
        _ if destination.contains('@') => None,
        (None, Some(manager)) => manager.user_for(destination).await,
        (user, _) => user.clone(),
    }
}

/// Returns the IP addresses in [`Node::address`]. An entry without a port is a copy of the node.
fn advertised_ips(addresses: &str) -> Vec<String> {
    let addresses = addresses.split(", ").filter_map(|entry| entry.parse::<SocketAddr>().ok());
    addresses.map(|address| address.ip().to_string()).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn only_advertised_addresses_are_destinations() {
        let addresses = "192.0.2.1:7947, [2001:db8::1]:7947, 192.0.2.9";
        assert_eq!(advertised_ips(addresses), ["192.0.2.1", "2001:db8::1"]);
    }

    #[tokio::test]
    async fn user_is_the_destinations_then_the_options_then_the_managers() {
        let manager = Manager::new("ssh://ci@h1".parse().expect("a URL"), None);
        let mut ssh = SshOptions { manager: Some(manager), ..SshOptions::default() };
        assert_eq!(user(&ssh, "h2").await.as_deref(), Some("ci"));
        ssh.user = Some("deploy".into());
        assert_eq!(user(&ssh, "h2").await.as_deref(), Some("deploy"));
        assert_eq!(user(&ssh, "admin@h2").await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn other_route_is_used_only_if_the_preferred_one_fails_or_hangs() {
        let after = async |seconds, result: Result<u8, u8>| {
            sleep(Duration::from_secs(seconds)).await;
            result
        };
        assert_eq!(race(after(1, Ok(1)), after(0, Ok(2))).await, Ok(1));
        assert_eq!(race(after(1, Err(1)), after(0, Ok(2))).await, Ok(2));
        assert_eq!(race(after(9, Ok(1)), after(1, Ok(2))).await, Ok(2));
        assert_eq!(race(after(9, Ok(1)), after(0, Err(2))).await, Ok(1));
        assert_eq!(race(after(1, Err(1)), after(0, Err(2))).await, Err([1, 2]));
    }

    #[test]
    fn a_named_destination_may_have_a_port() {
        for (text, flags, destination) in [
            ("ops@h2:2222", &["-p", "2222"][..], "ops@h2"),
            ("ssh://[2001:db8::2]:2222", &["-p", "2222"], "2001:db8::2"),
            ("2001:db8::2", &[], "2001:db8::2"),
            ("web1", &[], "web1"),
        ] {
            let flags = flags.iter().map(OsString::from).collect();
            assert_eq!(named_destination(text), (flags, destination.to_owned()));
        }
    }
}
