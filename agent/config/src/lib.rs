#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod environment;
mod file;
mod flags;
pub mod logging;
mod values;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use dns::TransferKey;
use dns::server::HOST_ADDRESS;
use serde::Deserialize;

use environment::Environment;
pub use flags::Flags;
pub use values::{
    Advertise, AdvertiseHost, AdvertisedPlace, Firewall, Listen, LogFormat, ParseValueError,
    Wireguard,
};

/// The agent's settings, read at startup.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The configuration file that was read, if there was one.
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Directory for state that must survive a reboot: keys, records and the local store.
    #[serde(deserialize_with = "file::data_dir")]
    pub data_dir: PathBuf,
    /// Directory for sockets, mounted network namespaces and the keeper's log.
    #[serde(deserialize_with = "file::run_dir")]
    pub run_dir: PathBuf,
    /// Listen address for gossip. The default is the wildcard address of the underlay's IP family.
    pub listen: Option<Listen>,
    /// Addresses or interfaces to advertise to peers. The default comes from the routing table.
    pub advertise: Option<Advertise>,
    /// Address on which metrics are served in addition to the API socket.
    pub metrics_listen: Option<SocketAddr>,
    /// This node's name, a DNS label. The default is the host name.
    pub name: Option<String>,
    /// Members to join, `IP[:port]` or `name[:port]`; empty if the agent waits for `overlayd init` or `join`.
    #[serde(deserialize_with = "file::join")]
    pub join: Vec<String>,
    /// The token to join with (`OVERLAYD_TOKEN`).
    #[serde(skip)]
    pub token: Option<Token>,
    /// A file that holds the token to join with.
    pub token_file: Option<PathBuf>,
    /// Whether to create a cluster if this node is not in one and `join` is empty.
    #[serde(deserialize_with = "file::init_if_alone")]
    pub init_if_alone: bool,
    /// UDP ports.
    pub ports: Ports,
    /// DNS settings.
    pub dns: Dns,
    /// Log settings.
    pub log: Log,
    /// Whether to add accept rules to host firewalls.
    #[serde(deserialize_with = "file::firewall")]
    pub firewall: Firewall,
    /// The WireGuard implementation.
    #[serde(deserialize_with = "file::wireguard")]
    pub wireguard: Wireguard,
    /// Docker integration.
    pub docker: Docker,
}

/// UDP ports. The gossip port is per node. The others apply to the cluster and are only read by `init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default = "ports")]
pub struct Ports {
    /// Gossip, sync and RPC.
    #[serde(deserialize_with = "file::ports_gossip")]
    pub gossip: u16,
    /// Plain VXLAN.
    #[serde(deserialize_with = "file::ports_vxlan")]
    pub vxlan: u16,
    /// WireGuard.
    #[serde(deserialize_with = "file::ports_wireguard")]
    pub wireguard: u16,
    /// VXLAN inside WireGuard.
    #[serde(deserialize_with = "file::ports_encrypted")]
    pub encrypted: u16,
}

/// DNS settings.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default = "dns")]
pub struct Dns {
    /// DNS servers for external names. If empty, the host's servers are used.
    #[serde(deserialize_with = "file::dns_upstreams")]
    pub upstreams: Vec<SocketAddr>,
    /// TTL of overlayd's records, in seconds.
    #[serde(deserialize_with = "file::dns_ttl")]
    pub ttl: u32,
    /// Address of the host's DNS server; `None` disables it.
    #[serde(deserialize_with = "file::dns_listen")]
    pub listen: Option<SocketAddr>,
    /// TSIG keys that authorize zone transfers from that server.
    #[serde(deserialize_with = "file::dns_transfer_keys")]
    pub transfer_keys: Vec<TransferKey>,
}

/// Settings for Docker.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default = "docker")]
pub struct Docker {
    // both are read by `Config::docker_plugin`
    enabled: Option<bool>,
    plugin_socket: Option<PathBuf>,
    /// Docker's API socket.
    #[serde(deserialize_with = "file::docker_socket")]
    pub socket: PathBuf,
}

/// Log settings.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default = "log")]
pub struct Log {
    /// `error`, `warn`, `info`, `debug`, `trace`, or a filter such as `info,gossip=debug`.
    #[serde(deserialize_with = "file::log_level")]
    pub level: String,
    /// Text or JSON.
    #[serde(deserialize_with = "file::log_format")]
    pub format: LogFormat,
}

/// A token, printed as `[redacted]`.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub String);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// An error while loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file has a syntax error, an unknown key or an invalid value.
    #[error("{}:{line}:{column}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// From 1; 0 if unknown.
        line: u64,
        /// From 1; 0 if unknown.
        column: u64,
        /// The parser's message.
        reason: String,
    },
    /// An environment variable has an invalid value.
    #[error("{variable}={value:?}: {reason}")]
    Environment {
        /// The variable.
        variable: String,
        /// Its value, or a placeholder if that is secret.
        value: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The token file cannot be read.
    #[error("cannot read the token file {}", path.display())]
    TokenFile {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
}

impl Config {
    /// Loads the settings from `flags`, the process's environment and the configuration file.
    ///
    /// The default file may be missing. A file that is named explicitly must exist.
    ///
    /// # Errors
    /// A file or variable cannot be read, is malformed, or has an unknown key.
    pub fn load(flags: Flags) -> Result<Self, ConfigError> {
        Self::load_with(flags, |name| std::env::var(name).ok())
    }

    /// Loads the keeper's settings. Falls back to the defaults on any error, so that the keeper always starts.
    pub fn of_keeper(run_dir: &Path) -> Self {
        let given = Flags { run_dir: Some(run_dir.to_owned()), ..Flags::default() };
        Self::load(given)
            .unwrap_or_else(|_| Self { run_dir: run_dir.to_owned(), ..Self::default() })
    }

    fn load_with(
        flags: Flags,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        let environment = Environment(&variable);
        let given = flags.config.clone().or(environment.get("CONFIG").map(PathBuf::from));
        let path = given.clone().unwrap_or_else(|| DEFAULT_CONFIG.into());
        let mut config = match std::fs::read_to_string(&path) {
            Ok(text) => Self { config: Some(path.clone()), ..Self::from_yaml(&text, &path)? },
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && given.is_none() => {
                Self::default()
            }
            Err(source) => return Err(ConfigError::Read { path, source }),
        };
        environment.set(&mut config)?;
        flags.set(&mut config);
        Ok(config)
    }

    /// The socket of the Docker network and IPAM plugin; `None` if Docker integration is disabled.
    ///
    /// It is disabled by default with a custom `run_dir`, because that agent may be one of several on the host.
    pub fn docker_plugin(&self) -> Option<PathBuf> {
        let Docker { enabled, plugin_socket, .. } = self.docker.clone();
        let is_meant = plugin_socket.is_some() || self.run_dir == Path::new(DEFAULT_RUN_DIR);
        enabled.unwrap_or(is_meant).then(|| plugin_socket.unwrap_or(DOCKER_PLUGIN_SOCKET.into()))
    }

    /// The API's socket.
    pub fn api_socket(&self) -> PathBuf {
        self.run_dir.join(api::client::API_SOCKET)
    }

    /// The listen address for gossip, in a cluster whose underlay has the IP family of `underlay`.
    pub fn listen_address(&self, underlay: IpAddr) -> SocketAddr {
        let wildcard = match underlay {
            IpAddr::V4(_) => IpAddr::from([0; 4]),
            IpAddr::V6(_) => IpAddr::from([0; 16]),
        };
        let Listen { ip, port } = self.listen.unwrap_or(Listen { ip: wildcard, port: None });
        SocketAddr::new(ip, port.unwrap_or(self.ports.gossip))
    }

    /// The join token: `OVERLAYD_TOKEN`, or else the token file, which is read on every call.
    ///
    /// # Errors
    /// The token file cannot be read.
    pub fn read_token(&self) -> Result<Option<String>, ConfigError> {
        match (&self.token, &self.token_file) {
            (Some(Token(token)), _) => Ok(Some(token.clone())),
            (None, Some(path)) => read_token_file(path).map(Some),
            (None, None) => Ok(None),
        }
    }
}

/// Reads a token from a file, without the white space around it.
///
/// # Errors
/// The file cannot be read.
pub fn read_token_file(path: &Path) -> Result<String, ConfigError> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(source) => Err(ConfigError::TokenFile { path: path.to_owned(), source }),
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            config: None,
            data_dir: DEFAULT_DATA_DIR.into(),
            run_dir: DEFAULT_RUN_DIR.into(),
            listen: None,
            advertise: None,
            metrics_listen: None,
            name: None,
            join: Vec::new(),
            token: None,
            token_file: None,
            init_if_alone: false,
            ports: ports(),
            dns: dns(),
            log: log(),
            firewall: Firewall::default(),
            wireguard: Wireguard::default(),
            docker: docker(),
        }
    }
}

fn ports() -> Ports {
    Ports { gossip: 7947, vxlan: 7948, wireguard: 7949, encrypted: 7950 }
}

fn dns() -> Dns {
    let listen = Some(SocketAddr::new(HOST_ADDRESS, 53));
    Dns { upstreams: Vec::new(), ttl: 5, listen, transfer_keys: Vec::new() }
}

fn log() -> Log {
    Log { level: "info".into(), format: LogFormat::default() }
}

fn docker() -> Docker {
    Docker { enabled: None, plugin_socket: None, socket: DEFAULT_DOCKER_SOCKET.into() }
}

/// The default configuration file.
pub const DEFAULT_CONFIG: &str = "/etc/overlayd/config.yaml";
/// The default data directory.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/overlayd";
/// The default run directory.
pub const DEFAULT_RUN_DIR: &str = "/run/overlayd";
/// Where Docker looks for the plugin.
pub const DOCKER_PLUGIN_SOCKET: &str = "/run/docker/plugins/overlayd.sock";
/// The default path of Docker's API socket.
pub const DEFAULT_DOCKER_SOCKET: &str = "/run/docker.sock";

#[cfg(test)]
mod tests;
