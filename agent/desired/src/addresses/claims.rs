//! Decides whether the address claim of an endpoint or a VIP is valid.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use api::types::EndpointState;
use gossip::service::Claim;
use gossip::service::EndpointHealth;
use gossip::{ClusterState, Endpoint, EndpointId, Network, NetworkId, NodeId, ServiceId, Tag};
use ipnet::IpNet;

use super::rings::{Rings, Space, address_of, families, to_node};
use super::vip_claims::{claims, stated_vips};

/// The endpoint or service that uses an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum User {
    /// A service, as a virtual address.
    Service(ServiceId),
    /// An endpoint.
    Endpoint(EndpointId),
}

/// The state of an endpoint's or a VIP's claim to its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// The claiming node owns all claimed addresses.
    Held,
    /// The claiming node owns the addresses, but a forked node granted one of them twice.
    HeldContested {
        /// The address.
        address: IpAddr,
    },
    /// The range grant for a claimed address has not arrived, or does not exist.
    Pending {
        /// The address.
        address: IpAddr,
        /// The owner according to the local cluster state.
        owner: NodeId,
    },
    /// A forked node granted a claimed address twice, and the other grant wins.
    Lost {
        /// The address.
        address: IpAddr,
        /// The node that owns the address.
        owner: NodeId,
    },
    /// The node has reassigned the address, and the removal of this claim has not arrived yet.
    Superseded {
        /// The address.
        address: IpAddr,
        /// The new user of the address.
        by: User,
    },
    /// No endpoint of this network may have the address.
    Impossible {
        /// The address.
        address: IpAddr,
    },
    /// The record claims no address.
    Unaddressed,
}

impl ClaimState {
    /// Whether the claim is valid, so that traffic and DNS records may use the address.
    pub fn is_valid(&self) -> bool {
        matches!(self, Self::Held | Self::HeldContested { .. })
    }

    /// The endpoint's state as the API shows it and, if that is not `up`, the reason.
    pub fn shown(
        &self,
        state: &ClusterState,
        endpoint: &Endpoint,
    ) -> (EndpointState, Option<String>) {
        let word = match self {
            Self::Held => match state.name_rival(endpoint) {
                None if state.has_lost_interface(endpoint.body.id) => {
                    return (EndpointState::Failed, Some(EndpointHealth::LOST_INTERFACE.into()));
                }
                None => EndpointState::Up,
                Some(holder) => {
                    let id = holder.body.id.short();
                    let node = state.node_name(holder.node);
                    let word = if endpoint.replaced_for.is_empty() {
                        EndpointState::Conflicted
                    } else {
                        EndpointState::Replaced
                    };
                    return (word, Some(format!("its name is held by {id} on {node}")));
                }
            },
            Self::Pending { .. } | Self::Superseded { .. } => EndpointState::Pending,
            Self::HeldContested { .. } | Self::Lost { .. } => EndpointState::Contested,
            Self::Impossible { .. } | Self::Unaddressed => EndpointState::Failed,
        };
        (word, self.reason(state))
    }

    /// Describes the problem with the claim, if there is one.
    pub fn reason(&self, state: &ClusterState) -> Option<String> {
        Some(match self {
            Self::Held => return None,
            Self::HeldContested { address } => {
                format!("{address} was granted twice by a forked node; this claim wins")
            }
            Self::Pending { address, owner } => {
                format!(
                    "{address} belongs to {} until its range grant arrives",
                    state.node_name(*owner)
                )
            }
            Self::Lost { address, owner } => format!(
                "{address} was granted twice by a forked node; {} holds it",
                state.node_name(*owner)
            ),
            Self::Superseded { address, by } => {
                format!("{address} was reassigned to {}", by.shown(state))
            }
            Self::Impossible { address } => {
                format!("{address} is not an assignable address in this network")
            }
            Self::Unaddressed => "it has no address".into(),
        })
    }
}

/// The claim state of every endpoint in the cluster.
pub fn claim_states(state: &ClusterState) -> BTreeMap<EndpointId, ClaimState> {
    let rings = Rings::new(state);
    let on = |network: &Network| {
        let all: Vec<_> = state.endpoints.on(network.id).collect();
        claim_states_of(state, &rings.of_network(network), network, &all)
    };
    state.networks.values().flat_map(on).collect()
}

/// The claim states of one node's endpoints.
pub fn own_claim_states(state: &ClusterState, node: NodeId) -> BTreeMap<EndpointId, ClaimState> {
    let rings = Rings::new(state);
    let mut states = BTreeMap::new();
    for network in state.networks.values() {
        let own: Vec<_> = state.endpoints.with(Tag::Node(network.id, node)).collect();
        if !own.is_empty() {
            let addresses = own.iter().flat_map(|endpoint| endpoint.body.addresses());
            let latest = LatestClaims::at(state, network.id, addresses.collect::<BTreeSet<_>>());
            let spaces = rings.of_network(network);
            states.extend(own.iter().map(|e| (e.body.id, judge_all(e, &spaces, &latest))));
        }
    }
    states
}

/// The claim state of one endpoint.
pub fn claim_state(state: &ClusterState, endpoint: &Endpoint) -> ClaimState {
    let network = state.networks.get(&endpoint.body.network);
    let spaces = network.map_or_else(Vec::new, |network| Rings::new(state).of_network(network));
    judge_all(
        endpoint,
        &spaces,
        &LatestClaims::at(state, endpoint.body.network, endpoint.body.addresses()),
    )
}

/// The claim states of some endpoints of a network. `endpoints` must include every endpoint that
/// claims one of their addresses.
pub fn claim_states_of(
    state: &ClusterState,
    spaces: &[Space],
    network: &Network,
    endpoints: &[&Endpoint],
) -> Vec<(EndpointId, ClaimState)> {
    let latest = LatestClaims::among(state, network.id, endpoints.iter().copied());
    endpoints.iter().map(|e| (e.body.id, judge_all(e, spaces, &latest))).collect()
}

/// The latest user of each address that one node assigned more than once. The removal of the
/// earlier users has not arrived yet.
#[derive(Debug, Default)]
pub(super) struct LatestClaims(BTreeMap<(NodeId, IpAddr), User>);

impl LatestClaims {
    /// Finds the latest users of the given addresses of one network.
    pub(super) fn at(
        state: &ClusterState,
        network: NetworkId,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let claiming = |address| state.endpoints.with(Tag::Address(network, address));
        Self::among(state, network, addresses.into_iter().flat_map(claiming))
    }

    /// Finds the latest users among `endpoints` and the network's VIPs. The result is valid only
    /// for addresses that no other endpoint claims.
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

/// The state of `user`'s claim to one address. It is valid only if `claim` is true for the node
/// that owns the address.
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
        return if owner.contested {
            ClaimState::Lost { address, owner: holder }
        } else {
            ClaimState::Pending { address, owner: holder }
        };
    }
    let last = latest.0.get(&(holder, address)).copied();
    match last.filter(|last| *last != user) {
        Some(by) => ClaimState::Superseded { address, by },
        None if owner.contested => ClaimState::HeldContested { address },
        None => ClaimState::Held,
    }
}

/// The addresses of an endpoint, each with its subnet's prefix length.
pub fn with_prefix(endpoint: &Endpoint, network: &Network) -> Vec<IpNet> {
    let placed = |address| {
        let (_, subnet) = families(network).find(|(_, subnet)| subnet.contains(&address))?;
        IpNet::new(address, subnet.prefix_len()).ok()
    };
    endpoint.body.addresses().filter_map(placed).collect()
}

fn judge_all(endpoint: &Endpoint, spaces: &[Space], latest: &LatestClaims) -> ClaimState {
    let claimed = endpoint.body.addresses().count();
    let mut claim_state = if claimed == 0 { ClaimState::Unaddressed } else { ClaimState::Held };
    let mut judged = 0;
    for space in spaces {
        let Some(address) = address_of(endpoint, space.id) else { continue };
        judged += 1;
        let user = User::Endpoint(endpoint.body.id);
        match judge(user, address, space, |node| node == endpoint.node, latest) {
            ClaimState::Held => {}
            held @ ClaimState::HeldContested { .. } => claim_state = held,
            other => return other,
        }
    }
    if judged < claimed {
        // The endpoint claims an address in a family that the network does not have.
        let foreign =
            endpoint.body.addresses().find(|a| spaces.iter().all(|s| s.index(*a).is_none()));
        return foreign.map_or(claim_state, |address| ClaimState::Impossible { address });
    }
    claim_state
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
        assert_eq!(shown.0, EndpointState::Pending);
        assert_eq!(
            shown.1.as_deref(),
            Some("10.0.0.200 belongs to host0 until its range grant arrives")
        );

        cluster.grant(0, 1, app, (128, 254));
        assert_eq!(claim_states(&cluster.state)[&web], ClaimState::Held);
    }

    #[test]
    fn a_forked_donor_makes_one_holder_and_two_contested_endpoints() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.grant(0, 1, app, (128, 254));
        cluster.grant(0, 2, app, (128, 254));
        let holds = cluster.endpoint(1, app, "a", "10.0.0.200");
        let loses = cluster.endpoint(2, app, "b", "10.0.0.200");
        let address = "10.0.0.200".parse().expect("an address");

        let claims = claim_states(&cluster.state);

        assert_eq!(claims[&holds], ClaimState::HeldContested { address });
        assert_eq!(claims[&loses], ClaimState::Lost { address, owner: cluster.node(1) });
        let word = |id| claims[&id].shown(&cluster.state, &cluster.state.endpoints[&id]).0;
        assert_eq!(
            (word(holds), word(loses)),
            (EndpointState::Contested, EndpointState::Contested)
        );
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
        assert_eq!(word, EndpointState::Conflicted);
        assert!(reason.expect("a reason").ends_with("on host0"));
    }

    #[test]
    fn replicas_of_one_service_are_up_despite_their_equal_names() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        let spec = &mut cluster.state.services.get_mut(&web).expect("created").body.spec;
        spec.select = ["blue", "green"].map(gossip::service::Selector::service).into();
        let places = [(0, "10.0.0.2"), (1, "10.0.0.3")];
        let [holder, other] = places.map(|(n, ip)| cluster.endpoint(n, app, "shop-web-1", ip));
        cluster.edit(other).conflict = Some(holder);
        let mut word = |services: [&str; 2]| {
            for (id, service) in [holder, other].into_iter().zip(services) {
                cluster.body(id).service = Some(service.into());
            }
            ClaimState::Held.shown(&cluster.state, &cluster.state.endpoints[&other]).0
        };
        assert_eq!(word(["shop_web"; 2]), EndpointState::Up);
        assert_eq!(word(["blue", "green"]), EndpointState::Up);
        assert_eq!(word(["blue", "blog_web"]), EndpointState::Conflicted);
    }
}
