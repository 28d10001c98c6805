//! The table in the host namespace. It forwards connections to a published port, on any address of
//! this node, to the network's uplink.
//!
//! For each network with a published port, the caller must also enable `route_localnet` on the host
//! end of the uplink. For `[::1]` it must add the route `local ::1 dev <uplink>` to table `local`,
//! with one metric per network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nft::{Rules, SharedChain, element};

use crate::aliases::{LocalPort, local_ports};
use crate::service::{IpFamily, PortMapping, Service, SourceIp};
use crate::{lost_state, missed_nat};

/// The inputs of the host's table.
#[derive(Clone, Debug, Default)]
pub struct Host<'a> {
    /// The interface group of the host ends of all uplinks.
    pub group: u32,
    /// This node's IPv4 address. It is the SNAT source for connections to `127.0.0.1` and to ports
    /// with `source_ip: snat`.
    pub v4: Option<Ipv4Addr>,
    /// This node's IPv6 address. It is the SNAT source for connections to `[::1]` and to ports with
    /// `source_ip: snat`.
    pub v6: Option<Ipv6Addr>,
    /// The subnets of all uplinks. Every host uses the same ones, so connections from them are
    /// source-NATed to this node's address.
    pub uplinks: Vec<IpNet>,
    /// The main address of each interface in each family. See `lost_state`.
    pub interfaces: Vec<(String, IpAddr)>,
    /// Networks that have an uplink.
    pub networks: Vec<HostNetwork<'a>>,
}

/// A network as the host sees it.
#[derive(Clone, Debug)]
pub struct HostNetwork<'a> {
    /// Name of the host's end of the uplink.
    pub uplink: String,
    /// The addresses of the network's end of the uplink.
    pub inner: Vec<IpAddr>,
    /// Subnets of the network.
    pub subnets: Vec<IpNet>,
    /// Services of the network.
    pub services: Vec<&'a Service>,
}

/// The table of the host's namespace (`inet`).
pub fn host(host: &Host<'_>) -> Rules {
    let mut table = Rules::default();
    for (d, name) in [("4", "ip"), ("6", "ip6")] {
        let to = format!("ipv{d}_addr . inet_service");
        table.map(format!("mesh_pub{d}"), format!("type inet_proto . inet_service : {to}"));
        // The target address and port have separate maps, because `nft` 0.9.8 rejects
        // `ADDRESS . PORT` as the value of a key with three parts.
        let at = format!("type ipv{d}_addr . inet_proto . inet_service");
        table.map(format!("mesh_at{d}"), format!("{at} : ipv{d}_addr"));
        table.map(format!("mesh_at_port{d}"), format!("{at} : inet_service"));
        table
            .set(format!("mesh_snat{d}"), format!("typeof {name} daddr . meta l4proto . th dport"));
        table.set(format!("mesh_inside{d}"), format!("type ifname . ipv{d}_addr; flags interval"));
    }
    let publish = [
        "dnat ip to ip daddr . meta l4proto . th dport map @mesh_at4 : ip daddr . meta l4proto . th dport map @mesh_at_port4",
        "dnat ip6 to ip6 daddr . meta l4proto . th dport map @mesh_at6 : ip6 daddr . meta l4proto . th dport map @mesh_at_port6",
        "dnat ip addr . port to meta l4proto . th dport map @mesh_pub4",
        "dnat ip6 addr . port to meta l4proto . th dport map @mesh_pub6",
    ]
    .map(|rule| format!("meta l4proto {{ tcp, udp }} {rule}"));
    table.chain("mesh_publish", None, publish);
    let jump = "fib daddr type local jump mesh_publish";
    // DNAT runs before the kernel rejects a loopback destination from another link. The host's own
    // connections use the output hook, and the kernel drops packets for `::1` before any hook.
    let received = ["ip daddr 127.0.0.0/8 return", jump];
    // Run before Podman's DNAT, which forwards the same port to the container's interface on a
    // Podman network. Replies might not leave through that interface.
    table.chain("mesh_in", Some("type nat hook prerouting priority dstnat - 1"), received);
    table.chain("mesh_out", Some("type nat hook output priority -101"), [jump]);
    let group = host.group;
    // Drop packets from uplinks to 127.0.0.0/8. With `route_localnet`, a sandbox could otherwise
    // reach the host's loopback.
    table.share(SharedChain::RAW, [format!("iifgroup {group} ip daddr 127.0.0.0/8 drop")]);
    // SNAT to this node's address if it is known, and otherwise to the host's end of the uplink.
    let from = |family: &str, address: Option<IpAddr>| match address {
        Some(address) => format!("snat {family} to {address}"),
        None => "masquerade".to_string(),
    };
    let v4 = from("ip", host.v4.map(Into::into));
    let v6 = from("ip6", host.v6.map(Into::into));
    let own = host.uplinks.iter().map(|net| match IpFamily::for_address(net.addr()) {
        IpFamily::V4 => format!("oifgroup {group} ip saddr {net} {v4}"),
        IpFamily::V6 => format!("oifgroup {group} ip6 saddr {net} {v6}"),
    });
    let snat = [
        format!("oifgroup {group} ip saddr 127.0.0.0/8 {v4}"),
        format!("oifgroup {group} ip6 saddr ::1 {v6}"),
        // Masquerade clients on the backend's own network. The backend would otherwise reply to
        // them directly and bypass the NAT.
        "oifname . ip saddr @mesh_inside4 masquerade".into(),
        "oifname . ip6 saddr @mesh_inside6 masquerade".into(),
        format!("oifgroup {group} ip daddr . meta l4proto . th dport @mesh_snat4 {v4}"),
        format!("oifgroup {group} ip6 daddr . meta l4proto . th dport @mesh_snat6 {v6}"),
    ];
    table.chain("mesh_snat", Some("type nat hook postrouting priority srcnat"), own.chain(snat));
    missed_nat::declare(&mut table);
    lost_state::declare(&mut table, group);
    lost_state::add_interfaces(&mut table, &host.interfaces);
    for network in &host.networks {
        elements(&mut table, network);
    }
    table
}

fn elements(table: &mut Rules, network: &HostNetwork<'_>) {
    for subnet in &network.subnets {
        let d = IpFamily::for_address(subnet.addr()).digit();
        table.element(format!("mesh_inside{d}"), element![&*network.uplink, *subnet]);
    }
    let mut held = local_ports(&network.services);
    held.retain(|port| port.published.held);
    for inner in &network.inner {
        lost_state::add_ports(table, &network.uplink, *inner, &held);
    }
    for LocalPort { published, family, alias, .. } in held {
        let Some(inner) = network.inner.iter().find(|a| IpFamily::for_address(**a) == family)
        else {
            continue;
        };
        let d = family.digit();
        let inner = *inner;
        let PortMapping { protocol, port, host_ip, source, .. } = *published;
        missed_nat::add_port(table, family, published);
        if let Some(at) = host_ip.filter(|address| !address.is_unspecified()) {
            table.element(format!("mesh_at{d}"), element![at, protocol, port => inner]);
            table.element(format!("mesh_at_port{d}"), element![at, protocol, port => alias]);
        } else {
            table.element(format!("mesh_pub{d}"), element![protocol, port => inner, alias]);
        }
        if source == SourceIp::Snat {
            table.element(format!("mesh_snat{d}"), element![inner, protocol, alias]);
        }
    }
}
