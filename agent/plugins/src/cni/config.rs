//! Parses a CNI request: the environment variables, and the network configuration on stdin.
//!
//! DEL and GC read only the keys that they need, so an attachment whose configuration ADD rejected
//! can still be deleted.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use api::names::resolvable;
use api::types::PortRequest;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::error::{self, CniError};
use super::keys::{self, VALID_ATTACHMENTS};
use crate::{Attachment, Plugin, PortMapping, SOCKET, is_identifier, is_nothing, nerdctl};

/// The supported versions, oldest first.
pub(super) const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The environment variables of a CNI request.
#[derive(Clone, Debug, Default)]
pub struct Env(BTreeMap<String, String>);

/// `CNI_COMMAND`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

/// What every command needs of the configuration.
#[derive(Clone, Debug)]
pub(super) struct Config {
    /// The index in [`VERSIONS`].
    version: usize,
    /// Name of the CNI network.
    pub(super) name: String,
    /// The agent's API socket.
    pub(super) socket: PathBuf,
    raw: Map<String, Value>,
}

/// The settings that only ADD reads.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct AddOptions {
    pub(super) network: String,
    /// The container's name, or else its host name, if the runtime passes one.
    pub(super) name: Option<String>,
    pub(super) service: Option<String>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) aliases: Vec<String>,
    pub(super) ips: Vec<IpAddr>,
    pub(super) mac: Option<String>,
    pub(super) ports: Vec<PortRequest>,
    pub(super) dns: Dns,
}

/// DNS settings for the result. They include no servers, because a sandbox always uses overlayd's
/// DNS server.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Dns {
    pub(super) domain: Option<String>,
    pub(super) search: Vec<String>,
    pub(super) options: Vec<String>,
}

/// A member of `cni.dev/valid-attachments`.
#[derive(Debug, Deserialize)]
pub(super) struct ValidAttachment {
    #[serde(rename = "containerID")]
    pub(super) container: String,
    pub(super) ifname: String,
}

impl Env {
    /// Reads this process's environment.
    pub fn of_process() -> Self {
        Self::new(std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }))
    }

    /// Uses the given variables.
    pub fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        Self(variables.into_iter().collect())
    }

    pub(super) fn command(&self) -> Result<Command, CniError> {
        match self.required("CNI_COMMAND")? {
            "ADD" => Ok(Command::Add),
            "DEL" => Ok(Command::Del),
            "CHECK" => Ok(Command::Check),
            "GC" => Ok(Command::Gc),
            "STATUS" => Ok(Command::Status),
            "VERSION" => Ok(Command::Version),
            other => Err(bad_environment(format!("unknown CNI_COMMAND {other:?}"))),
        }
    }

    /// The attachment that the request refers to.
    pub(super) fn attachment(&self, config: &Config) -> Result<Attachment, CniError> {
        let container = self.required("CNI_CONTAINERID")?;
        let ifname = self.required("CNI_IFNAME")?;
        Attachment::new(Plugin::Cni, &config.name, container, ifname).map_err(|bad| {
            bad_environment(format!("invalid container ID or interface name {bad:?}"))
        })
    }

    pub(super) fn netns(&self) -> Result<&str, CniError> {
        self.required("CNI_NETNS")
    }

    /// Parses `CNI_ARGS`: `KEY=VALUE;…`. Unknown keys are rejected unless `IgnoreUnknown` is true.
    fn args(&self) -> Result<BTreeMap<&str, &str>, CniError> {
        let text = self.0.get("CNI_ARGS").map_or("", String::as_str);
        let mut args = BTreeMap::new();
        for pair in text.split(';').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').ok_or_else(|| {
                bad_environment(format!("CNI_ARGS entry {pair:?} is not KEY=VALUE"))
            })?;
            args.insert(key, value);
        }
        let is_true = |value: &&str| *value == "1" || value.eq_ignore_ascii_case("true");
        let lenient = args.get("IgnoreUnknown").is_some_and(is_true);
        let known = ["IP", "MAC", POD, nerdctl::HOSTNAME, "IgnoreUnknown"];
        let unknown = args.keys().find(|key| !known.contains(key));
        match unknown {
            Some(key) if !lenient => {
                Err(bad_environment(format!("CNI_ARGS has an unknown key {key}")))
            }
            _ => Ok(args),
        }
    }

    fn required(&self, name: &str) -> Result<&str, CniError> {
        let value = self.0.get(name).map(String::as_str).filter(|value| !value.is_empty());
        value.ok_or_else(|| bad_environment(format!("{name} is missing")))
    }
}

impl Config {
    pub(super) fn read(stdin: &[u8], env: &Env) -> Result<Self, CniError> {
        let raw = keys::parse(stdin).map_err(|error| {
            CniError::new(error::UNDECODABLE, "the network configuration is not a JSON object")
                .details(error.to_string())
        })?;
        let requested = raw.get("cniVersion").and_then(Value::as_str).unwrap_or("0.1.0");
        let version = VERSIONS.iter().position(|known| *known == requested).ok_or_else(|| {
            CniError::new(
                error::INCOMPATIBLE_VERSION,
                format!("CNI version {requested} is not supported"),
            )
            .details(format!("supported versions: {}", VERSIONS.join(", ")))
        })?;
        let name: String = required(&raw, "name")?;
        if !is_identifier(&name) {
            return Err(bad_config(format!("invalid CNI network name {name:?}")));
        }
        let socket = optional::<PathBuf>(&raw, "socket")?
            .or_else(|| env.0.get("OVERLAYD_SOCKET").map(PathBuf::from))
            .unwrap_or_else(|| PathBuf::from(SOCKET));
        Ok(Self { version, name, socket, raw })
    }

    /// Fails if the configuration's CNI version does not have the command.
    pub(super) fn require(&self, command: Command) -> Result<(), CniError> {
        let since = match command {
            Command::Check => "0.4.0",
            Command::Gc | Command::Status => "1.1.0",
            Command::Add | Command::Del | Command::Version => return Ok(()),
        };
        if self.at_least(since) {
            return Ok(());
        }
        let message = format!("CNI version {} does not have this command", self.version());
        Err(CniError::new(error::INCOMPATIBLE_VERSION, message)
            .details(format!("it needs version {since} or later")))
    }

    pub(super) fn version(&self) -> &'static str {
        VERSIONS[self.version]
    }

    pub(super) fn at_least(&self, version: &str) -> bool {
        VERSIONS.iter().position(|known| *known == version).is_some_and(|n| self.version >= n)
    }

    /// The overlayd network.
    pub(super) fn network(&self) -> Result<String, CniError> {
        required(&self.raw, "network")
    }

    pub(super) fn prev_result(&self) -> Result<Option<Map<String, Value>>, CniError> {
        optional(&self.raw, "prevResult")
    }

    /// The attachments that GC must keep. A missing key is an error, because an empty list would
    /// detach all.
    pub(super) fn valid_attachments(&self) -> Result<Vec<ValidAttachment>, CniError> {
        if !self.raw.contains_key(VALID_ATTACHMENTS) {
            return Err(bad_config(format!("{VALID_ATTACHMENTS} is missing")));
        }
        Ok(optional(&self.raw, VALID_ATTACHMENTS)?.unwrap_or_default())
    }
}

impl AddOptions {
    /// Reads the options of ADD, and rejects unsupported ones.
    pub(super) fn read(config: &Config, env: &Env) -> Result<Self, CniError> {
        let raw = &config.raw;
        let unknown = raw.iter().find(|(key, value)| !keys::is_known(key) && !is_nothing(value));
        if let Some((key, value)) = unknown {
            return Err(CniError::unsupported(key, value));
        }
        let mut wanted = Self {
            network: config.network()?,
            service: optional(raw, "service")?,
            labels: optional(raw, "labels")?.unwrap_or_default(),
            aliases: optional(raw, "aliases")?.unwrap_or_default(),
            ..Self::default()
        };
        let dns: Map<String, Value> = optional(raw, "dns")?.unwrap_or_default();
        wanted.dns.add(&dns, "dns", ["nameservers", "search"])?;
        let runtime: Map<String, Value> = optional(raw, "runtimeConfig")?.unwrap_or_default();
        let mut ips: Vec<String> = Vec::new();
        if let Some(args) =
            raw.get("args").and_then(|args| args.get("cni")).and_then(Value::as_object)
        {
            ips.extend(optional::<Vec<String>>(args, "ips")?.unwrap_or_default());
        }
        for (key, value) in &runtime {
            match key.as_str() {
                "ips" => ips.extend(optional::<Vec<String>>(&runtime, key)?.unwrap_or_default()),
                "mac" => wanted.mac = optional::<String>(&runtime, key)?.filter(|m| !m.is_empty()),
                "aliases" => wanted.add_aliases(&runtime, &config.name)?,
                "dns" => {
                    let dns = optional(&runtime, key)?.unwrap_or_default();
                    wanted.dns.add(&dns, "runtimeConfig.dns", ["servers", "searches"])?;
                }
                // These keys are for other plugins.
                "cgroupPath" | "deviceID" => {}
                _ if is_nothing(value) => {}
                "portMappings" => {
                    let mappings: Vec<PortMapping> = optional(&runtime, key)?.unwrap_or_default();
                    for mapping in mappings {
                        wanted.ports.extend(mapping.requests()?);
                    }
                }
                other => {
                    return Err(CniError::unsupported(&format!("runtimeConfig.{other}"), value));
                }
            }
        }
        let args = env.args()?;
        ips.extend(args.get("IP").into_iter().flat_map(|ips| ips.split(',')).map(str::to_owned));
        let hostname = args.get(nerdctl::HOSTNAME).and_then(|name| resolvable(name));
        wanted.name = args.get(POD).map(|name| (*name).to_owned()).or_else(|| hostname.clone());
        wanted.aliases.extend(hostname);
        if let Some(mac) = args.get("MAC") {
            wanted.mac = Some((*mac).to_owned());
        }
        for text in ips {
            let address = text.split('/').next().unwrap_or_default().parse();
            let address =
                address.map_err(|_| bad_config(format!("invalid IP address {text:?}")))?;
            if !wanted.ips.contains(&address) {
                wanted.ips.push(address);
            }
        }
        Ok(wanted)
    }

    /// Adds the aliases from `runtimeConfig.aliases`, which is either a list or a map from CNI
    /// network names to lists.
    fn add_aliases(&mut self, runtime: &Map<String, Value>, name: &str) -> Result<(), CniError> {
        let given = match runtime.get("aliases") {
            Some(Value::Object(by_network)) => optional::<Vec<String>>(by_network, name)?,
            _ => optional::<Vec<String>>(runtime, "aliases")?,
        };
        self.aliases.extend(given.unwrap_or_default());
        Ok(())
    }
}

impl Dns {
    fn add(
        &mut self,
        given: &Map<String, Value>,
        place: &str,
        [servers, search]: [&str; 2],
    ) -> Result<(), CniError> {
        for (key, value) in given.iter().filter(|(_, value)| !is_nothing(value)) {
            match key.as_str() {
                "domain" => self.domain = optional(given, key)?,
                "options" => {
                    self.options.extend(optional::<Vec<String>>(given, key)?.unwrap_or_default());
                }
                _ if key == search => {
                    self.search.extend(optional::<Vec<String>>(given, key)?.unwrap_or_default());
                }
                _ if key == servers => {
                    return Err(CniError::unsupported(&format!("{place}.{servers}"), value).details(
                        "containers use the DNS server at 127.0.0.11, which forwards external names to the host's resolvers",
                    ));
                }
                other => return Err(CniError::unsupported(&format!("{place}.{other}"), value)),
            }
        }
        Ok(())
    }
}

/// The version in the configuration if it is supported, otherwise the newest.
pub(super) fn requested_version(stdin: &[u8]) -> String {
    let requested = keys::parse(stdin).ok();
    let requested =
        requested.as_ref().and_then(|value| value.get("cniVersion")).and_then(Value::as_str);
    let known = requested.filter(|requested| VERSIONS.contains(requested));
    known.unwrap_or(VERSIONS[VERSIONS.len() - 1]).to_owned()
}

fn required<T: DeserializeOwned>(from: &Map<String, Value>, key: &str) -> Result<T, CniError> {
    optional(from, key)?.ok_or_else(|| bad_config(format!("{key} is missing")))
}

fn optional<T: DeserializeOwned>(
    from: &Map<String, Value>,
    key: &str,
) -> Result<Option<T>, CniError> {
    let value = from.get(key).cloned().unwrap_or_default();
    serde_json::from_value(value)
        .map_err(|error| bad_config(format!("invalid value for {key}")).details(error.to_string()))
}

fn bad_environment(message: String) -> CniError {
    CniError::new(error::BAD_ENVIRONMENT, message)
}

pub(super) fn bad_config(message: String) -> CniError {
    CniError::new(error::BAD_CONFIG, message)
}

/// The `CNI_ARGS` key with the container's name in Podman, or the pod's name in Kubernetes.
const POD: &str = "K8S_POD_NAME";
