//! Tells systemd-resolved which names it asks this host's name server for: those of each network on the link that leads there. So they
//! go with the link, whoever removes it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use desired::addresses::families;
use desired::local::Kept;
use dns::{DOMAIN, reverse_zones};
use gossip::{ClusterState, Network};
use overlay::uplink_name;
use tokio::process::Command;
use tokio::time::timeout;
use tracing::{debug, info};

use crate::host::interfaces;

/// What it has been told.
#[derive(Debug)]
pub(super) struct ResolvedConfig {
    server: String,
    /// By index of the link.
    told: BTreeMap<u32, Vec<String>>,
}

impl ResolvedConfig {
    pub(super) fn new(server: SocketAddr) -> Self {
        let server = match server.port() {
            53 => server.ip().to_string(),
            _ => server.to_string(),
        };
        Self { server, told: BTreeMap::new() }
    }

    /// Tells it what it does not know yet, if there is one on this host.
    pub(super) async fn follow(&mut self, state: &ClusterState, kept: &Kept) {
        if !Path::new(STATE).exists() {
            self.told.clear();
            return;
        }
        // where answers find back from other hosts
        let reached = desired::participation::meshed(state);
        let networks = reached.iter().filter_map(|id| state.networks.get(id));
        // there is no way from the host into an internal one
        for network in networks.filter(|network| !network.body.internal) {
            if !kept.uplinks.contains_key(&network.body.vni) {
                continue;
            }
            let link = uplink_name(network.body.vni);
            let Ok(index) = interfaces::index(&link) else { continue };
            let domains = domains(network);
            // it forgets when it is started anew without its files
            let knows = Path::new(STATE).join(format!("netif/{index}")).exists();
            if knows && self.told.get(&index) == Some(&domains) {
                continue;
            }
            match self.tell(&link, &domains).await {
                Ok(()) => {
                    info!(
                        network = network.settings.name,
                        link, "configured systemd-resolved for the network"
                    );
                    self.told.insert(index, domains);
                }
                Err(error) => debug!(link, error, "cannot configure systemd-resolved"),
            }
        }
    }

    async fn tell(&self, link: &str, domains: &[String]) -> Result<(), String> {
        let domains: Vec<_> = domains.iter().map(String::as_str).collect();
        // No signatures lead to it, and nobody on the network is asked by multicast. The server comes last: without it nothing counts.
        resolvectl(&["dnssec", link, "no"]).await?;
        resolvectl(&["llmnr", link, "no"]).await?;
        resolvectl(&["default-route", link, "no"]).await?;
        resolvectl(&[&["domain", link], &domains[..]].concat()).await?;
        resolvectl(&["dns", link, &self.server]).await
    }
}

/// `~` before a domain: it is asked for here, and not searched for short names.
fn domains(network: &Network) -> Vec<String> {
    let own = format!("~{}.{DOMAIN}", network.settings.name.to_lowercase());
    // the reverse zone of less would be others' too
    let whole = families(network).filter(|(_, net)| net.addr().is_ipv6() || net.prefix_len() <= 24);
    let reverse = whole.flat_map(|(_, subnet)| reverse_zones(subnet)).take(REVERSE);
    let reverse = reverse.map(|zone| format!("~{}", zone.to_ascii().trim_end_matches('.')));
    [own].into_iter().chain(reverse).collect()
}

async fn resolvectl(args: &[&str]) -> Result<(), String> {
    let mut command = Command::new("resolvectl");
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let done = timeout(TIMEOUT, command.output()).await.map_err(|_| "resolvectl timed out")?;
    let done = done.map_err(|error| error.to_string())?;
    match done.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&done.stderr).trim().to_owned()),
    }
}

/// Where it keeps what it was told, by link.
const STATE: &str = "/run/systemd/resolve";
/// Reverse zones of a network that it is told of: it takes 256 domains for a link.
const REVERSE: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(5);
