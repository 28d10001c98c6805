//! The flags of `overlayd agent`.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::{Advertise, Config, Firewall, Listen, LogFormat, Wireguard};

/// Settings from the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Flags {
    /// Configuration file (YAML: these flags in snake_case, and more) [default: /etc/overlayd/config.yaml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Keys and records, which must outlive a reboot [default: /var/lib/overlayd]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// API socket and mounted namespaces [default: /run/overlayd]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// What other nodes reach this one by; of several, with commas between them, each takes the first that leads here [default: from the routes]
    #[arg(long, value_name = "IP|IFACE[:PORT]")]
    pub advertise: Option<Advertise>,
    /// Where gossip listens [default: every address, port 7947]
    #[arg(long, value_name = "IP[:PORT]")]
    pub listen: Option<Listen>,
    /// Where to serve metrics for Prometheus, to whoever reaches that [default: on the API socket alone]
    #[arg(long, value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// This node's name [default: the host's name]
    #[arg(long)]
    pub name: Option<String>,
    /// Members to join, if this node is in no cluster yet
    #[arg(long, value_name = "PEERS", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// File with the token to join with (OVERLAYD_TOKEN holds one itself)
    #[arg(long, value_name = "FILE", requires = "join")]
    pub token_file: Option<PathBuf>,
    /// Make a cluster of its own, if this node is in none yet
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        value_name = "BOOL",
        conflicts_with = "join"
    )]
    pub init_if_alone: Option<bool>,
    /// Log filter: error, warn, info, debug, trace, or such as info,gossip=debug [default: info]
    #[arg(long, value_name = "FILTER")]
    pub log_level: Option<String>,
    /// Log lines for people or for programs [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Whether to add accepts for overlayd's traffic to firewalls that drop it [default: integrate]
    #[arg(long, value_name = "MODE")]
    pub firewall: Option<Firewall>,
    /// What encrypts networks: the kernel's WireGuard, one of overlayd's own, or the first that there is [default: auto]
    #[arg(long, value_name = "BACKEND")]
    pub wireguard: Option<Wireguard>,
}

impl Flags {
    /// Sets those that are given.
    pub(crate) fn set(self, config: &mut Config) {
        fn set<T>(setting: &mut T, flag: Option<impl Into<T>>) {
            if let Some(flag) = flag {
                *setting = flag.into();
            }
        }
        set(&mut config.data_dir, self.data_dir);
        set(&mut config.run_dir, self.run_dir);
        set(&mut config.advertise, self.advertise);
        set(&mut config.listen, self.listen);
        set(&mut config.metrics_listen, self.metrics_listen);
        set(&mut config.name, self.name);
        set(&mut config.join, self.join);
        set(&mut config.token_file, self.token_file);
        set(&mut config.init_if_alone, self.init_if_alone);
        set(&mut config.log.level, self.log_level);
        set(&mut config.log.format, self.log_format);
        set(&mut config.firewall, self.firewall);
        set(&mut config.wireguard, self.wireguard);
    }
}
