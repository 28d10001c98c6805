//! Reads the YAML configuration file. A key without a value gets its default, because templates often leave such keys.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use dns::TransferKey;
use serde::{Deserialize as _, Deserializer};

use crate::values::{DnsListen, Seconds, Upstream};
use crate::{Config, ConfigError, Firewall, LogFormat, Wireguard};

impl Config {
    /// Parses the text of a file. `path` is only used in errors.
    pub(crate) fn from_yaml(text: &str, path: &Path) -> Result<Self, ConfigError> {
        if text.lines().all(|line| line.trim().is_empty() || line.trim_start().starts_with('#')) {
            return Ok(Self::default());
        }
        serde_saphyr::from_str(text).map_err(|error| {
            let (line, column) = error.location().map_or((0, 0), |at| (at.line(), at.column()));
            ConfigError::File { path: path.to_owned(), line, column, reason: reason(&error) }
        })
    }
}

/// The parser's message without its location and source snippet.
fn reason(error: &serde_saphyr::Error) -> String {
    let text = error.without_snippet().to_string();
    let first = text.lines().next().unwrap_or_default();
    let place = first.rfind(" at line ").map_or(first, |at| &first[..at]);
    place.trim_start_matches("error: ").trim().to_owned()
}

/// Defines deserializers that map an empty value to the default. Each line is `function: type = setting`, optionally followed
/// by a conversion from the deserialized value.
macro_rules! or_default {
    ($($name:ident: $type:ty = $($setting:ident).+ $(, $make:expr)?;)*) => {$(
        pub(crate) fn $name<'de, D: Deserializer<'de>>(value: D) -> Result<$type, D::Error> {
            Ok(Option::deserialize(value)?$(.map($make))?.unwrap_or(Config::default()$(.$setting)+))
        }
    )*};
}

or_default! {
    data_dir: PathBuf = data_dir;
    run_dir: PathBuf = run_dir;
    join: Vec<String> = join;
    init_if_alone: bool = init_if_alone;
    firewall: Firewall = firewall;
    wireguard: Wireguard = wireguard;
    ports_gossip: u16 = ports.gossip;
    ports_vxlan: u16 = ports.vxlan;
    ports_wireguard: u16 = ports.wireguard;
    ports_encrypted: u16 = ports.encrypted;
    dns_ttl: u32 = dns.ttl, |Seconds(ttl)| ttl;
    dns_transfer_keys: Vec<TransferKey> = dns.transfer_keys;
    log_level: String = log.level;
    log_format: LogFormat = log.format;
    docker_socket: PathBuf = docker.socket;
    dns_listen: Option<SocketAddr> = dns.listen, |DnsListen(at)| at;
    dns_upstreams: Vec<SocketAddr> = dns.upstreams, |all: Vec<Upstream>| all.iter().map(|one| one.0).collect();
}
