#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod environment;
mod file;
mod flags;
pub mod logging;
pub mod secret;
mod settings;
mod text;
mod values;
mod yaml;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use dns::TransferKey;
use dns::server::HOST_ADDRESS;

use environment::Environment;
pub use flags::Flags;
pub use settings::keys_and_variables;
pub use values::{
    Advertise, AdvertiseHost, AdvertisedPlace, FastPath, Firewall, Listen, LogFormat,
    ParseValueError, Wireguard,
};

/// The agent's settings, read at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The configuration file that was read, if there was one.
    pub config: Option<PathBuf>,
    /// Directory for state that must survive a reboot: keys, records and the local store.
    pub data_dir: PathBuf,
    /// Directory for sockets, mounted network namespaces and the keeper's log.
    pub run_dir: PathBuf,
    /// Listen address for gossip. The default is the wildcard address of the underlay's IP family.
    pub listen: Option<Listen>,
    /// Addresses or interfaces to advertise to peers. The default comes from the routing table.
    pub advertise: Option<Advertise>,
    /// Address on which metrics are served in addition to the API socket.
    pub metrics_listen: Option<SocketAddr>,
    /// Address of the health check for external load balancers.
    pub health_listen: Option<SocketAddr>,
    /// This node's name, a DNS label. The default is the host name.
    pub name: Option<String>,
    /// Members to join, `IP[:port]` or `name[:port]`; empty if the agent waits for `overlayd init`
    /// or `join`.
    pub join: Vec<String>,
    /// The token to join with (`OVERLAYD_TOKEN`).
    pub token: Option<Token>,
    /// A file that holds the token to join with.
    pub token_file: Option<PathBuf>,
    /// Whether to create a cluster if this node is not in one and `join` is empty.
    pub init_if_alone: bool,
    /// UDP ports.
    pub ports: Ports,
    /// DNS settings.
    pub dns: Dns,
    /// Log settings.
    pub log: Log,
    /// Whether to add accept rules to host firewalls.
    pub firewall: Firewall,
    /// The WireGuard implementation.
    pub wireguard: Wireguard,
    /// Whether to use the eBPF fast path.
    pub fast_path: FastPath,
    /// Docker integration.
    pub docker: Docker,
    /// Flow collection.
    pub flows: Flows,
}

/// UDP ports. The gossip port is per node. The others apply to the cluster and are only read by
/// `init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Gossip, sync and RPC.
    pub gossip: u16,
    /// Plain VXLAN.
    pub vxlan: u16,
    /// WireGuard.
    pub wireguard: u16,
    /// VXLAN inside WireGuard.
    pub encrypted: u16,
}

/// DNS settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dns {
    /// DNS servers for external names. If empty, the host's servers are used.
    pub upstreams: Vec<SocketAddr>,
    /// TTL of overlayd's records, in seconds.
    pub ttl: u32,
    /// Address of the host's DNS server; `None` disables it.
    pub listen: Option<SocketAddr>,
    /// TSIG keys that authorize zone transfers from that server.
    pub transfer_keys: Vec<TransferKey>,
}

/// Settings for Docker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Docker {
    // `Config::docker_plugin` reads the two private fields, and applies their defaults.
    enabled: Option<bool>,
    plugin_socket: Option<PathBuf>,
    /// Docker's API socket.
    pub socket: PathBuf,
    /// Whether the agent keeps archives of the deployed containers' images, to undo a prune.
    pub save_images: bool,
}

/// Settings for flow collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flows {
    /// Whether this host counts flows and keeps their history.
    pub enabled: bool,
}

/// Log settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// `error`, `warn`, `info`, `debug`, `trace`, or a filter such as `info,gossip=debug`.
    pub level: String,
    /// Text or JSON.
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
        /// The line, counted from 1.
        line: usize,
        /// The column, counted from 1.
        column: usize,
        /// What is wrong, and the right form.
        reason: String,
    },
    /// An environment variable or a flag has an invalid value.
    #[error("{name}: {reason}")]
    Value {
        /// The variable or flag.
        name: String,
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
    /// A token was given where the name of its file belongs.
    #[error("the token file's name is itself a token; name a file, or use OVERLAYD_TOKEN")]
    TokenAsFile,
    /// A file or value holds more than one token.
    #[error("cannot use the token in {origin}")]
    Tokens {
        /// The file, flag or variable.
        origin: String,
        /// Where the tokens are.
        source: api::secret::AmbiguousSecret,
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

    /// Loads the keeper's settings. Falls back to the defaults on any error, so that the keeper
    /// always starts.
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
        let given = flags
            .config
            .clone()
            .or(environment.get("OVERLAYD_CONFIG").map(|text| settings::path(&text)));
        let path = given.clone().unwrap_or_else(|| DEFAULT_CONFIG.into());
        let mut config = match api::encoding::read(&path) {
            Ok(text) => Self { config: Some(path.clone()), ..Self::from_yaml(&text, &path)? },
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && given.is_none() => {
                Self::default()
            }
            Err(source) => return Err(ConfigError::Read { path, source }),
        };
        environment.set(&mut config)?;
        flags.set(&mut config)?;
        Ok(config)
    }

    /// The socket of the Docker network and IPAM plugin; `None` if Docker integration is disabled.
    ///
    /// It is disabled by default with a custom `run_dir`, because that agent may be one of several
    /// on the host.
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
    /// The token file cannot be read, or there are two different tokens.
    pub fn read_token(&self) -> Result<Option<String>, ConfigError> {
        match (&self.token, &self.token_file) {
            (Some(Token(token)), _) => secret::token(token, "OVERLAYD_TOKEN").map(Some),
            (None, Some(path)) => secret::read_token_file(path).map(Some),
            (None, None) => Ok(None),
        }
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
            health_listen: None,
            name: None,
            join: Vec::new(),
            token: None,
            token_file: None,
            init_if_alone: false,
            ports: Ports { gossip: 7947, vxlan: 7948, wireguard: 7949, encrypted: 7950 },
            dns: Dns {
                upstreams: Vec::new(),
                ttl: 5,
                listen: Some(SocketAddr::new(HOST_ADDRESS, 53)),
                transfer_keys: Vec::new(),
            },
            log: Log { level: "info".into(), format: LogFormat::default() },
            firewall: Firewall::default(),
            wireguard: Wireguard::default(),
            fast_path: FastPath::default(),
            docker: Docker {
                enabled: None,
                plugin_socket: None,
                socket: DEFAULT_DOCKER_SOCKET.into(),
                save_images: true,
            },
            flows: Flows { enabled: true },
        }
    }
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
