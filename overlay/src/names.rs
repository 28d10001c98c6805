//! Interface names: how they derive from VNIs and MAC addresses, and how to recognise them.

use std::iter;

use data_encoding::BASE64URL_NOPAD;
use words::MacAddr;

#[cfg(feature = "kernel")]
use crate::state::LinkKind;

/// The bridge of a network, in its hidden namespace.
pub(crate) const BRIDGE: &str = "br0";
/// The link to other hosts in a network's namespace: a VXLAN device, or a TAP with userspace WireGuard.
pub const TUNNEL: &str = "vx0";
/// The WireGuard device, in a hidden namespace of its own.
pub(crate) const WIREGUARD: &str = "wg0";
/// The network's end of its uplink.
pub(crate) const UPLINK: &str = "up0";
/// The network's end of its handoff link, the veth pair that carries only frames of the fast path.
pub const HANDOFF: &str = "fp0";
/// The set in a network's bridge table that holds the remote MACs with recent traffic.
pub(crate) const RECENT_MACS: &str = "recent_macs";
/// First letters of links for engines, of which a MAC leaves three.
const ENGINE_LINK: &str = "ovs";
/// First letters of ports on the host's bridge.
const BRIDGE_PORT: &str = "ovb";

/// The link group that marks overlayd's links. Rules and observation match on it.
pub const LINK_GROUP: u32 = 0x6f76;
/// Group of ports that are about to be removed together.
#[cfg(feature = "kernel")]
pub(crate) const LEAVING_GROUP: u32 = LINK_GROUP + 1;

/// Name of the host's end of a network's uplink.
pub fn uplink_name(vni: u32) -> String {
    format!("ov-{vni:x}")
}

/// Name of the host's end of a network's handoff link. No uplink has such a name, because `x` is not a hex digit.
pub fn handoff_name(vni: u32) -> String {
    format!("ov-x{vni:x}")
}

/// Whether this is the name of the host's end of a handoff link.
pub fn is_handoff(name: &str) -> bool {
    name.starts_with("ov-x")
}

/// Name of the other end of an engine's veth, in the host's namespace, until the engine moves it.
pub fn engine_name(mac: MacAddr) -> String {
    format!("e{}", &port_name(mac)[1..])
}

/// Name of the bridge's end of an endpoint's veth.
pub fn port_name(mac: MacAddr) -> String {
    let digit = |nibble| char::from_digit(u32::from(nibble), 16);
    let digits = mac.0.into_iter().flat_map(|b| [b >> 4, b & 0xf]).filter_map(digit);
    iter::once('p').chain(digits).collect()
}

/// The MAC of the endpoint that a bridge port belongs to; `None` if the name is not that of an endpoint's port.
pub fn port_mac(port: &str) -> Option<MacAddr> {
    let digits = port.strip_prefix('p').filter(|digits| digits.len() == 12)?;
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let [_, _, mac @ ..] = u64::from_str_radix(digits, 16).ok().filter(|_| is_hex)?.to_be_bytes();
    Some(MacAddr(mac))
}

/// The kernel takes 255 bytes of alias.
pub(crate) fn alias(network: &str) -> String {
    let mut text = format!("overlayd {network}");
    while text.len() > 255 {
        text.pop();
    }
    text
}

/// Name, in the host's namespace, of a link that a container engine takes from there.
pub fn engine_link_name(mac: MacAddr) -> String {
    format!("{ENGINE_LINK}{}", &port_name(mac)[1..])
}

/// Name of the port of an endpoint on the host's bridge: VNI and MAC, since all ports there share a namespace.
pub(crate) fn bridge_port_name(vni: u32, mac: MacAddr) -> String {
    let [_, vni @ ..] = vni.to_be_bytes();
    format!("{BRIDGE_PORT}{}", BASE64URL_NOPAD.encode(&[&vni[..], &mac.0].concat()))
}

/// The MAC of the endpoint that a port of that name is for, if it is the name of one.
#[cfg(feature = "kernel")]
pub(crate) fn bridge_port_of(name: &str) -> Option<MacAddr> {
    let bytes = BASE64URL_NOPAD.decode(name.strip_prefix(BRIDGE_PORT)?.as_bytes()).ok()?;
    Some(MacAddr(*bytes.get(3..)?.first_chunk()?)).filter(|_| bytes.len() == 9)
}

/// Whether a link in the host's namespace is one for an engine. Such a link has no mark of ours, which it would take along.
#[cfg(feature = "kernel")]
pub(crate) fn is_for_engine(name: &str, kind: &LinkKind) -> bool {
    matches!(kind, LinkKind::Shared { .. }) && name.starts_with(ENGINE_LINK)
}

/// Whether a link in the host's namespace may be one that we make or use, by its name alone: ours begin alike, and a VLAN's has a dot.
#[cfg(feature = "kernel")]
pub(crate) fn may_be_ours(name: &str) -> bool {
    name.starts_with("ov") || name.contains('.')
}
