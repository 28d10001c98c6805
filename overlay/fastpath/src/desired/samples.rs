//! Sample intents for the unit tests and the kernel test.

use std::net::IpAddr;

use overlay::{Intent, LocalEndpoint, MacAddr, NetworkIntent, Ports, RemoteEndpoint, Underlay};

pub(crate) const VNI: u32 = 7;

pub(crate) fn mac(n: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, n])
}

/// The underlay address of a host.
pub(crate) fn address(host: u8) -> IpAddr {
    [198, 51, 100, host].into()
}

pub(crate) fn local(n: u8) -> LocalEndpoint {
    LocalEndpoint {
        sandbox: format!("ovt-{n}"),
        ifname: "eth0".into(),
        mac: mac(n),
        addresses: vec![IpAddr::from([10, 0, 0, n]).into()],
        default_route: true,
        overrides_default: false,
        fwmark: None,
        engine: None,
    }
}

pub(crate) fn remote(host: u8) -> RemoteEndpoint {
    RemoteEndpoint { vtep: address(host), addresses: vec![[10, 0, 1, host].into()] }
}

/// One network without endpoints.
pub(crate) fn intent() -> Intent {
    let network = NetworkIntent {
        name: "app".into(),
        mtu: 1450,
        path_limit: None,
        encrypted: false,
        gateways: Vec::new(),
        router_mac: mac(255),
        internal: false,
        multicast: false,
        fast_path: true,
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
    };
    let ports = Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 };
    Intent {
        underlay: Underlay { address: address(9), gossip_port: 7947, ports },
        members: Default::default(),
        tunnels: None,
        networks: [(VNI, network)].into(),
        physical: Default::default(),
        vlans: Default::default(),
        forwarding: Default::default(),
        routing: Default::default(),
        sandboxes: Default::default(),
        rules: Default::default(),
    }
}
