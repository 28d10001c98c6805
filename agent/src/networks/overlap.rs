//! Keeps overlay subnets from overlapping the underlay. An overlapping network would hide real
//! machines from its endpoints and hosts.
//!
//! Each node publishes its routes and DNS servers. New subnets avoid them and the members'
//! addresses, and `status` reports existing overlaps.
//!
//! Managers' records are fully trusted. A worker may be a third party's machine, so its record only
//! steers automatic choices and can block only small ranges.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use allocator::SubnetExclusions;
use api::error::Failure;
use codes::ErrorCode;

use desired::addresses::families;
use dns::server::ResolvConf;
use gossip::{Body as _, ClusterState, HostNetworks, NodeId, Role};
use ipam::subnet::overlap;
use ipnet::IpNet;
use overlay::kernel::current_netns::foreign_routes;
use overlay::kernel::host_routing;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::cluster::joined::Joined;

/// Publishes this host's routes and DNS servers for the life of a membership.
pub(crate) async fn run(joined: Arc<Joined>) -> anyhow::Result<()> {
    let kernel = &joined.host.kernel;
    let mut notices = kernel.notices().await;
    loop {
        let checked = kernel.host_changes();
        let here = read_local_networks(joined.state(), &joined.host.dns_upstreams).await;
        let state = joined.state();
        let published = state.nodes.get(&joined.id).map(|node| &node.host_networks);
        if published.is_some_and(|published| *published != here)
            && let Err(error) = joined.write(vec![here.draft()]).await
        {
            debug!(%error, "cannot publish this host's routes and DNS servers yet");
        }
        // The notifications also cover routers and sandboxes.
        let host_change = async {
            while kernel.host_changes() == checked {
                notices.changed().await;
            }
        };
        // cancel-safe: the counter keeps a change
        let _ = timeout(POLL_INTERVAL, host_change).await;
        // Batches bursts of changes.
        sleep(PAUSE).await;
    }
}

/// Runs [`local_networks`] on a blocking thread, because a routing table can be large.
async fn read_local_networks(state: Arc<ClusterState>, upstreams: &[SocketAddr]) -> HostNetworks {
    let upstreams = upstreams.to_vec();
    spawn_blocking(move || local_networks(&state, &upstreams)).await.expect("it does not panic")
}

/// This host's routes and DNS servers. Private ranges come first, because the record's size is
/// limited.
fn local_networks(state: &ClusterState, upstreams: &[SocketAddr]) -> HostNetworks {
    let mut routes: BTreeSet<_> = foreign_routes().map(|r| r.destination).collect();
    // Include the other routing tables, where VPNs keep their routes. Skip prefixes shorter than
    // /8, which are pieces of a default route.
    let routing = host_routing().unwrap_or_default();
    routes.extend(routing.prefixes.iter().filter(|net| net.prefix_len() >= 8));
    routes.retain(|net| !(routing.outside_main.contains(net) && is_aggregate(state, *net)));
    let mut routes: Vec<_> = routes.into_iter().collect();
    if routes.len() > HostNetworks::MAX_ROUTES {
        routes = IpNet::aggregate(&routes);
    }
    routes.sort_by_key(|net| !types::is_private(net.addr()));
    let listed = RESOLV_CONF.iter().flat_map(|file| ResolvConf::read(file).servers);
    let mut resolvers: Vec<_> = upstreams.iter().map(SocketAddr::ip).collect();
    resolvers.extend(listed.map(|server| server.ip()));
    resolvers.retain(|ip| !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local()));
    let mut seen = BTreeSet::new();
    resolvers.retain(|ip| !ip.is_loopback() && !ip.is_unspecified() && seen.insert(*ip));
    HostNetworks { routes, resolvers }.cut()
}

/// Whether a prefix contains a whole subnet pool, or strictly contains an overlay subnet. In a
/// VPN's table, such a route does not conflict, because overlayd's routes in the local table take
/// precedence. A route to exactly the subnet does conflict, because it suppresses overlayd's
/// routes.
fn is_aggregate(state: &ClusterState, prefix: IpNet) -> bool {
    let pools = [IpNet::from(state.pool().net), IpNet::from(state.genesis.ula)];
    let overlays = state.networks.values().filter(|network| !network.body.is_physical());
    let mut subnets = overlays.flat_map(|network| families(network).map(|(_, subnet)| subnet));
    pools.iter().any(|pool| prefix.contains(pool))
        || subnets.any(|subnet| prefix != subnet && prefix.contains(&subnet))
}

/// The routes, DNS servers and addresses of all members, as one node knows them.
pub(crate) struct UnderlayMap<'a> {
    state: &'a ClusterState,
    own: NodeId,
    reached: Vec<UnderlayPrefix>,
}

/// A subnet of an existing network that overlaps the underlay.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overlap {
    /// The network's name.
    pub(crate) network: String,
    pub(crate) subnet: IpNet,
    /// The routes and addresses that it hides, as an abridged list for a message.
    pub(crate) hidden: String,
}

/// A prefix that is in use outside the overlay.
struct UnderlayPrefix {
    node: NodeId,
    net: IpNet,
    what: PrefixKind,
    /// Whether the source is trusted: this node, a manager, or a member's advertised address.
    certain: bool,
}

/// The kinds, most informative first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PrefixKind {
    Route,
    Resolver,
    Address,
}

impl<'a> UnderlayMap<'a> {
    /// The map as this node sees it now.
    pub(crate) async fn for_local_node(joined: &Joined, state: &'a Arc<ClusterState>) -> Self {
        let here = read_local_networks(state.clone(), &joined.host.dns_upstreams).await;
        Self::new(state, joined.id, &here)
    }

    fn new(state: &'a ClusterState, own: NodeId, here: &HostNetworks) -> Self {
        let mut reached = Vec::new();
        for (id, node) in &state.nodes {
            let certain = *id == own || node.role == Role::Manager;
            let mut add =
                |what, net, certain| reached.push(UnderlayPrefix { node: *id, net, what, certain });
            if let Some(facts) = &node.facts {
                for address in facts.addresses() {
                    add(PrefixKind::Address, address.ip().into(), true);
                }
            }
            let around = if *id == own { here } else { &node.host_networks };
            around.resolvers.iter().for_each(|ip| add(PrefixKind::Resolver, (*ip).into(), certain));
            around.routes.iter().for_each(|net| add(PrefixKind::Route, *net, certain));
        }
        reached.sort_by_key(|reached| (reached.node != own, reached.what));
        Self { state, own, reached }
    }

    /// The prefixes to avoid when a subnet is chosen. The neighbourhood of a known address probably
    /// has other machines too.
    pub(crate) fn avoid(&self) -> SubnetExclusions {
        let (certain, heard): (Vec<_>, Vec<_>) = self.reached.iter().partition(|r| r.certain);
        let near = self.reached.iter().filter_map(|reached| match reached.net {
            IpNet::V4(net) if net.prefix_len() > NEAR => {
                Some(IpNet::new(net.addr().into(), NEAR).ok()?.trunc())
            }
            _ => None,
        });
        SubnetExclusions {
            never: certain.into_iter().map(|reached| reached.net).collect(),
            discouraged: heard.into_iter().map(|reached| reached.net).chain(near).collect(),
        }
    }

    /// An error for each subnet that would hide an underlay prefix.
    pub(crate) fn refusals(&self, subnets: &[IpNet]) -> Vec<Failure> {
        let taken = |subnet: &IpNet| {
            let mut reached = self.reached.iter().filter(|reached| reached.refuses());
            let reached = reached.find(|reached| overlap(reached.net, *subnet))?;
            let message = format!("{subnet} overlaps {}", self.shown(reached));
            Some(Failure::conflict(ErrorCode::SubnetTaken, message).hint("choose another subnet"))
        };
        subnets.iter().filter_map(taken).collect()
    }

    /// The existing networks that hide an underlay prefix.
    pub(crate) fn overlaps(&self) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        for network in self.state.networks.values().filter(|n| !n.body.is_physical()) {
            for (_, subnet) in families(network) {
                let hidden = self.reached.iter().filter(|reached| reached.refuses());
                let hidden = hidden.filter(|reached| overlap(reached.net, subnet));
                let mut hidden: Vec<_> = hidden.map(|reached| self.shown(reached)).collect();
                if hidden.is_empty() {
                    continue;
                }
                let more = hidden.len().saturating_sub(SHOWN);
                hidden.truncate(SHOWN);
                if more > 0 {
                    hidden.push(format!("{more} more"));
                }
                let network = network.settings.name.clone();
                overlaps.push(Overlap { network, subnet, hidden: hidden.join(", ") });
            }
        }
        overlaps
    }

    fn shown(&self, reached: &UnderlayPrefix) -> String {
        let whose = if reached.node == self.own {
            "this host's".to_owned()
        } else {
            format!("{}'s", self.state.node_name(reached.node))
        };
        let address = reached.net.addr();
        match reached.what {
            PrefixKind::Address => format!("{whose} address {address}"),
            PrefixKind::Resolver => format!("{whose} DNS server {address}"),
            PrefixKind::Route => format!("{whose} route to {}", reached.net),
        }
    }
}

impl UnderlayPrefix {
    /// Whether an overlapping subnet is rejected. A worker's prefixes count only if they are small,
    /// so that one worker cannot block the private ranges.
    fn refuses(&self) -> bool {
        let shortest = if self.net.addr().is_ipv4() { NEAR } else { 48 };
        self.certain || self.net.prefix_len() >= shortest
    }
}

/// The files that list this host's DNS servers. The second one has the upstream servers behind
/// systemd-resolved's loopback stub.
const RESOLV_CONF: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// The length of the prefix around a known IPv4 address that new subnets avoid.
const NEAR: u8 = 16;
/// The most overlaps that are listed per subnet.
const SHOWN: usize = 3;
/// The polling interval. DNS servers change without a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;
    use futures_util::FutureExt as _;

    fn around(routes: &[&str], resolvers: &[&str]) -> HostNetworks {
        let routes = routes.iter().map(|net| net.parse().expect("a subnet")).collect();
        let resolvers = resolvers.iter().map(|ip| ip.parse().expect("an address")).collect();
        HostNetworks { routes, resolvers }
    }

    /// Two managers and a worker. The arguments are the host networks of the last two.
    fn cluster(second: HostNetworks, worker: HostNetworks) -> Cluster {
        let mut cluster = Cluster::new(3);
        for (n, around) in [(1, second), (2, worker)] {
            let id = cluster.node(n);
            cluster.state.nodes.get_mut(&id).expect("a member").host_networks = around;
        }
        cluster
    }

    #[test]
    fn a_chosen_subnet_that_hides_something_is_refused_with_its_owner() {
        let cluster = cluster(
            around(&["10.1.0.0/16"], &["10.2.0.53"]),
            around(&["10.3.0.0/16", "172.16.0.0/12"], &[]),
        );
        let here = around(&["10.4.0.0/14"], &[]);
        let site = UnderlayMap::new(&cluster.state, cluster.node(0), &here);
        let refused = |net: &str| {
            let refusals = site.refusals(&[net.parse().expect("a subnet")]);
            refusals.first().map(ToString::to_string)
        };
        for (subnet, by) in [
            ("10.1.7.0/24", "host1's route to 10.1.0.0/16"),
            ("10.2.0.0/24", "host1's DNS server 10.2.0.53"),
            ("10.3.7.0/24", "host2's route to 10.3.0.0/16"),
            ("10.5.0.0/24", "this host's route to 10.4.0.0/14"),
            ("192.0.2.0/29", "this host's address 192.0.2.1"),
            ("192.0.2.2/32", "host1's address 192.0.2.2"),
        ] {
            assert_eq!(refused(subnet), Some(format!("{subnet} overlaps {by}")));
        }
        assert_eq!(refused("172.16.5.0/24"), None, "a worker says so, of too much");
        assert_eq!(refused("10.9.0.0/24"), None);
    }

    #[test]
    fn a_network_that_came_to_hide_something_is_named_once() {
        let mut cluster = cluster(around(&["10.9.0.0/25"], &["10.9.0.53"]), around(&[], &[]));
        cluster.network(0, "app", "10.9.0.0/24");
        cluster.network(0, "db", "10.8.0.0/24");
        let site = UnderlayMap::new(&cluster.state, cluster.node(0), &HostNetworks::default());
        let overlap = Overlap {
            network: "app".into(),
            subnet: "10.9.0.0/24".parse().expect("a subnet"),
            hidden: "host1's route to 10.9.0.0/25, host1's DNS server 10.9.0.53".into(),
        };
        assert_eq!(site.overlaps(), [overlap]);
    }

    #[test]
    fn only_prefixes_around_a_pool_or_subnet_are_aggregates() {
        let mut cluster = Cluster::new(1);
        cluster.network(0, "app", "172.20.1.0/24");
        let check = |net: &str| is_aggregate(&cluster.state, net.parse().expect("a prefix"));
        assert_eq!(["10.0.0.0/8", "fc00::/7", "172.16.0.0/12"].map(check), [true; 3]);
        assert_eq!(["10.128.0.0/16", "172.20.1.0/24", "172.20.1.0/25"].map(check), [false; 3]);
    }

    #[test]
    fn routes_are_read_on_a_blocking_thread() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .build()
            .expect("a runtime");
        let _context = runtime.enter();
        // Occupy the only blocking thread until the test ends.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        let _occupant = spawn_blocking(move || released.recv());
        let state = Arc::new(Cluster::new(1).state);
        assert!(read_local_networks(state, &[]).now_or_never().is_none());
    }
}
