//! Whether who claims an address may use it, judged from one view.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use gossip::service::Claim;
use gossip::{ClusterState, Endpoint, EndpointId, Network, NetworkId, NodeId, ServiceId, Tag};
use ipnet::IpNet;

use super::rings::{Rings, Space, address_of, families, to_node};
use super::vip_claims::{claims, stated_vips};

/// Who uses an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum User {
    /// A service, as a virtual address.
    Service(ServiceId),
    /// An endpoint.
    Endpoint(EndpointId),
}

/// How an endpoint, or a virtual address of a service, stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// Its node holds its addresses.
    Held,
    /// Its node holds its addresses, of which a forking donor deeded one twice.
    HeldContested {
        /// The address.
        address: IpAddr,
    },
    /// The deed of one of its addresses has not arrived, or there is none.
    Pending {
        /// The address.
        address: IpAddr,
        /// Who owns it as far as this view goes.
        owner: NodeId,
    },
    /// A forking donor deeded one of its addresses twice, and the other holds.
    Lost {
        /// The address.
        address: IpAddr,
        /// Who owns it.
        owner: NodeId,
    },
    /// Its node gave the address to someone later: its own end has not arrived yet.
    Superseded {
        /// The address.
        address: IpAddr,
        /// The later one.
        by: User,
    },
    /// No endpoint of this network may have the address.
    Impossible {
        /// The address.
        address: IpAddr,
    },
    /// It claims no address at all.
    Unaddressed,
}

impl ClaimState {
    /// Whether traffic and names go to it.
    pub fn counts(&self) -> bool {
        matches!(self, Self::Held | Self::HeldContested { .. })
    }

    /// The endpoint's state as the API words it and, if that is not `up`, the reason.
    pub fn shown(
        &self,
        state: &ClusterState,
        endpoint: &Endpoint,
    ) -> (&'static str, Option<String>) {
        let word = match self {
            Self::Held => match endpoint.conflict.and_then(|id| state.endpoints.get(&id)) {
                None => "up",
                Some(holder) => {
                    let (id, node) = (holder.body.id.short(), state.node_name(holder.node));
                    let word = match endpoint.replaced_for.is_empty() {
                        true => "conflicted",
                        false => "replaced",
                    };
                    return (word, Some(format!("its name is held by {id} on {node}")));
                }
            },
            Self::Pending { .. } | Self::Superseded { .. } => "pending",
            Self::HeldContested { .. } | Self::Lost { .. } => "contested",
            Self::Impossible { .. } | Self::Unaddressed => "failed",
        };
        (word, self.reason(state))
    }

    /// Why not everything is in order, for people.
    pub fn reason(&self, state: &ClusterState) -> Option<String> {
        Some(match self {
            Self::Held => return None,
            Self::HeldContested { address } => {
                format!("{address} was deeded twice by a forking node; it is held here")
            }
            Self::Pending { address, owner } => {
                format!("{address} is {}'s until its deed arrives", state.node_name(*owner))
            }
            Self::Lost { address, owner } => format!(
                "{address} was deeded twice by a forking node; {} holds it",
                state.node_name(*owner)
            ),
            Self::Superseded { address, by } => {
                format!("{address} was given to the later {}", by.shown(state))
            }
            Self::Impossible { address } => {
                format!("{address} can be used by nobody in this network")
            }
            Self::Unaddressed => "it has no address".into(),
        })
    }
}

/// How each endpoint of the cluster stands.
pub fn claim_states(state: &ClusterState) -> BTreeMap<EndpointId, ClaimState> {
    let rings = Rings::new(state);
    let on = |network: &Network| {
        let all: Vec<_> = state.endpoints.on(network.id).collect();
        claim_states_of(state, &rings, network, &all)
    };
    state.networks.values().flat_map(on).collect()
}

/// How one endpoint stands.
pub fn claim_state(state: &ClusterState, endpoint: &Endpoint) -> ClaimState {
    let network = state.networks.get(&endpoint.body.network);
    let spaces = network.map_or_else(Vec::new, |network| Rings::new(state).of_network(network));
    judge_all(
        endpoint,
        &spaces,
        &LatestClaims::at(state, endpoint.body.network, endpoint.body.addresses()),
    )
}

/// How some endpoints of a network stand, among whom are all that claim an address of one.
pub fn claim_states_of(
    state: &ClusterState,
    rings: &Rings<'_>,
    network: &Network,
    endpoints: &[&Endpoint],
) -> Vec<(EndpointId, ClaimState)> {
    let spaces = rings.of_network(network);
    let latest = LatestClaims::among(state, network.id, endpoints.iter().copied());
    endpoints.iter().map(|e| (e.body.id, judge_all(e, &spaces, &latest))).collect()
}

/// Of those to whom one node gave one address, the last: the others end, and that has not arrived yet.
/// Only of addresses that were given more than once.
#[derive(Debug, Default)]
pub(super) struct LatestClaims(BTreeMap<(NodeId, IpAddr), User>);

impl LatestClaims {
    /// Of these addresses of one network.
    pub(super) fn at(
        state: &ClusterState,
        network: NetworkId,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let claiming = |address| state.endpoints.with(Tag::Address(network, address));
        Self::among(state, network, addresses.into_iter().flat_map(claiming))
    }

    /// Of the addresses that no other endpoints claim than these.
    fn among<'a>(
        state: &ClusterState,
        network: NetworkId,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> Self {
        let mut given: Vec<((NodeId, IpAddr), Claim, User)> = Vec::new();
        for endpoint in endpoints {
            for address in endpoint.body.addresses() {
                let user = User::Endpoint(endpoint.body.id);
                given.push(((endpoint.node, address), endpoint.claimed, user));
            }
        }
        for (service, address) in stated_vips(state, network) {
            for claim in claims(service, network, address) {
                given.push(((claim.1, address), claim, User::Service(service.id)));
            }
        }
        let mut seen = HashSet::with_capacity(given.len());
        let twice: BTreeSet<_> =
            given.iter().map(|((_, ip), ..)| *ip).filter(|ip| !seen.insert(*ip)).collect();
        given.retain(|((_, address), ..)| twice.contains(address));
        given.sort_unstable();
        let mut latest = Self::default();
        latest.0.extend(given.into_iter().map(|(what, _, user)| (what, user)));
        latest
    }
}

impl User {
    fn shown(self, state: &ClusterState) -> String {
        match self {
            Self::Endpoint(id) => format!("endpoint {}", id.short()),
            Self::Service(id) => {
                let name = state.services.get(&id).map(gossip::service::Service::name);
                format!("service {}", name.unwrap_or_else(|| id.short()))
            }
        }
    }
}

/// How one address of a user stands that counts only if its owner is one of those who `claim` it.
pub(super) fn judge(
    user: User,
    address: IpAddr,
    space: &Space,
    claim: impl Fn(NodeId) -> bool,
    latest: &LatestClaims,
) -> ClaimState {
    let index = space.index(address).filter(|index| !space.reserved.contains(index));
    let Some(owner) = index.and_then(|index| space.ring.owner(index)) else {
        return ClaimState::Impossible { address };
    };
    let holder = to_node(owner.holder);
    if !claim(holder) {
        return match owner.contested {
            true => ClaimState::Lost { address, owner: holder },
            false => ClaimState::Pending { address, owner: holder },
        };
    }
    let last = latest.0.get(&(holder, address)).copied();
    match last.filter(|last| *last != user) {
        Some(by) => ClaimState::Superseded { address, by },
        None if owner.contested => ClaimState::HeldContested { address },
        None => ClaimState::Held,
    }
}

/// Addresses of an endpoint with the prefix of their subnet, as an interface has them.
pub fn with_prefix(endpoint: &Endpoint, network: &Network) -> Vec<IpNet> {
    let placed = |address| {
        let (_, subnet) = families(network).find(|(_, subnet)| subnet.contains(&address))?;
        IpNet::new(address, subnet.prefix_len()).ok()
    };
    endpoint.body.addresses().filter_map(placed).collect()
}

fn judge_all(endpoint: &Endpoint, spaces: &[Space], latest: &LatestClaims) -> ClaimState {
    let claimed = endpoint.body.addresses().count();
    let mut standing = if claimed == 0 { ClaimState::Unaddressed } else { ClaimState::Held };
    let mut judged = 0;
    for space in spaces {
        let Some(address) = address_of(endpoint, space.id) else { continue };
        judged += 1;
        let user = User::Endpoint(endpoint.body.id);
        match judge(user, address, space, |node| node == endpoint.node, latest) {
            ClaimState::Held => {}
            held @ ClaimState::HeldContested { .. } => standing = held,
            other => return other,
        }
    }
    if judged < claimed {
        // an address of a family that the network does not have
        let foreign =
            endpoint.body.addresses().find(|a| spaces.iter().all(|s| s.index(*a).is_none()));
        return foreign.map_or(standing, |address| ClaimState::Impossible { address });
    }
    standing
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn an_address_of_the_nodes_own_range_is_held() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        assert_eq!(claim_states(&cluster.state)[&web], ClaimState::Held);
    }

    #[test]
    fn endpoint_is_pending_until_its_range_grant_arrives() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.endpoint(1, app, "web", "10.0.0.200");
        let address = "10.0.0.200".parse().expect("an address");

        let pending = ClaimState::Pending { address, owner: cluster.node(0) };
        assert_eq!(claim_states(&cluster.state)[&web], pending);
        let shown = pending.shown(&cluster.state, &cluster.state.endpoints[&web]);
        assert_eq!(shown.0, "pending");
        assert_eq!(shown.1.as_deref(), Some("10.0.0.200 is host0's until its deed arrives"));

        cluster.deed(0, 1, app, (128, 254));
        assert_eq!(claim_states(&cluster.state)[&web], ClaimState::Held);
    }

    #[test]
    fn a_forked_donor_makes_one_holder_and_two_contested_endpoints() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.deed(0, 1, app, (128, 254));
        cluster.deed(0, 2, app, (128, 254));
        let holds = cluster.endpoint(1, app, "a", "10.0.0.200");
        let loses = cluster.endpoint(2, app, "b", "10.0.0.200");
        let address = "10.0.0.200".parse().expect("an address");

        let claims = claim_states(&cluster.state);

        assert_eq!(claims[&holds], ClaimState::HeldContested { address });
        assert_eq!(claims[&loses], ClaimState::Lost { address, owner: cluster.node(1) });
        let word = |id| claims[&id].shown(&cluster.state, &cluster.state.endpoints[&id]).0;
        assert_eq!((word(holds), word(loses)), ("contested", "contested"));
    }

    #[test]
    fn of_two_endpoints_of_one_node_the_later_has_the_address() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let old = cluster.endpoint(0, app, "old", "10.0.0.2");
        let new = cluster.endpoint(0, app, "new", "10.0.0.2");
        let address = "10.0.0.2".parse().expect("an address");
        let claims = claim_states(&cluster.state);
        assert_eq!(claims[&new], ClaimState::Held);
        assert_eq!(claims[&old], ClaimState::Superseded { address, by: User::Endpoint(new) });
    }

    #[test]
    fn the_gateway_an_address_outside_and_a_foreign_family_are_impossible() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        for address in ["10.0.0.0", "10.0.0.1", "10.0.0.255", "10.0.1.2", "fd00::2"] {
            let endpoint = cluster.endpoint(0, app, "x", address);
            let address = address.parse().expect("an address");
            assert_eq!(claim_states(&cluster.state)[&endpoint], ClaimState::Impossible { address });
        }
    }

    #[test]
    fn a_name_held_by_another_shows_as_conflicted() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let first = cluster.endpoint(0, app, "web", "10.0.0.2");
        let second = cluster.endpoint(0, app, "web", "10.0.0.3");
        cluster.edit(second).conflict = Some(first);
        let endpoint = &cluster.state.endpoints[&second];
        let (word, reason) = claim_states(&cluster.state)[&second].shown(&cluster.state, endpoint);
        assert_eq!(word, "conflicted");
        assert!(reason.expect("a reason").ends_with("on host0"));
    }
}
