//! Minimal intents for tests and examples to extend.

use std::net::IpAddr;

use crate::{Intent, MacAddr, NetworkIntent, Ports, Underlay};

/// A host with the default ports, and without peers or networks.
pub fn intent(address: IpAddr) -> Intent {
    let ports = Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 };
    Intent {
        underlay: Underlay {
            address,
            vpn_peers: Default::default(),
            trusted_routes: Default::default(),
            privileged_ports: None,
            trusted: None,
            gossip_port: 7947,
            ports,
        },
        members: Default::default(),
        tunnels: None,
        hub: None,
        networks: Default::default(),
        physical: Default::default(),
        vlans: Default::default(),
        forwarding: Default::default(),
        routing: Default::default(),
        sandboxes: Default::default(),
        rules: Default::default(),
    }
}

/// A network without addresses, endpoints or optional features.
pub fn network(name: String, mtu: u32, router_mac: MacAddr) -> NetworkIntent {
    NetworkIntent {
        name,
        mtu,
        router_mac,
        path_limit: None,
        encrypted: false,
        second_tunnel: None,
        gateways: Vec::new(),
        internal: false,
        multicast: false,
        fast_path: false,
        records_traffic: false,
        restricted: None,
        uplink: None,
        routes: Default::default(),
        egress: None,
        floating: Default::default(),
        mesh: None,
        policies: None,
        endpoints: Default::default(),
        remotes: Default::default(),
        routers: Default::default(),
    }
}
