//! Configures and reads kernel WireGuard devices (`linux/wireguard.h`) over generic netlink.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer as Peer, WireguardPeerAttribute as Attribute,
    WireguardPeerFlags, WireguardTimeSpec,
};
use netlink_sys::constants::NETLINK_GENERIC;

use super::Kernel;
use super::error::{NetlinkError, ObserveError};
use super::netlink::blocking::{BlockingSocket, ReadBudget};
use super::netlink::client::has_ipv6;
use super::netns::NetnsError;
use crate::names::{HUB_LINK, WIREGUARD};
use crate::plan::WireguardChange;
use crate::state::{NetnsKey, PublicKey, Secret, Wireguard, WireguardPeer};

/// The status of one kernel WireGuard peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// The peer's most recent endpoint.
    pub endpoint: Option<SocketAddr>,
    /// The time since the last handshake; `None` if there was none or its session has expired.
    pub handshake: Option<Duration>,
}

/// Whether the kernel has WireGuard, and IPv6, which the tunnels use inside. Loads the module if
/// necessary.
pub fn has_wireguard() -> bool {
    has_ipv6() && Family::open_here().is_ok()
}

impl Kernel {
    /// The status of each peer, by public key; `None` if kernel WireGuard is not in use.
    ///
    /// # Errors
    ///
    /// The device cannot be read.
    pub async fn tunnels(&self) -> Result<Option<BTreeMap<PublicKey, Tunnel>>, ObserveError> {
        let ns = || NetnsKey::Tunnels.to_string();
        let netns = match self.open(&NetnsKey::Tunnels) {
            Ok(netns) => netns,
            Err(NetnsError::NotANamespace { .. }) => return Ok(None),
            Err(NetnsError::Open { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            Err(source) => return Err(ObserveError::Open { ns: ns(), source }),
        };
        let read = netns.spawn(|| read_here(WIREGUARD)).await;
        let read = read.map_err(|source| ObserveError::Enter { ns: ns(), source })?;
        let what = "the WireGuard tunnels";
        let (_, tunnels) =
            read.map_err(|source| ObserveError::Netlink { ns: ns(), what, source })?;
        Ok(Some(tunnels))
    }

    /// The status of each peer of the link to the hub; `None` unless that is a kernel device.
    pub async fn hub_peers(&self) -> Option<BTreeMap<PublicKey, Tunnel>> {
        let (_, peers) = self.inner.host.spawn(|| read_here(HUB_LINK)).await.ok()?.ok()?;
        Some(peers)
    }
}

/// Reads the configuration and peer status of a device in the calling thread's namespace.
pub(crate) fn read_here(
    name: &str,
) -> Result<(Wireguard, BTreeMap<PublicKey, Tunnel>), NetlinkError> {
    let mut family = Family::open_here()?;
    let of = WireguardAttribute::IfName(name.into());
    let request = family.message(WireguardCmd::GetDevice, vec![of]);
    let answers = family.socket.dump(request)?;
    let mut device = Wireguard::default();
    let mut tunnels = BTreeMap::new();
    for attribute in answers.into_iter().flat_map(|answer| answer.payload.attributes) {
        match attribute {
            WireguardAttribute::PrivateKey(secret) => device.secret = Secret(secret),
            WireguardAttribute::ListenPort(port) => device.port = port,
            WireguardAttribute::Peers(peers) => {
                for peer in &peers {
                    let Some((key, addresses, tunnel)) = read(peer) else { continue };
                    // A peer with many allowed IPs continues in the next message.
                    let known = WireguardPeer { endpoint: None, addresses: BTreeSet::new() };
                    device.peers.entry(key).or_insert(known).addresses.extend(addresses);
                    tunnels.entry(key).or_insert(tunnel);
                }
            }
            _ => {}
        }
    }
    Ok((device, tunnels))
}

fn read(peer: &Peer) -> Option<(PublicKey, BTreeSet<IpNet>, Tunnel)> {
    let mut key = None;
    let mut addresses = BTreeSet::new();
    let mut tunnel = Tunnel::default();
    for attribute in &peer.0 {
        match attribute {
            Attribute::PublicKey(public_key) => key = Some(*public_key),
            Attribute::Endpoint(endpoint) => tunnel.endpoint = Some(*endpoint),
            Attribute::LastHandshake(at) => tunnel.handshake = age(*at),
            Attribute::AllowedIps(allowed) => {
                addresses.extend(allowed.iter().filter_map(read_allowed));
            }
            _ => {}
        }
    }
    Some((key?, addresses, tunnel))
}

fn read_allowed(allowed: &WireguardAllowedIp) -> Option<IpNet> {
    let mut address = None;
    let mut length = None;
    for attribute in &allowed.0 {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(found) => address = Some(*found),
            WireguardAllowedIpAttr::Cidr(found) => length = Some(*found),
            _ => {}
        }
    }
    IpNet::new(address?, length?).ok()
}

fn age(at: WireguardTimeSpec) -> Option<Duration> {
    let seconds = u64::try_from(at.seconds).ok().filter(|seconds| *seconds > 0)?;
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    // `elapsed` fails if the clock was set back. The age is then zero.
    Some(at.elapsed().unwrap_or_default()).filter(|age| *age < SESSION)
}

/// Applies a change to a device in the calling thread's namespace.
pub(crate) fn change_here(name: &str, change: &WireguardChange) -> Result<(), NetlinkError> {
    let mut family = Family::open_here()?;
    let mut own = Vec::new();
    own.extend(change.secret.as_ref().map(|secret| WireguardAttribute::PrivateKey(secret.0)));
    own.extend(change.port.map(WireguardAttribute::ListenPort));
    let peers: Vec<_> =
        change.peers.iter().map(|(key, peer)| encode_peer(*key, peer.as_ref())).collect();
    let mut parts = peers.chunks(PEERS);
    loop {
        let part = parts.next();
        if part.is_none() && own.is_empty() {
            return Ok(());
        }
        let mut attributes = vec![WireguardAttribute::IfName(name.into())];
        attributes.append(&mut own);
        attributes.extend(part.map(|part| WireguardAttribute::Peers(part.to_vec())));
        let request = family.message(WireguardCmd::SetDevice, attributes);
        family.socket.request(request)?;
    }
}

fn encode_peer(key: PublicKey, peer: Option<&WireguardPeer>) -> Peer {
    let mut attributes = vec![Attribute::PublicKey(key)];
    let Some(peer) = peer else {
        attributes.push(Attribute::Flags(WireguardPeerFlags::RemoveMe));
        return Peer(attributes);
    };
    attributes.push(Attribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
    attributes.extend(peer.endpoint.map(Attribute::Endpoint));
    // The kernel sends a new peer a keepalive immediately, which starts a handshake.
    attributes.push(Attribute::PersistentKeepalive(KEEPALIVE));
    let allowed = peer.addresses.iter().map(|address| {
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(match address {
                IpNet::V4(_) => WireguardAddressFamily::Ipv4,
                IpNet::V6(_) => WireguardAddressFamily::Ipv6,
            }),
            WireguardAllowedIpAttr::IpAddr(address.addr()),
            WireguardAllowedIpAttr::Cidr(address.prefix_len()),
        ])
    });
    attributes.push(Attribute::AllowedIps(allowed.collect()));
    Peer(attributes)
}

/// WireGuard's generic netlink family, whose ID the kernel assigns dynamically.
struct Family {
    socket: BlockingSocket,
    number: u16,
}

impl Family {
    fn open_here() -> Result<Self, NetlinkError> {
        let mut socket = BlockingSocket::open_for(NETLINK_GENERIC, ReadBudget::ALL)
            .map_err(|e| NetlinkError { errno: e.raw_os_error().unwrap_or(0), message: None })?;
        let nlas = vec![GenlCtrlAttrs::FamilyName("wireguard".into())];
        let request = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas });
        let answers = socket.request(request)?;
        let mut family_attributes = answers.into_iter().flat_map(|answer| answer.payload.nlas);
        let number = family_attributes.find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(number) => Some(number),
            _ => None,
        });
        let number = number.ok_or(NetlinkError { errno: 0, message: None })?;
        Ok(Self { socket, number })
    }

    fn message(
        &self,
        cmd: WireguardCmd,
        attributes: Vec<WireguardAttribute>,
    ) -> GenlMessage<WireguardMessage> {
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(self.number);
        message
    }
}

/// The lifetime of a session (REJECT_AFTER_TIME in WireGuard's protocol paper, section 6.1).
const SESSION: Duration = Duration::from_secs(180);
/// The persistent keepalive in seconds. Firewalls and NAT often keep a mapping for only 30 s,
/// although RFC 4787 (section 4.3) asks for more.
const KEEPALIVE: u16 = 25;
/// Peers per request. The list is limited to 65,535 bytes, and a peer takes about 150.
const PEERS: usize = 256;
