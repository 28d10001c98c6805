//! Lists the VIPs that service records claim.

use std::net::IpAddr;

use gossip::service::{self, Service};
use gossip::{ClusterState, NetworkId};

/// The virtual addresses that services state in a network, whether they hold them or not.
pub fn stated_vips(
    state: &ClusterState,
    network: NetworkId,
) -> impl Iterator<Item = (&Service, IpAddr)> {
    let on = state.services.values().filter_map(move |service| {
        let vips = service.body.networks.get(&network)?.vips();
        Some(vips.map(move |vip| (service, vip)))
    });
    on.flatten()
}

/// Who states a virtual address of a service, and since when.
pub(super) fn claims(
    service: &Service,
    network: NetworkId,
    address: IpAddr,
) -> impl Iterator<Item = service::Claim> {
    let claims = service.vips.iter();
    claims.filter(move |c| (c.network, c.address) == (network, address)).map(|claim| claim.at)
}

/// A service as the user of an address: no endpoint can have this name.
pub fn vip_label(service: &str) -> String {
    format!("service {service}")
}
