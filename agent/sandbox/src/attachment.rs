//! Identifies the endpoints that the CNI and netavark plugins create. The plugins and the agent
//! both use this module.

mod pending;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::Path;

pub use pending::PendingDetach;

/// A container engine plugin that the `overlayd` binary can run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plugin {
    /// `overlayd-cni`: containerd, nerdctl, Podman before 5.
    Cni,
    /// `overlayd-netavark`: Podman.
    Netavark,
}

/// Identifies one interface of one container on this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    /// The plugin that created it.
    pub plugin: Plugin,
    /// The engine's name of the network.
    pub network: String,
    /// The engine's id of the container.
    pub container: String,
    /// Name of the interface in the container.
    pub ifname: String,
}

impl Attachment {
    /// Validates the names that an engine passed.
    ///
    /// # Errors
    /// Returns the first invalid name. The names become part of a file name.
    pub fn new(
        plugin: Plugin,
        network: &str,
        container: &str,
        ifname: &str,
    ) -> Result<Self, String> {
        let is_ifname = (1..=15).contains(&ifname.len())
            && ![".", ".."].contains(&ifname)
            && !ifname.contains(|c: char| c == '/' || c == ':' || c.is_whitespace());
        let names = [
            (network, is_identifier(network)),
            (container, is_identifier(container)),
            (ifname, is_ifname),
        ];
        if let Some((bad, _)) = names.into_iter().find(|(_, is_good)| !is_good) {
            return Err(bad.to_owned());
        }
        let [network, container, ifname] = [network, container, ifname].map(str::to_owned);
        Ok(Self { plugin, network, container, ifname })
    }

    /// The labels by which the endpoint is found again.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let values = [&self.network, &self.container, &self.ifname];
        let labels = self.plugin.labels().into_iter().zip(values);
        labels.map(|(key, value)| (key, value.clone())).collect()
    }

    /// The attachment that an endpoint's labels identify, if any.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        Plugin::ALL.into_iter().find_map(|plugin| {
            let [network, container, ifname] = plugin.labels().map(|key| labels.get(&key).cloned());
            let network = network?;
            let container = container?;
            let ifname = ifname?;
            Some(Self { plugin, network, container, ifname })
        })
    }
}

impl Plugin {
    /// The plugin that the program name (`argv[0]`) selects, if any.
    pub fn called_as(program: Option<&OsStr>) -> Option<Self> {
        let name = Path::new(program?).file_name()?.to_str()?.strip_prefix("overlayd-")?;
        Self::ALL.into_iter().find(|plugin| plugin.word() == name)
    }

    fn labels(self) -> [String; 3] {
        ["network", "container", "ifname"].map(|what| format!("overlayd.{}.{what}", self.word()))
    }

    /// The plugin's name without the `overlayd-` prefix.
    fn word(self) -> &'static str {
        match self {
            Self::Cni => "cni",
            Self::Netavark => "netavark",
        }
    }

    const ALL: [Self; 2] = [Self::Cni, Self::Netavark];
}

/// Whether `text` is a valid container ID or network name.
pub fn is_identifier(text: &str) -> bool {
    text.len() <= 100
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attachment(plugin: Plugin, container: &str) -> Attachment {
        let (network, ifname) = ("app".into(), "eth0".into());
        Attachment { plugin, network, container: container.into(), ifname }
    }

    #[test]
    fn attachment_round_trips_through_labels() {
        let [cni, netavark] = Plugin::ALL.map(|plugin| attachment(plugin, "c1"));
        assert_eq!(Attachment::from_labels(&cni.labels()), Some(cni.clone()));
        assert_eq!(Attachment::from_labels(&netavark.labels()), Some(netavark));
        assert_eq!(cni.labels()["overlayd.cni.container"], "c1");
        let mut some = cni.labels();
        some.remove("overlayd.cni.ifname");
        assert_eq!(Attachment::from_labels(&some), None);
    }

    #[test]
    fn a_plugin_is_known_by_its_name() {
        let called = |program: &str| Plugin::called_as(Some(OsStr::new(program)));
        assert_eq!(called("/opt/cni/bin/overlayd-cni"), Some(Plugin::Cni));
        assert_eq!(called("overlayd-netavark"), Some(Plugin::Netavark));
        assert_eq!(called("/usr/bin/overlayd"), None);
        assert_eq!(called("/usr/bin/overlayd-cni/overlayd"), None);
        assert_eq!(Plugin::called_as(None), None);
    }
}
