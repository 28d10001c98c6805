//! Reads settings from `OVERLAYD_*` environment variables.

use std::fmt::Display;
use std::str::FromStr;

use crate::values::{DnsListen, Seconds, Upstream};
use crate::{Config, ConfigError, Token};

/// Looks up environment variables.
pub(crate) struct Environment<'a>(pub(crate) &'a dyn Fn(&str) -> Option<String>);

impl Environment<'_> {
    /// The value of `OVERLAYD_{name}`, unless it is unset or empty.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.0(&format!("OVERLAYD_{name}")).filter(|value| !value.is_empty())
    }

    /// Overrides the settings whose variables are set.
    pub(crate) fn set(&self, config: &mut Config) -> Result<(), ConfigError> {
        self.read("DATA_DIR", &mut config.data_dir, str::parse)?;
        self.read("RUN_DIR", &mut config.run_dir, str::parse)?;
        self.read("ADVERTISE", &mut config.advertise, some)?;
        self.read("LISTEN", &mut config.listen, some)?;
        self.read("METRICS_LISTEN", &mut config.metrics_listen, some)?;
        self.read("NAME", &mut config.name, some)?;
        self.read("TOKEN_FILE", &mut config.token_file, some)?;
        self.read("TOKEN", &mut config.token, |text| some(text).map(|text| text.map(Token)))?;
        self.read("JOIN", &mut config.join, |text| list(text, str::parse))?;
        self.read("INIT_IF_ALONE", &mut config.init_if_alone, str::parse)?;
        self.read("FIREWALL", &mut config.firewall, str::parse)?;
        self.read("WIREGUARD", &mut config.wireguard, str::parse)?;
        self.read("PORTS_GOSSIP", &mut config.ports.gossip, str::parse)?;
        self.read("PORTS_VXLAN", &mut config.ports.vxlan, str::parse)?;
        self.read("PORTS_WIREGUARD", &mut config.ports.wireguard, str::parse)?;
        self.read("PORTS_ENCRYPTED", &mut config.ports.encrypted, str::parse)?;
        self.read("DNS_TTL", &mut config.dns.ttl, |text| text.parse().map(|Seconds(ttl)| ttl))?;
        self.read("DNS_LISTEN", &mut config.dns.listen, |text| {
            text.parse().map(|DnsListen(at)| at)
        })?;
        self.read("DNS_UPSTREAMS", &mut config.dns.upstreams, |text| {
            list(text, |one| one.parse().map(|Upstream(at)| at))
        })?;
        self.read("DNS_TRANSFER_KEYS", &mut config.dns.transfer_keys, |text| {
            list(text, str::parse)
        })?;
        self.read("LOG_LEVEL", &mut config.log.level, str::parse)?;
        self.read("LOG_FORMAT", &mut config.log.format, str::parse)?;
        self.read("DOCKER_ENABLED", &mut config.docker.enabled, some)?;
        self.read("DOCKER_PLUGIN_SOCKET", &mut config.docker.plugin_socket, some)?;
        self.read("DOCKER_SOCKET", &mut config.docker.socket, str::parse)
    }

    fn read<T, E: Display>(
        &self,
        name: &str,
        setting: &mut T,
        parse: fn(&str) -> Result<T, E>,
    ) -> Result<(), ConfigError> {
        let Some(value) = self.get(name) else { return Ok(()) };
        *setting = parse(&value).map_err(|error| ConfigError::Environment {
            variable: format!("OVERLAYD_{name}"),
            value: if name.ends_with("_KEYS") { "…".into() } else { value },
            reason: error.to_string(),
        })?;
        Ok(())
    }
}

fn some<T: FromStr>(text: &str) -> Result<Option<T>, T::Err> {
    text.parse().map(Some)
}

fn list<T, E>(text: &str, parse: fn(&str) -> Result<T, E>) -> Result<Vec<T>, E> {
    text.split(',').map(|item| parse(item.trim())).collect()
}
