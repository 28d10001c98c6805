//! Decides whether a service holds its VIPs. The manager that writes a service allocates them from
//! the same ring as endpoint addresses.
//!
//! Managers may update each other's services, so the winning record does not identify the address's
//! owner. A VIP is valid while it is listed in a service record that the address's owner wrote.
//! Only the owner allocates an address, and it treats every address that any service lists as used.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::service::Service;
use gossip::{ClusterState, Network, RingId, ServiceId};

use super::claims::{ClaimState, LatestClaims, User, judge};
use super::rings::{Rings, Space};
use super::vip_claims::{claims, stated_vips};

/// The claim state of each VIP on a network.
pub fn vips_on(
    state: &ClusterState,
    rings: &Rings<'_>,
    network: &Network,
) -> BTreeMap<(ServiceId, IpAddr), ClaimState> {
    vips_in(state, &rings.of_network(network), network)
}

/// As [`vips_on`], with the network's rings already built.
pub(crate) fn vips_in(
    state: &ClusterState,
    spaces: &[Space],
    network: &Network,
) -> BTreeMap<(ServiceId, IpAddr), ClaimState> {
    let vips: BTreeSet<_> = stated_vips(state, network.id).map(|(_, vip)| vip).collect();
    let latest = LatestClaims::at(state, network.id, vips);
    let stated = stated_vips(state, network.id);
    let judge = |(service, address): (&Service, IpAddr)| {
        let user = User::Service(service.id);
        let claims = |node| claims(service, network.id, address).any(|at| at.1 == node);
        let space = spaces.iter().find(|space| space.index(address).is_some());
        let claim_state = space.map_or(ClaimState::Impossible { address }, |space| {
            judge(user, address, space, claims, &latest)
        });
        ((service.id, address), claim_state)
    };
    stated.map(judge).collect()
}

/// Finds a service that claims an address as its VIP. If several do, prefers one whose claim was
/// written by the node that owns the address.
pub fn vip_user<'a>(
    state: &'a ClusterState,
    space: &Space,
    address: IpAddr,
) -> Option<&'a Service> {
    let (RingId::Addresses4(network) | RingId::Addresses6(network)) = space.id else { return None };
    let owner = space.owner(space.index(address)?)?;
    let given = |service| claims(service, network, address).any(|claim| claim.1 == owner);
    let state_it = stated_vips(state, network).filter(|(_, vip)| *vip == address);
    state_it.map(|(service, _)| service).max_by_key(|service| given(service))
}

#[cfg(test)]
mod tests {
    use gossip::NetworkId;

    use super::*;
    use crate::addresses::claim_states;
    use crate::testing::Cluster;

    fn vips(cluster: &Cluster, network: NetworkId) -> BTreeMap<(ServiceId, IpAddr), ClaimState> {
        let state = &cluster.state;
        vips_on(state, &Rings::new(state), &state.networks[&network])
    }

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn a_vip_is_held_while_the_owner_of_its_index_states_it() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let web = cluster.service(0, app, "web", "10.0.0.9,fd00::9");
        let nine = address("10.0.0.9");
        let claims = vips(&cluster, app);
        assert!(claims.len() == 2 && claims.values().all(|s| *s == ClaimState::Held));

        // The first manager's claim stays valid after another manager updates the service.
        cluster.state_vip(1, web, app, "10.0.0.9");
        assert_eq!(vips(&cluster, app)[&(web, nine)], ClaimState::Held);

        let alone = cluster.service(1, app, "db", "10.0.0.10");
        let ten = address("10.0.0.10");
        let pending = ClaimState::Pending { address: ten, owner: cluster.node(0) };
        assert_eq!(vips(&cluster, app)[&(alone, ten)], pending);
        cluster.grant(0, 1, app, (10, 10));
        assert_eq!(vips(&cluster, app)[&(alone, ten)], ClaimState::Held);
    }

    #[test]
    fn a_vip_that_no_endpoint_could_have_is_impossible() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        for text in ["10.0.0.1", "10.0.1.9", "fd00::9"] {
            let service = cluster.service(0, app, "web", text);
            let address = address(text);
            let claim_state = vips(&cluster, app)[&(service, address)];
            assert_eq!(claim_state, ClaimState::Impossible { address }, "{text}");
        }
    }

    #[test]
    fn of_an_endpoint_and_a_service_that_one_node_gave_an_address_to_the_later_has_it() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let nine = address("10.0.0.9");
        let old = cluster.endpoint(0, app, "old", "10.0.0.9");
        let web = cluster.service(0, app, "web", "10.0.0.9");
        let by = User::Service(web);
        assert_eq!(vips(&cluster, app)[&(web, nine)], ClaimState::Held);
        let superseded = ClaimState::Superseded { address: nine, by };
        assert_eq!(claim_states(&cluster.state)[&old], superseded);
        let reason = superseded.reason(&cluster.state).expect("a reason");
        assert_eq!(reason, "10.0.0.9 was reassigned to service web");

        let new = cluster.endpoint(0, app, "new", "10.0.0.9");
        let by = User::Endpoint(new);
        let superseded = ClaimState::Superseded { address: nine, by };
        assert_eq!(vips(&cluster, app)[&(web, nine)], superseded);
        assert_eq!(claim_states(&cluster.state)[&new], ClaimState::Held);
    }

    #[test]
    fn a_vip_that_only_another_manager_states_takes_nothing_from_an_endpoint() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.0.0.9");
        cluster.service(1, app, "db", "10.0.0.9");
        assert_eq!(claim_states(&cluster.state)[&web], ClaimState::Held);
        assert!(vips(&cluster, app).values().all(|claim_state| !claim_state.is_valid()));
    }

    #[test]
    fn a_forked_donor_makes_one_holder_of_a_vip_too() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.grant(0, 1, app, (128, 254));
        cluster.grant(0, 2, app, (128, 254));
        let vip = address("10.0.0.200");
        let web = cluster.service(1, app, "web", "10.0.0.200");
        let loses = cluster.endpoint(2, app, "b", "10.0.0.200");
        assert_eq!(vips(&cluster, app)[&(web, vip)], ClaimState::HeldContested { address: vip });
        let lost = ClaimState::Lost { address: vip, owner: cluster.node(1) };
        assert_eq!(claim_states(&cluster.state)[&loses], lost);
    }

    #[test]
    fn a_removed_managers_vip_stays_its_services() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.9");
        let removed = cluster.node(0);
        cluster.state.nodes.remove(&removed);
        assert_eq!(vips(&cluster, app)[&(web, address("10.0.0.9"))], ClaimState::Held);
    }
}
