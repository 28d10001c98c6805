//! Remembers which members' addresses this host reaches through a VPN or another trusted interface.
//!
//! While that interface is down, the default route matches those addresses. So VXLAN for a peer behind
//! an advertised VPN may leave only through that VPN. VXLAN for the other remembered peers may not
//! leave through an untrusted interface. The peers are saved, because an agent may start before the
//! interface is up.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use desired::peer_paths::untrusted_links;
use ipnet::IpNet;
use overlay::kernel::{UnderlayDevice, UnderlayRoute, current_netns, peer_routes};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::debug;
use types::is_private;

use super::last_known::LastKnown;
use crate::cluster::joined::{Joined, VpnPeers};
use crate::state::Agent;

/// Follows the members' addresses and the host's routes for the life of a membership.
pub(super) async fn run(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let kernel = &agent.dataplane.kernel;
    let mut notices = kernel.notices().await;
    let mut targets = agent.dataplane.reconcile.targets();
    let advertised = [&joined.advertise].into_iter().chain(&joined.other_addresses);
    let advertised: Vec<_> = advertised.map(|address| address.ip()).collect();
    let any_source: IpAddr = match joined.advertise.ip() {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let mut checked = None;
    loop {
        let Some(target) = targets.wait_for(Option::is_some).await?.clone() else { continue };
        let untrusted = untrusted_links(&target.inputs.state, &target.inputs.local);
        let inputs = Some((target.inputs.peers.clone(), kernel.host_changes(), untrusted.clone()));
        if inputs != checked {
            // An address that its member has withdrawn stays in use until another is verified.
            let mut peers: BTreeSet<_> = target.inputs.peers.values().flatten().copied().collect();
            let others = target.inputs.state.nodes.values().filter(|node| node.id != joined.id);
            for facts in others.filter_map(|node| node.facts.as_ref()) {
                peers.extend(facts.addresses().map(|address| address.ip()));
            }
            let addresses = Vec::from_iter(peers.iter().copied());
            let before = joined.vpn_peers.borrow().clone();
            let known = before.clone();
            let read = move || Routing::read(peer_routes(any_source, &addresses)?, &known);
            match spawn_blocking(read).await? {
                Ok(routing) => {
                    let current = update(&before, &peers, &routing, &advertised);
                    let was_trusted = joined.trusted_peers.borrow().clone();
                    peers.retain(|peer| target.inputs.state.is_trusted(*peer));
                    let trusted = trusted_peers(&was_trusted, peers, &routing, &untrusted);
                    if current != before || trusted != was_trusted {
                        // A blocking task could outlive this membership, and undo a later save.
                        LastKnown::save_peers(&agent, current.clone(), trusted.clone());
                        joined.trusted_peers.send_replace(trusted);
                        joined.vpn_peers.send_replace(current);
                        agent.dataplane.reconcile.change();
                    }
                    checked = inputs;
                }
                Err(error) => debug!(%error, "cannot look up the routes to the members"),
            }
        }
        drop(target);
        sleep(BATCH_PAUSE).await;
        // cancel-safe: both keep an unread change
        tokio::select! {
            () = notices.changed() => {}
            changed = targets.changed() => changed?,
        }
    }
}

/// The host's routes and addresses.
#[derive(Default)]
struct Routing {
    /// The route to each peer.
    routes: BTreeMap<IpAddr, UnderlayRoute>,
    /// The subnets of each interface. They are read only if a route uses a VPN.
    subnets: Vec<(String, IpNet)>,
    /// The routes to single addresses, with their interfaces. They are read only if a remembered
    /// peer's route has left its VPN.
    host_routes: Vec<(String, IpNet)>,
}

impl Routing {
    fn read(routes: BTreeMap<IpAddr, UnderlayRoute>, known: &VpnPeers) -> io::Result<Self> {
        let uses_vpn = routes.values().any(|route| is_vpn(&route.device));
        let subnets = if uses_vpn { current_netns::addresses()? } else { Vec::new() };
        let has_moved = known
            .iter()
            .any(|(peer, vpn)| routes.get(peer).is_some_and(|route| route.device.name != *vpn));
        let mut host_routes = Vec::new();
        if has_moved {
            let all = current_netns::foreign_routes().map(|route| (route.link, route.destination));
            host_routes.extend(all.filter(|(_, net)| net.prefix_len() == net.max_prefix_len()));
        }
        Ok(Self { routes, subnets, host_routes })
    }
}

fn update(
    before: &VpnPeers,
    peers: &BTreeSet<IpAddr>,
    routing: &Routing,
    advertised: &[IpAddr],
) -> VpnPeers {
    let mut current = before.clone();
    current.retain(|peer, _| peers.contains(peer));
    for (peer, UnderlayRoute { source, device }) in &routing.routes {
        let covers = |(link, net): &(String, IpNet)| *link == device.name && net.contains(peer);
        let is_on_link = routing.subnets.iter().any(covers);
        // A public address may be in the VPN only while that is the default route.
        if is_vpn(device) && advertised.contains(source) && (is_on_link || is_private(*peer)) {
            current.insert(*peer, device.name.clone());
        } else if before.get(peer) != Some(&device.name) && routing.host_routes.iter().any(covers) {
            // A wider route does not show a move. It also matches whenever the VPN's is missing.
            current.remove(peer);
        }
    }
    current
}

/// The `peers` whose route avoids the `untrusted` interfaces, or did before. A host without such an
/// interface needs no list.
fn trusted_peers(
    before: &BTreeSet<IpAddr>,
    mut peers: BTreeSet<IpAddr>,
    routing: &Routing,
    untrusted: &BTreeSet<String>,
) -> BTreeSet<IpAddr> {
    let is_trusted =
        |route: &UnderlayRoute| !untrusted.is_empty() && !untrusted.contains(&route.device.name);
    peers.retain(|peer| before.contains(peer) || routing.routes.get(peer).is_some_and(is_trusted));
    peers
}

fn is_vpn(device: &UnderlayDevice) -> bool {
    device.kind.as_deref().is_some_and(|kind| VPN_KINDS.contains(&kind))
}

/// The link kinds of WireGuard, userspace VPNs, route-based IPsec and OpenVPN.
const VPN_KINDS: [&str; 7] = ["wireguard", "tun", "xfrm", "vti", "vti6", "ovpn", "ovpn-dco"];
const BATCH_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    /// The route to `peer` uses an interface that is named after its kind.
    fn after(before: &VpnPeers, peer: IpAddr, kind: &str, source: IpAddr) -> VpnPeers {
        let device = UnderlayDevice {
            index: 2,
            name: kind.into(),
            kind: Some(kind.into()),
            is_ethernet: false,
            has_master: false,
            is_bridged: false,
        };
        let routing = Routing {
            routes: [(peer, UnderlayRoute { source, device })].into(),
            subnets: vec![("bridge".into(), IpNet::new_assert(peer, 24))],
            host_routes: vec![("bond".into(), peer.into())],
        };
        update(before, &[peer].into(), &routing, &[OWN])
    }

    #[test]
    fn nothing_is_listed_without_a_route_that_needs_it() {
        let known = VpnPeers::from([(OWN, "wg0".to_owned())]);
        let routing = Routing::read(BTreeMap::new(), &known).expect("nothing to read");
        assert!(routing.subnets.is_empty() && routing.host_routes.is_empty());
    }

    #[test]
    fn a_peer_is_remembered_until_it_leaves_or_has_a_host_route_elsewhere() {
        let peer = IpAddr::from([100, 64, 0, 2]);
        let none = VpnPeers::new();
        assert_eq!(after(&none, peer, "ppp", OWN), none);
        assert_eq!(after(&none, peer, "tun", [10, 0, 9, 1].into()), none);
        assert_eq!(after(&none, [203, 0, 113, 1].into(), "tun", OWN), none);

        let known = after(&none, peer, "wireguard", OWN);
        assert_eq!(known[&peer], "wireguard");
        assert_eq!(after(&known, peer, "vlan", OWN), known);
        assert_eq!(after(&known, peer, "bridge", OWN), known);
        assert_eq!(after(&known, peer, "tun", OWN)[&peer], "tun");
        assert_eq!(after(&known, peer, "bond", OWN), none);
        assert_eq!(update(&known, &BTreeSet::new(), &Routing::default(), &[OWN]), none);
    }
}
