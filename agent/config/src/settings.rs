//! The table of settings. The file and the environment share it, so both accept the same forms.

use std::error::Error;
use std::path::{Path, PathBuf};

use crate::Config;
use crate::text::unquote;
use crate::values::{
    DnsListen, Seconds, Upstream, boolean, http_listen, is_none, items, peers, port,
};

/// One setting.
pub(crate) struct Setting {
    /// The key in the file, with a dot after its section.
    pub(crate) key: &'static str,
    /// A valid YAML value, for messages.
    pub(crate) example: &'static str,
    /// Whether it takes several values, which `set` receives comma-separated.
    pub(crate) is_list: bool,
    /// Parses a value that is not blank, and stores it.
    pub(crate) set: Setter,
}

impl Setting {
    pub(crate) fn variable(&self) -> String {
        format!("OVERLAYD_{}", self.key.replace('.', "_").to_uppercase())
    }
}

/// The dotted key and the environment variable of each setting.
pub fn keys_and_variables() -> impl Iterator<Item = (&'static str, String)> {
    SETTINGS.iter().map(|setting| (setting.key, setting.variable()))
}

type Setter = fn(&mut Config, &str) -> Result<(), Box<dyn Error>>;

/// Each line is `key, example, is_list, |text| field = value`.
macro_rules! settings {
    ($($key:literal, $example:literal, $is_list:literal, |$text:ident| $($field:ident).+ = $value:expr;)*) => {
        &[$(Setting {
            key: $key,
            example: $example,
            is_list: $is_list,
            set: |config, $text| {
                config$(.$field)+ = $value;
                Ok(())
            },
        }),*]
    };
}

pub(crate) const SETTINGS: &[Setting] = settings! {
    "name", "host1", false, |text| name = Some(unquote(text).to_owned());
    "advertise", "[eth0, 192.0.2.1]", true, |text| advertise = Some(items(text).collect::<Vec<_>>().join(",").parse()?);
    "listen", "\"192.0.2.1:7947\"", false, |text| listen = Some(unquote(text).parse()?);
    "metrics_listen", "\"192.0.2.1:9947\"", false, |text| metrics_listen = http_listen(unquote(text))?;
    "health_listen", "\"192.0.2.1:9948\"", false, |text| health_listen = http_listen(unquote(text))?;
    "join", "[192.0.2.1, \"host2:7947\"]", true, |text| join = peers(text)?;
    "token_file", "/etc/overlayd/token", false, |text| token_file = Some(path(text));
    "init_if_alone", "true", false, |text| init_if_alone = boolean(unquote(text))?;
    "ports.gossip", "7947", false, |text| ports.gossip = port(unquote(text))?;
    "ports.vxlan", "7948", false, |text| ports.vxlan = port(unquote(text))?;
    "ports.wireguard", "7949", false, |text| ports.wireguard = port(unquote(text))?;
    "ports.encrypted", "7950", false, |text| ports.encrypted = port(unquote(text))?;
    "dns.upstreams", "[192.0.2.53, \"[2001:db8::53]:53\"]", true,
        |text| dns.upstreams = items(text).map(|one| one.parse().map(|Upstream(at)| at)).collect::<Result<_, _>>()?;
    "dns.ttl", "30s", false, |text| dns.ttl = unquote(text).parse::<Seconds>()?.0;
    "dns.listen", "127.0.0.79", false, |text| dns.listen = unquote(text).parse::<DnsListen>()?.0;
    "dns.transfer_keys", "[\"hmac-sha256:NAME:SECRET\"]", true,
        |text| dns.transfer_keys = items(text).filter(|one| !is_none(one)).map(str::parse).collect::<Result<_, _>>()?;
    "firewall", "integrate", false, |text| firewall = unquote(text).parse()?;
    "wireguard", "auto", false, |text| wireguard = unquote(text).parse()?;
    "fast_path", "off", false, |text| fast_path = unquote(text).parse()?;
    "docker.enabled", "false", false, |text| docker.enabled = Some(boolean(unquote(text))?);
    "docker.plugin_socket", "/run/docker/plugins/overlayd.sock", false, |text| docker.plugin_socket = Some(socket(text));
    "docker.socket", "/run/docker.sock", false, |text| docker.socket = socket(text);
    "docker.save_images", "false", false, |text| docker.save_images = boolean(unquote(text))?;
    "flows.enabled", "false", false, |text| flows.enabled = boolean(unquote(text))?;
    "log.level", "debug", true, |text| log.level = unquote(text).to_owned();
    "log.format", "json", false, |text| log.format = unquote(text).parse()?;
    "data_dir", "/var/lib/overlayd", false, |text| data_dir = path(text);
    "run_dir", "/run/overlayd", false, |text| run_dir = path(text);
};

/// Strips stray quotes and white space from a path. If the unstripped path exists, it is kept,
/// because a node's keys may be stored there.
pub(crate) fn path(text: &str) -> PathBuf {
    let clean = unquote(text);
    if clean != text && Path::new(text).exists() { text.into() } else { clean.into() }
}

/// The path of a Unix socket, which may be written as in `DOCKER_HOST`.
fn socket(text: &str) -> PathBuf {
    unquote(text).strip_prefix("unix://").map_or_else(|| path(text), PathBuf::from)
}
