//! Interface names: how they derive from VNIs and MAC addresses, and how to recognise them.

use std::iter;

use data_encoding::BASE64URL_NOPAD;
use types::MacAddr;

#[cfg(feature = "kernel")]
use crate::state::LinkKind;

/// The bridge of a network, in the network's namespace.
pub const BRIDGE: &str = "br0";
/// The link to other hosts in a network's namespace: a VXLAN device, or a TAP with userspace
/// WireGuard.
pub const TUNNEL: &str = "vx0";
/// The encrypted link to other hosts, in a network that was created without encryption.
pub const SECOND_TUNNEL: &str = "vx1";
/// Matches both tunnel links in a rule.
pub(crate) const ANY_TUNNEL: &str = "vx*";
/// The WireGuard device, in a namespace of its own.
pub(crate) const WIREGUARD: &str = "wg0";
/// The host's link to the hub. No uplink has such a name, and the link is not in [`LINK_GROUP`],
/// whose rules are those of uplinks.
pub const HUB_LINK: &str = "ov-hub";
/// The network's end of its uplink.
pub const UPLINK: &str = "up0";
/// The network's end of its handoff link, the veth pair that carries only frames of the fast path.
pub const HANDOFF: &str = "fp0";
/// The set in a network's bridge table that holds the remote MACs with recent traffic.
pub(crate) const RECENT_MACS: &str = "recent_macs";
/// The name prefix of links for container engines. The MAC takes the other 12 characters.
const ENGINE_LINK: &str = "ovs";
/// The name prefix of ports on a host bridge.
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

/// Name of the host's end of a network's handoff link. No uplink has such a name, because `x` is
/// not a hex digit.
pub fn handoff_name(vni: u32) -> String {
    format!("ov-x{vni:x}")
}

/// Whether this is the name of the host's end of a handoff link.
pub fn is_handoff(name: &str) -> bool {
    name.starts_with("ov-x")
}

/// Name of the container engine's end of a veth pair, in the host's namespace, until the engine
/// moves it.
pub fn engine_name(mac: MacAddr) -> String {
    format!("e{}", &port_name(mac)[1..])
}

/// Name of the bridge's end of an endpoint's veth.
pub fn port_name(mac: MacAddr) -> String {
    let digit = |nibble| char::from_digit(u32::from(nibble), 16);
    let digits = mac.0.into_iter().flat_map(|b| [b >> 4, b & 0xf]).filter_map(digit);
    iter::once('p').chain(digits).collect()
}

/// The MAC of the endpoint that a bridge port belongs to; `None` if the name is not that of an
/// endpoint's port.
pub fn port_mac(port: &str) -> Option<MacAddr> {
    let digits = port.strip_prefix('p').filter(|digits| digits.len() == 12)?;
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let [_, _, mac @ ..] = u64::from_str_radix(digits, 16).ok().filter(|_| is_hex)?.to_be_bytes();
    Some(MacAddr(mac))
}

/// The link alias for a network, within the kernel's limit of 255 bytes.
pub(crate) fn alias(network: &str) -> String {
    let mut text = format!("overlayd {network}");
    while text.len() > 255 {
        text.pop();
    }
    text
}

/// Name of a link in the host's namespace, until a container engine moves it.
pub fn engine_link_name(mac: MacAddr) -> String {
    format!("{ENGINE_LINK}{}", &port_name(mac)[1..])
}

/// Name of an endpoint's port on a host bridge. It encodes both the VNI and the MAC, because the
/// ports of all networks share the host's namespace.
pub(crate) fn bridge_port_name(vni: u32, mac: MacAddr) -> String {
    let [_, vni @ ..] = vni.to_be_bytes();
    format!("{BRIDGE_PORT}{}", BASE64URL_NOPAD.encode(&[&vni[..], &mac.0].concat()))
}

/// The endpoint's MAC in the name of a host bridge port; `None` for any other name.
#[cfg(feature = "kernel")]
pub(crate) fn bridge_port_of(name: &str) -> Option<MacAddr> {
    let bytes = BASE64URL_NOPAD.decode(name.strip_prefix(BRIDGE_PORT)?.as_bytes()).ok()?;
    bytes.get(3..)?.try_into().ok().map(MacAddr)
}

/// Whether a host link was created for a container engine. Such a link is not in our link group,
/// because it would keep the group in the sandbox.
#[cfg(feature = "kernel")]
pub(crate) fn is_for_engine(name: &str, kind: &LinkKind) -> bool {
    matches!(kind, LinkKind::Shared { .. }) && name.starts_with(ENGINE_LINK)
}

/// Whether overlayd may create or use a host link of this name: it has our prefix, or a dot as in a
/// VLAN's name.
#[cfg(feature = "kernel")]
pub(crate) fn may_be_ours(name: &str) -> bool {
    name.starts_with("ov") || name.contains('.')
}
