//! Finds features of a sandbox's networks that cannot work together.

use std::fmt;

use gossip::{ClusterState, Network};
use ipam::subnet::overlap;
use ipnet::IpNet;

use crate::addresses::families;
use crate::local::Places;

/// Why one of a sandbox's networks cannot work as configured. The strings are network names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// Two networks have different egress hosts.
    Egress(String, String),
    /// Two networks have conflicting routes for this prefix.
    Prefix(String, String, IpNet),
    /// The network has egress hosts, but the default route uses an interface that is not
    /// overlayd's.
    ForeignDefault(String),
}

impl Conflict {
    /// Advice on how to resolve the conflict.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Egress(..) => "use only one of these networks, or give both the same --egress",
            Self::Prefix(..) => "use only one of these networks, or change its subnet or --route",
            Self::ForeignDefault(_) => {
                "disconnect the container from the network that provides its default route, or make that network internal"
            }
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Egress(a, b) => write!(
                f,
                "networks {a} and {b} have different egress hosts, and outbound traffic can use only one of them"
            ),
            Self::Prefix(a, b, prefix) => {
                write!(f, "networks {a} and {b} both route {prefix}, and only one of them can")
            }
            Self::ForeignDefault(network) => write!(
                f,
                "outbound traffic bypasses the egress hosts of network {network}, because the default route uses an interface that overlayd does not manage"
            ),
        }
    }
}

/// The conflict between two networks in one sandbox. `is_gateway` tells whether a route's gateway
/// endpoint is in this sandbox. Such routes are ignored, because the gateway does not get them.
pub fn between(a: &Network, b: &Network, is_gateway: impl Fn(&str) -> bool) -> Option<Conflict> {
    let name_a = a.settings.name.clone();
    let name_b = b.settings.name.clone();
    if has_egress(a) && has_egress(b) && a.settings.egress != b.settings.egress {
        return Some(Conflict::Egress(name_a, name_b));
    }
    // Each prefix with the name of its gateway endpoint; a subnet has none.
    let prefixes = |network: &Network| -> Vec<(IpNet, Option<String>)> {
        let routes = network.settings.routes.iter().filter(|(_, via)| !is_gateway(via));
        let routes = routes.map(|(range, via)| (*range, Some(via.clone())));
        families(network).map(|(_, subnet)| (subnet, None)).chain(routes).collect()
    };
    let of_b = prefixes(b);
    let clashes = |(prefix, via): &(IpNet, Option<String>)| {
        of_b.iter().any(|(other, other_via)| match (via, other_via) {
            (None, None) => overlap(*prefix, *other),
            _ => prefix == other && via != other_via,
        })
    };
    let (prefix, _) = prefixes(a).into_iter().find(clashes)?;
    Some(Conflict::Prefix(name_a, name_b, prefix))
}

/// The first conflict among the networks of a local sandbox.
pub fn in_sandbox(state: &ClusterState, places: &Places, sandbox: &str) -> Option<Conflict> {
    // An engine's endpoint has no interface name until its container runs.
    let inside = || places.inside(sandbox).filter(|(_, place)| !place.ifname.is_empty());
    let endpoints: Vec<_> = inside().filter_map(|(id, _)| state.endpoints.get(id)).collect();
    let networks: Vec<_> =
        endpoints.iter().filter_map(|e| state.networks.get(&e.body.network)).collect();
    let is_gateway = |name: &str| {
        endpoints.iter().flat_map(|e| e.body.name.iter().chain(&e.body.aliases)).any(|n| n == name)
    };
    for (index, a) in networks.iter().enumerate() {
        if let Some(conflict) = networks[index + 1..].iter().find_map(|b| between(a, b, is_gateway))
        {
            return Some(conflict);
        }
    }
    let egress = networks.iter().find(|network| has_egress(network))?;
    let has_default = inside().any(|(_, place)| place.default_route);
    (!has_default).then(|| Conflict::ForeignDefault(egress.settings.name.clone()))
}

/// Whether the network's outbound traffic must leave through its egress hosts.
pub(crate) fn has_egress(network: &Network) -> bool {
    !network.settings.egress.is_empty() && !network.body.internal
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;

    fn two() -> (Cluster, [Network; 2]) {
        let mut cluster = Cluster::new(2);
        let ids = [cluster.network(0, "a", "10.0.0.0/24"), cluster.network(0, "b", "10.0.1.0/24")];
        let networks = ids.map(|id| cluster.state.networks[&id].clone());
        (cluster, networks)
    }

    #[test]
    fn only_different_egress_hosts_conflict() {
        let (cluster, [mut a, mut b]) = two();
        a.settings.egress = vec![cluster.node(0)];
        assert_eq!(between(&a, &b, |_| false), None);
        b.settings.egress = vec![cluster.node(0)];
        assert_eq!(between(&a, &b, |_| false), None);
        b.settings.egress = vec![cluster.node(1)];
        assert_eq!(between(&a, &b, |_| false), Some(Conflict::Egress("a".into(), "b".into())));
    }

    #[test]
    fn a_prefix_conflicts_unless_it_has_one_gateway_or_the_sandbox_is_that_gateway() {
        let (_, [mut a, mut b]) = two();
        let [range, subnet]: [IpNet; 2] =
            ["10.20.0.0/16", "10.0.1.0/24"].map(|net| net.parse().expect("a prefix"));
        let conflict = |prefix| Some(Conflict::Prefix("a".into(), "b".into(), prefix));
        a.settings.routes.insert(range, "vpn".into());
        b.settings.routes.insert(range, "vpn".into());
        assert_eq!(between(&a, &b, |_| false), None);
        b.settings.routes.insert(range, "other".into());
        assert_eq!(between(&a, &b, |_| false), conflict(range));
        a.settings.routes = [(subnet, "router".into())].into();
        assert_eq!(between(&a, &b, |_| false), conflict(subnet));
        assert_eq!(between(&a, &b, |name| name == "router"), None);
    }
}
