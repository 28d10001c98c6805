//! Configures split DNS in systemd-resolved. Each network's domains are set on its uplink, so they
//! disappear with that interface.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use desired::addresses::families;
use desired::local::PersistentState;
use dns::{DOMAIN, reverse_zones};
use gossip::{ClusterState, Network};
use overlay::kernel::current_netns;
use overlay::uplink_name;
use tokio::process::Command;
use tokio::time::timeout;
use tracing::{debug, info};

/// The configuration that systemd-resolved has been given.
#[derive(Debug)]
pub(super) struct ResolvedConfig {
    server: String,
    /// The routing domains, by interface index.
    configured: BTreeMap<u32, Vec<String>>,
}

impl ResolvedConfig {
    pub(super) fn new(server: SocketAddr) -> Self {
        let server = match server.port() {
            53 => server.ip().to_string(),
            _ => server.to_string(),
        };
        Self { server, configured: BTreeMap::new() }
    }

    /// Updates systemd-resolved, if it runs on this host. Returns whether an uplink is still to be
    /// created.
    pub(super) async fn follow(
        &mut self,
        state: &ClusterState,
        persisted: &PersistentState,
    ) -> bool {
        if !Path::new(STATE).exists() {
            self.configured.clear();
            return false;
        }
        let mut is_pending = false;
        // Configure only routing mesh networks. On other networks, replies from remote endpoints
        // are not routed back to this host.
        let reached = desired::participation::meshed(state);
        let networks = reached.iter().filter_map(|id| state.networks.get(id));
        // The host has no route into an internal network.
        for network in networks.filter(|network| !network.body.internal) {
            if state.is_suspended(network.id) || !persisted.uplinks.contains_key(&network.body.vni)
            {
                continue;
            }
            let link = uplink_name(network.body.vni);
            let Ok(index) = current_netns::index(&link) else {
                is_pending = true;
                continue;
            };
            let domains = domains(network);
            // systemd-resolved loses its configuration if it restarts without its state files.
            let knows = Path::new(STATE).join(format!("netif/{index}")).exists();
            if knows && self.configured.get(&index) == Some(&domains) {
                continue;
            }
            match self.configure_link(&link, &domains).await {
                Ok(()) => {
                    info!(
                        network = network.settings.name,
                        link, "configured systemd-resolved for the network"
                    );
                    self.configured.insert(index, domains);
                }
                Err(error) => debug!(link, error, "cannot configure systemd-resolved"),
            }
        }
        is_pending
    }

    async fn configure_link(&self, link: &str, domains: &[String]) -> Result<(), String> {
        let domains: Vec<_> = domains.iter().map(String::as_str).collect();
        // Turn off the features that a link inherits from the global settings: the zones are
        // unsigned, the server has no TLS, and multicast queries must not reach the network. The
        // server is set last, because that activates the link's configuration.
        for setting in ["dnssec", "dnsovertls", "llmnr", "mdns", "default-route"] {
            resolvectl(&[setting, link, "no"]).await?;
        }
        resolvectl(&[&["domain", link], &domains[..]].concat()).await?;
        resolvectl(&["dns", link, &self.server]).await
    }
}

/// A network's routing domains. The `~` prefix keeps them out of the search list.
fn domains(network: &Network) -> Vec<String> {
    let own = format!("~{}.{DOMAIN}", network.dns_name());
    // Skip IPv4 subnets smaller than a /24, which share their reverse zone with unrelated
    // addresses.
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
    if done.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&done.stderr).trim().to_owned())
    }
}

/// Where systemd-resolved stores its per-link state.
const STATE: &str = "/run/systemd/resolve";
/// The most reverse zones per network. systemd-resolved accepts 256 domains per link.
const REVERSE: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(5);
