//! The flags of `overlayd agent`.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::values::{peers, socket_address};
use crate::{Advertise, Config, ConfigError, Firewall, Listen, LogFormat, Wireguard};

/// Settings from the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Flags {
    /// YAML configuration file; flags and OVERLAYD_* variables override it [default:
    /// /etc/overlayd/config.yaml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for keys and cluster state; must survive a reboot [default: /var/lib/overlayd]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for sockets and mounted network namespaces [default: /run/overlayd]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// Up to four addresses or interfaces to advertise to peers, comma-separated, in order of
    /// preference [default: from the routing table]
    #[arg(long, value_name = "IP|IFACE[:PORT]")]
    pub advertise: Option<Advertise>,
    /// Listen address for gossip [default: all addresses, port 7947]
    #[arg(long, value_name = "IP[:PORT]")]
    pub listen: Option<Listen>,
    /// Also serve Prometheus metrics on this address, without authentication [default: only on the
    /// API socket]
    #[arg(long, value_name = "IP:PORT", value_parser = socket_address)]
    pub metrics_listen: Option<SocketAddr>,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Members to join through if this node is not in a cluster, as comma-separated HOST[:PORT]
    #[allow(rustdoc::broken_intra_doc_links, reason = "this is help text")]
    #[arg(long, value_name = "PEERS", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// File that contains the join token; a token in OVERLAYD_TOKEN takes precedence
    #[arg(long, value_name = "FILE", requires = "join")]
    pub token_file: Option<PathBuf>,
    /// Create a new cluster if this node is not in one [default: false]
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true,
        value_name = "BOOL",
        value_parser = clap::builder::BoolishValueParser::new(),
        conflicts_with = "join"
    )]
    pub init_if_alone: Option<bool>,
    /// Log level (error, warn, info, debug, trace) or a filter such as info,gossip=debug [default:
    /// info]
    #[arg(long, value_name = "FILTER")]
    pub log_level: Option<String>,
    /// Log format [default: text]
    #[arg(long, value_name = "FORMAT", ignore_case = true)]
    pub log_format: Option<LogFormat>,
    /// Whether to add accept rules to host firewalls that drop overlayd's traffic [default:
    /// integrate]
    #[arg(long, value_name = "MODE", ignore_case = true)]
    pub firewall: Option<Firewall>,
    /// WireGuard implementation for encrypted networks [default: auto]
    #[arg(long, value_name = "BACKEND", ignore_case = true)]
    pub wireguard: Option<Wireguard>,
}

impl Flags {
    /// Overrides the settings whose flags are present.
    pub(crate) fn set(self, config: &mut Config) -> Result<(), ConfigError> {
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
        let join = self.join.map(|list| peers(&list.join(","))).transpose();
        let invalid =
            |error| ConfigError::Value { name: "--join".into(), reason: format!("{error}") };
        set(&mut config.join, join.map_err(invalid)?);
        set(&mut config.token_file, self.token_file);
        set(&mut config.init_if_alone, self.init_if_alone);
        set(&mut config.log.level, self.log_level);
        set(&mut config.log.format, self.log_format);
        set(&mut config.firewall, self.firewall);
        set(&mut config.wireguard, self.wireguard);
        Ok(())
    }
}
