//! Gives a restarted container the addresses that it had.
//!
//! A freed address is quarantined, so other endpoints do not get it. Its last container requests it
//! explicitly, which bypasses the quarantine. Once another endpoint has had the address, the
//! container has no claim to it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use allocator::{Addresses, Claim};
use api::error::Failure;
use codes::ErrorCode;
use desired::addresses::Rings;
use gossip::{ClusterState, EndpointBody, Network, NodeId};
use sandbox::attachment::Attachment;

use super::addresses;
use crate::cluster::joined::Joined;
use crate::state::Agent;
use crate::storage::last_addresses::{AddressUse, ContainerKey};

/// Allocates like [`addresses::take`], and prefers the last addresses of `container`.
///
/// # Errors
/// As [`addresses::take`].
pub(crate) async fn take(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    claim: &Claim<'_>,
    is_v6: Option<bool>,
    container: Option<ContainerKey>,
) -> Result<Addresses, Failure> {
    let last = agent.last_addresses.on(network.id).into_iter();
    let last = last.filter(|(key, _)| Some(key) == container.as_ref()).map(|(_, ip)| ip);
    let last = last.filter(|ip| is_v6.is_none_or(|is_v6| ip.is_ipv6() == is_v6));
    let wanted = with_last(&joined.state(), joined.id, network, claim.wanted, last);
    let preferred = Claim { wanted: &wanted, ..*claim };
    let taken = match addresses::take(agent, joined, network, &preferred, is_v6).await {
        // A virtual IP or a machine on a physical network now has one of the last addresses, so
        // allocate new ones.
        Err(error) if wanted != claim.wanted && error.code == ErrorCode::AddressInUse.as_ref() => {
            addresses::take(agent, joined, network, claim, is_v6).await?
        }
        taken => taken?,
    };
    let ips = taken.ipv4.map(IpAddr::from).into_iter().chain(taken.ipv6.map(IpAddr::from));
    let used = |address| AddressUse { network: network.id, address, container: container.clone() };
    agent.last_addresses.record(ips.map(used));
    Ok(taken)
}

/// Records the addresses of endpoints that are about to be deleted. This covers containers whose
/// addresses were not recorded when they were attached.
pub(super) fn remember<'a>(agent: &Agent, endpoints: impl Iterator<Item = &'a EndpointBody>) {
    let engines = &agent.local.state().engines;
    let known = endpoints.filter_map(|body| {
        let name = body.name.as_deref().filter(|_| engines.contains_key(&body.id));
        Some((body, name.map(ContainerKey::docker).or_else(|| plugin_key(&body.labels))?))
    });
    // Keep existing entries: they have the container's exact name, whereas an endpoint's name is in
    // lower case.
    let is_new = |used: &AddressUse| !agent.last_addresses.has(used.network, used.address);
    let new: Vec<_> = known.flat_map(|(body, key)| uses(body, key)).filter(is_new).collect();
    agent.last_addresses.record(new);
}

/// The uses of an endpoint's addresses by `container`.
pub(crate) fn uses(
    body: &EndpointBody,
    container: ContainerKey,
) -> impl Iterator<Item = AddressUse> + use<> {
    let network = body.network;
    let used = move |address| AddressUse { network, address, container: Some(container.clone()) };
    body.addresses().map(used)
}

/// The container of an endpoint that the CNI or netavark plugin attaches.
pub(super) fn plugin_key(labels: &BTreeMap<String, String>) -> Option<ContainerKey> {
    Attachment::from_labels(labels).map(|attachment| ContainerKey::Plugin(attachment.container))
}

/// Returns `wanted`, plus the `last` addresses of the IP families that `wanted` lacks. An address
/// that another node owns by now is left out: that node may have used it, and may be unreachable.
fn with_last(
    state: &ClusterState,
    node: NodeId,
    network: &Network,
    wanted: &[IpAddr],
    last: impl Iterator<Item = IpAddr>,
) -> Vec<IpAddr> {
    let is_own = |ip: &IpAddr| is_owned(state, node, network, *ip);
    let is_open = |ip: &IpAddr| wanted.iter().all(|given| given.is_ipv6() != ip.is_ipv6());
    wanted.iter().copied().chain(last.filter(is_open).filter(is_own)).collect()
}

/// Whether an address is in one of the ranges of `node`.
pub(super) fn is_owned(state: &ClusterState, node: NodeId, network: &Network, ip: IpAddr) -> bool {
    let spaces = Rings::usable(state, node).of_network(network);
    spaces.iter().any(|space| space.index(ip).and_then(|at| space.owner(at)) == Some(node))
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn last_address_yields_to_a_requested_one_and_to_a_new_owner() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        let (v4, v6, given) = (ip("10.0.0.9"), ip("fd00::9"), ip("10.0.0.20"));
        let wanted = |cluster: &Cluster, given: &[IpAddr]| {
            let network = &cluster.state.networks[&app];
            with_last(&cluster.state, cluster.node(0), network, given, [v4, v6].into_iter())
        };
        assert_eq!(wanted(&cluster, &[]), [v4, v6]);
        assert_eq!(wanted(&cluster, &[given]), [given, v6]);
        cluster.grant(0, 1, app, (9, 9));
        assert_eq!(wanted(&cluster, &[]), [v6]);
    }
}
