//! Reads how the calling thread's network namespace would send VXLAN packets: the route to each
//! peer, and the IPsec policies and policy rules that could treat them specially. The fast path
//! skips the IP stack, and would bypass those policies and rules.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkInfo, LinkLayerType};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::constants::NETLINK_XFRM;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::{decode, encode};

/// What decides the path of the host's VXLAN packets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnderlayRoutes {
    /// The route to each peer that has a unicast route without encapsulation or an MTU of its own.
    pub routes: BTreeMap<IpAddr, UnderlayRoute>,
    /// Whether the host has an XFRM policy that is not bound to a socket, or blocks by default.
    pub has_ipsec: bool,
    /// The foreign policy rules that select by more than addresses. Each is listed as
    /// `(is_ipv6, priority)`.
    pub selective_rules: Vec<(bool, u32)>,
}

/// The route to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnderlayRoute {
    /// The source address of packets to the peer.
    pub source: IpAddr,
    /// The device that they leave through.
    pub device: UnderlayDevice,
}

/// A device that a route leaves through.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnderlayDevice {
    /// Its index.
    pub index: u32,
    /// Its name.
    pub name: String,
    /// Its kind, such as `vlan`; `None` for hardware.
    pub kind: Option<String>,
    /// Whether it has Ethernet headers and resolves neighbours.
    pub is_ethernet: bool,
    /// Whether it has a master device, such as a VRF.
    pub has_master: bool,
    /// Whether it is a bridge or an Open vSwitch port, or is stacked on one.
    pub is_bridged: bool,
}

/// Reads the routes from `source`, which may be unspecified, to `peers`.
///
/// # Errors
/// The rules or the IPsec policies cannot be read.
pub fn underlay_routes(source: IpAddr, peers: &[IpAddr]) -> io::Result<UnderlayRoutes> {
    let mut socket = BlockingSocket::open_here(ReadBudget::ALL)?;
    let rules = socket.dump(RouteNetlinkMessage::GetRule(RuleMessage::default()));
    let rules = rules.map_err(io::Error::other)?;
    let routes = look_up(&mut socket, source, peers, is_plain);
    let selective_rules = rules.iter().filter_map(selective_rule).collect();
    Ok(UnderlayRoutes { routes, has_ipsec: has_ipsec()?, selective_rules })
}

/// The unicast route to each peer, even if it has encapsulation or an MTU of its own.
///
/// # Errors
/// No netlink socket can be opened.
pub fn peer_routes(
    source: IpAddr,
    peers: &[IpAddr],
) -> io::Result<BTreeMap<IpAddr, UnderlayRoute>> {
    let mut socket = BlockingSocket::open_here(ReadBudget::ALL)?;
    Ok(look_up(&mut socket, source, peers, |_| true))
}

fn look_up(
    socket: &mut BlockingSocket,
    source: IpAddr,
    peers: &[IpAddr],
    accepts: fn(&RouteMessage) -> bool,
) -> BTreeMap<IpAddr, UnderlayRoute> {
    let mut routes = BTreeMap::new();
    let mut devices = BTreeMap::new();
    for peer in peers {
        let Some((index, source)) = route(socket, source, *peer, accepts) else { continue };
        if let Some(device) = devices.entry(index).or_insert_with(|| device(socket, index)) {
            routes.insert(*peer, UnderlayRoute { source, device: device.clone() });
        }
    }
    routes
}

/// `bpf_fib_lookup` ignores a route's encapsulation, and an MTU that is not locked.
fn is_plain(route: &RouteMessage) -> bool {
    let encapsulates = route.attributes.iter().any(|attribute| {
        matches!(attribute, RouteAttribute::Encap(_) | RouteAttribute::EncapType(_))
    });
    !encapsulates && decode::route_mtu(route).is_none()
}

/// The output device and the source address, as `ip route get` finds them.
fn route(
    socket: &mut BlockingSocket,
    source: IpAddr,
    peer: IpAddr,
    accepts: fn(&RouteMessage) -> bool,
) -> Option<(u32, IpAddr)> {
    let (family, bits) =
        if peer.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };
    let mut request = RouteMessage::default();
    (request.header.address_family, request.header.destination_prefix_length) = (family, bits);
    request.attributes.push(RouteAttribute::Destination(peer.into()));
    if source.is_ipv4() != peer.is_ipv4() {
        return None;
    }
    let mut source = Some(source).filter(|source| !source.is_unspecified());
    if let Some(source) = source {
        request.header.source_prefix_length = bits;
        request.attributes.push(RouteAttribute::Source(source.into()));
    }
    let answer = socket.request(RouteNetlinkMessage::GetRoute(request)).ok()?.pop()?;
    let RouteNetlinkMessage::NewRoute(answer) = answer else { return None };
    let mut index = None;
    for attribute in &answer.attributes {
        match attribute {
            RouteAttribute::Oif(found) => index = Some(*found),
            RouteAttribute::PrefSource(address) => source = source.or(decode::ip(address)),
            _ => {}
        }
    }
    index.zip(source).filter(|_| answer.header.kind == RouteType::Unicast && accepts(&answer))
}

fn device(socket: &mut BlockingSocket, index: u32) -> Option<UnderlayDevice> {
    let answer =
        socket.request(RouteNetlinkMessage::GetLink(encode::link_at(index))).ok()?.pop()?;
    let RouteNetlinkMessage::NewLink(answer) = answer else { return None };
    let kind = answer.attributes.iter().find_map(|attribute| {
        let LinkAttribute::LinkInfo(infos) = attribute else { return None };
        infos.iter().find_map(|info| match info {
            LinkInfo::Kind(kind) => Some(kind.to_string()),
            _ => None,
        })
    });
    let is_ethernet = answer.header.link_layer_type == LinkLayerType::Ether
        && !answer.header.flags.contains(LinkFlags::Noarp);
    let link = decode::link(&answer);
    let is_bridged = match kind.as_deref() {
        Some("bridge" | "openvswitch") => true,
        Some("vlan" | "macvlan") => {
            // A parent in another namespace cannot be read, and may be a bridge.
            let is_here = !answer
                .attributes
                .iter()
                .any(|attribute| matches!(attribute, LinkAttribute::LinkNetNsId(_)));
            let parent = link.other.filter(|_| is_here).and_then(|parent| device(socket, parent));
            parent.is_none_or(|parent| parent.is_bridged)
        }
        _ => false,
    };
    let has_master = link.master.is_some();
    Some(UnderlayDevice { index, name: link.name, kind, is_ethernet, has_master, is_bridged })
}

fn selective_rule(message: &RouteNetlinkMessage) -> Option<(bool, u32)> {
    let RouteNetlinkMessage::NewRule(rule) = message else { return None };
    let family = rule.header.family;
    let is_ip = [AddressFamily::Inet, AddressFamily::Inet6].contains(&family);
    let mut priority = 0;
    let mut is_selective = rule.header.tos != 0;
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Priority(number) => priority = *number,
            RuleAttribute::Source(_)
            | RuleAttribute::Destination(_)
            | RuleAttribute::Table(_)
            | RuleAttribute::Goto(_)
            | RuleAttribute::Protocol(_)
            | RuleAttribute::SuppressPrefixLen(_)
            // An `l3mdev` rule matches only devices in a VRF.
            | RuleAttribute::L3MDev(_) => {}
            _ => is_selective = true,
        }
    }
    (is_ip && is_selective && decode::rule(rule).is_none())
        .then_some((family == AddressFamily::Inet6, priority))
}

fn has_ipsec() -> io::Result<bool> {
    let mut socket = match BlockingSocket::open_for(NETLINK_XFRM, ReadBudget::ALL) {
        // Without XFRM netlink, only PF_KEY can add policies. They cannot be counted, so assume
        // that some exist if the kernel has PF_KEY.
        Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => {
            return Ok(Path::new("/proc/thread-self/net/pfkey").exists());
        }
        socket => socket?,
    };
    let mut ask = |kind| {
        let answers = socket.request(XfrmMessage { kind, payload: vec![0; 4] });
        answers.map(|mut answers| answers.pop().map(|answer| answer.payload).unwrap_or_default())
    };
    // The flags and the header of `XFRMA_SPD_INFO` precede the numbers of inbound, outbound and
    // forward policies.
    let info = ask(XFRM_MSG_GETSPDINFO).map_err(io::Error::other)?;
    let has_policies = info.get(8..20).is_none_or(|counts| counts.iter().any(|byte| *byte != 0));
    let defaults = match ask(XFRM_MSG_GETDEFAULT) {
        // A kernel without default policies does not know the request.
        Err(error) if error.errno == libc::EINVAL => Vec::new(),
        defaults => defaults.map_err(io::Error::other)?,
    };
    Ok(has_policies || defaults.iter().take(3).any(|policy| *policy == XFRM_USERPOLICY_BLOCK))
}

/// An undecoded message of `linux/xfrm.h`.
struct XfrmMessage {
    kind: u16,
    payload: Vec<u8>,
}

impl NetlinkSerializable for XfrmMessage {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        self.payload.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(&self.payload);
    }
}

impl NetlinkDeserializable for XfrmMessage {
    type Error = !;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, !> {
        Ok(Self { kind: header.message_type, payload: payload.to_vec() })
    }
}

const XFRM_MSG_GETSPDINFO: u16 = 0x25;
const XFRM_MSG_GETDEFAULT: u16 = 0x28;
const XFRM_USERPOLICY_BLOCK: u8 = 1;

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn routes_rules_and_ipsec_policies_are_read() {
        let test = || {
            crate::kernel::netns::enter_new().expect("needs root to create a network namespace");
            let (own, peer) = (IpAddr::from([198, 51, 100, 1]), IpAddr::from([198, 51, 100, 2]));
            let after = |script: &str| {
                let status = Command::new("sh").args(["-ec", script]).status();
                assert!(status.expect("a shell").success(), "{script}");
                let peers = [peer, [203, 0, 113, 1].into()];
                underlay_routes([0, 0, 0, 0].into(), &peers).expect("readable")
            };
            let plain = after(
                "ip link add ovt-a up type veth peer ovt-b; ip link set ovt-b up
                 ip address add 198.51.100.1/24 dev ovt-a; ip rule add pref 5 to 10.0.0.0/8 table 7",
            );
            let route = &plain.routes[&peer];
            assert_eq!((plain.routes.len(), route.source, &*route.device.name), (1, own, "ovt-a"));
            assert!(route.device.is_ethernet && !plain.has_ipsec);
            assert_eq!(plain.selective_rules, []);
            assert_eq!(after("ip rule add pref 6 fwmark 1 table 7").selective_rules, [(false, 6)]);
            assert!(after("ip xfrm policy add dst 10.0.0.0/8 dir in action block").has_ipsec);
            assert!(!after("ip xfrm policy flush").has_ipsec);
            assert!(after("ip xfrm policy setdefault in block").has_ipsec);
            assert!(after("ip route add 198.51.100.2 dev ovt-a mtu 1300").routes.is_empty());
            assert_eq!(peer_routes(own, &[peer]).expect("readable"), plain.routes);
        };
        thread::spawn(test).join().expect("the test passes");
    }
}
