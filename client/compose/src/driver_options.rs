//! Parses a network's `driver_opts`. An option that restricts traffic is honoured or refused, never
//! ignored.

use std::net::{IpAddr, Ipv4Addr};

use super::diagnostic::Findings;
use super::node::{Entry, Map, Node};
use super::{fields, keys};

/// The options of Docker's drivers that overlayd has too.
#[derive(Default)]
pub(super) struct Options {
    pub(super) encrypted: Option<bool>,
    pub(super) mtu: Option<u16>,
    pub(super) parent: Option<String>,
    pub(super) mode: Option<String>,
    /// Whether the network's containers may not reach each other.
    pub(super) isolated: bool,
    /// The default host address for published ports.
    pub(super) host_binding: Option<IpAddr>,
}

impl Options {
    /// Reads the options of `network`. `physical` is its driver, unless it is an overlay network.
    pub(super) fn read(
        network: &Map,
        physical: Option<&str>,
        is_internal: bool,
        findings: &mut Findings,
    ) -> Self {
        let mut options = Self::default();
        let Some(node) = fields::given(network, "driver_opts") else { return options };
        let Some(map) = node.map() else {
            let message = format!("`driver_opts` must be a mapping, not {}", node.kind().name());
            findings.error(&node.place, message);
            return options;
        };
        let driver = network.get("driver").and_then(Node::scalar);
        // Docker's other drivers ignore the bridge options, so applying one could break a working
        // stack.
        let is_bridge = !matches!(driver, Some("overlay" | "macvlan" | "ipvlan"));
        for entry in &map.entries {
            let what = format!("`{}`", entry.key);
            let node = &entry.node;
            let is_empty = node.is_null() || node.scalar() == Some("");
            match (entry.key.as_str(), physical) {
                ("encrypted", None) if is_empty => options.encrypted = Some(true),
                ("encrypted", None) => options.encrypted = fields::boolean(&what, node, findings),
                (key, _) if asks_for_encryption(key, node) => {
                    let hint = "only `encrypted` on an overlay network encrypts traffic";
                    findings
                        .strict_error(&entry.place, format!("driver option {what} has no effect"))
                        .hint(hint);
                }
                _ if is_empty => {}
                (MTU_OPTION, _) => options.mtu = mtu(&what, node, findings),
                ("parent", Some(_)) => options.parent = fields::word(&what, node, findings),
                ("macvlan_mode", Some("macvlan")) | ("ipvlan_mode", Some("ipvlan")) => {
                    options.mode = fields::word(&what, node, findings);
                }
                ("ipvlan_flag", Some("ipvlan")) if node.scalar() == Some("bridge") => {}
                ("ipvlan_flag", Some("ipvlan")) => {
                    refuse(
                        entry,
                        "containers would reach each other directly",
                        "remove it",
                        findings,
                    );
                }
                ("com.docker.network.bridge.host_binding_ipv4", _) => {
                    // Despite its name, the option takes IPv6 too. 0.0.0.0 is its default, and
                    // means both families.
                    options.host_binding = fields::parsed(&what, "an IP address", node, findings)
                        .filter(|ip: &IpAddr| *ip != Ipv4Addr::UNSPECIFIED);
                }
                (key, _) => match key.strip_prefix("com.docker.network.bridge.") {
                    Some(option) if is_bridge => {
                        options.bridge(option, entry, is_internal, findings)
                    }
                    _ if restricts(entry, is_internal) => {
                        let hint = "remove it, and set `internal: true`, or `isolated: true` under `x-overlayd`";
                        findings
                            .strict_error(
                                &entry.place,
                                format!("driver option {what} has no effect"),
                            )
                            .hint(hint);
                    }
                    _ => ignore(entry, findings),
                },
            }
        }
        options
    }

    fn bridge(&mut self, option: &str, entry: &Entry, is_internal: bool, findings: &mut Findings) {
        let value = entry.node.scalar().unwrap_or_default();
        let mut flag = || match value {
            // Docker also accepts one-letter booleans.
            "t" | "T" => Some(true),
            "f" | "F" => Some(false),
            _ => fields::boolean(&format!("`{}`", entry.key), &entry.node, findings),
        };
        let blocks_egress = match (option, value) {
            ("enable_icc", _) => {
                self.isolated = flag() == Some(false);
                false
            }
            ("enable_ip_masquerade", _) => flag() == Some(false),
            ("inhibit_ipv4", _) => flag() == Some(true),
            ("gateway_mode_ipv4" | "gateway_mode_ipv6", "nat") | ("default_bridge", _) => false,
            ("gateway_mode_ipv4" | "gateway_mode_ipv6", "isolated") => true,
            ("gateway_mode_ipv4" | "gateway_mode_ipv6", "routed") => {
                let way_out = "remove it, or use a macvlan or ipvlan network";
                return refuse(
                    entry,
                    "ports would be published on the hosts' addresses",
                    way_out,
                    findings,
                );
            }
            _ => return ignore(entry, findings),
        };
        if blocks_egress && !is_internal {
            let way_out = "set `internal: true`, or remove the option";
            refuse(entry, "containers would reach the outside through NAT", way_out, findings);
        }
    }
}

fn asks_for_encryption(key: &str, value: &Node) -> bool {
    let option = key.rsplit('.').next().unwrap_or_default();
    let is_meant = option.starts_with("encrypt") || keys::misspelt(option, ["encrypted"]).is_some();
    is_meant && fields::flag(value) != Some(false)
}

/// Whether an option would restrict traffic with the bridge driver and its prefix.
pub(super) fn restricts(entry: &Entry, is_internal: bool) -> bool {
    let option = entry.key.rsplit('.').next().unwrap_or_default();
    let mut options = Options::default();
    let mut findings = Findings::default();
    options.bridge(option, entry, is_internal, &mut findings);
    options.isolated || findings.has_errors() || option == "host_binding_ipv4"
}

fn refuse(entry: &Entry, effect: &str, way_out: &str, findings: &mut Findings) {
    let message =
        format!("driver option `{}` is not supported, and without it {effect}", entry.key);
    findings.error(&entry.place, message).hint(way_out);
}

fn ignore(entry: &Entry, findings: &mut Findings) {
    findings.notice(&entry.place, format!("driver option `{}` is ignored by overlayd", entry.key));
}

/// Reads Docker's MTU option, where 0 selects the default. Docker accepts any size, so a size that
/// overlayd does not support is clamped, with a notice.
fn mtu(what: &str, node: &Node, findings: &mut Findings) -> Option<u16> {
    let asked = fields::integer(what, 0..=u32::MAX, node, findings).filter(|mtu| *mtu > 0)?;
    let mtu = asked.clamp(MIN_MTU, MAX_MTU);
    if mtu != asked {
        let message = format!("the MTU must be from {MIN_MTU} to {MAX_MTU}; using {mtu}");
        findings.notice(&node.place, message);
    }
    u16::try_from(mtu).ok()
}

/// `x-overlayd.mtu`.
pub(super) fn read_mtu(what: &str, node: &Node, findings: &mut Findings) -> Option<u16> {
    fields::integer(what, MIN_MTU..=MAX_MTU, node, findings).and_then(|mtu| u16::try_from(mtu).ok())
}

/// The MTU of the interfaces on a Swarm overlay network whose [`MTU_OPTION`] is `underlay_mtu`.
/// `None` if that selects the default. The result may be below [`MIN_MTU`].
///
/// It follows `maxMTU` in moby's `daemon/libnetwork/drivers/overlay/encryption.go`, for IPv4.
pub fn swarm_mtu(underlay_mtu: u32, is_encrypted: bool) -> Option<u32> {
    if underlay_mtu == 0 {
        return None;
    }
    let mut mtu = underlay_mtu.saturating_sub(VXLAN_OVERHEAD);
    if is_encrypted {
        mtu = mtu.saturating_sub(ESP_OVERHEAD);
        mtu -= mtu % ESP_ALIGNMENT;
    }
    Some(mtu)
}

/// Docker's driver option for a network's MTU.
pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// The smallest MTU of a network.
pub const MIN_MTU: u32 = 1_280;
/// The largest MTU of a network.
pub const MAX_MTU: u32 = 65_000;
const VXLAN_OVERHEAD: u32 = 50;
const ESP_OVERHEAD: u32 = 26;
const ESP_ALIGNMENT: u32 = 4;
