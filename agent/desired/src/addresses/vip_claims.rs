//! Lists the VIPs that service records claim.

use std::net::IpAddr;

use gossip::service::{self, Service};
use gossip::{ClusterState, NetworkId};

/// The VIPs that services claim on a network, including invalid claims.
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

/// The time and node of each claim to one VIP of a service.
pub(super) fn claims(
    service: &Service,
    network: NetworkId,
    address: IpAddr,
) -> impl Iterator<Item = service::Claim> {
    let claims = service.vips.iter();
    claims.filter(move |c| (c.network, c.address) == (network, address)).map(|claim| claim.at)
}

/// The name under which a service uses an address. No endpoint can have this name.
pub fn vip_label(service: &str) -> String {
    format!("service {service}")
}
