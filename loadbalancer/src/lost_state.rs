//! Continues a published connection whose conntrack entry the host has lost, if the server sends first.
//!
//! The agent normally prompts the client to send. These rules cover the time until then, an agent that
//! is down, and a client whose firewall drops the agent's probe.
//!
//! A client's packet creates the entry again. A server's packet would look like a new outbound flow,
//! and leave from a port that the client does not know. So it gets no entry, and its source is
//! rewritten without conntrack. The client's acknowledgement then passes the source lists and the DNAT.
//!
//! Conntrack cannot release a packet that it has taken for a new flow. Such a packet is dropped,
//! and its retransmission bypasses conntrack. UDP has none, and continues once the client sends.
//!
//! A client that has closed the connection answers with a reset, which creates no entry. So a packet
//! that comes over a second after the last delivered data is masqueraded, and its reset reaches the
//! server. A bare ACK does not count, because no client answers it.
//!
//! The address that the client used is lost with the entry. A port that is not bound to an address
//! replies from the address of the outgoing interface.

use std::net::IpAddr;

use nft::{DYNAMIC_SET_SIZE, Rules, SharedChain, element};

use crate::aliases::LocalPort;
use crate::service::{IpFamily, PortMapping, Protocol};

/// Declares the sets and chains in the host's table. `group` is the interface group of the uplinks.
pub(crate) fn declare(table: &mut Rules, group: u32) {
    let mut forwarded = vec!["ct state established,related accept".to_owned()];
    for (d, ip) in [("4", "ip"), ("6", "ip6")] {
        declare_sets(table, d);
        let flow = format!("{ip} daddr . tcp dport . tcp sport");
        let is_reply = format!("{ip} saddr . meta l4proto . th sport @mesh_lost_from{d}");
        let is_next = format!("iifgroup {group} {flow} @mesh_lost_next{d} {is_reply}");
        let once = format!("delete @mesh_lost_next{d} {{ {flow} }}");
        table.share(SharedChain::RAW, [format!("{is_next} {once} notrack")]);

        let is_picked_up = "ct status dnat tcp flags & syn == 0";
        let request = format!("{ip} saddr . tcp sport . tcp dport");
        for set in ["seen", "next"] {
            forwarded.push(format!("{is_picked_up} delete @mesh_lost_{set}{d} {{ {request} }}"));
        }
        forwarded.push(format!("iifgroup {group} {is_reply} goto mesh_lost_reply{d}"));

        let record = |set: &str| format!("update @mesh_lost_{set}{d} {{ {flow} }}");
        let set_port = format!("tcp sport set iifname . tcp sport map @mesh_lost_port{d} accept");
        let reply = [
            "meta l4proto != tcp drop".to_owned(),
            "tcp flags & (syn | ack) == syn drop".to_owned(),
            format!("ct state new goto mesh_lost_new{d}"),
            format!("tcp flags & psh == psh {} {}", record("tried"), record("seen")),
            "notrack".to_owned(),
            format!("{ip} saddr set {ip} saddr . tcp sport map @mesh_lost_at{d} {set_port}"),
            format!("{ip} saddr set oifname map @mesh_lost_link{d} {set_port}"),
            "drop".to_owned(),
        ];
        table.chain(&format!("mesh_lost_reply{d}"), None, reply);
        let new = [
            format!("{flow} @mesh_lost_seen{d} {flow} != @mesh_lost_tried{d} accept"),
            format!("add @mesh_lost_next{d} {{ {flow} }}"),
            "drop".to_owned(),
        ];
        table.chain(&format!("mesh_lost_new{d}"), None, new);
    }
    table.chain("mesh_lost", Some("type filter hook forward priority -10"), forwarded);
}

fn declare_sets(table: &mut Rules, d: &str) {
    let address = format!("ipv{d}_addr");
    let port = "inet_service";
    table.set(format!("mesh_lost_from{d}"), format!("type {address} . inet_proto . {port}"));
    table.map(format!("mesh_lost_port{d}"), format!("type ifname . {port} : {port}"));
    table.map(format!("mesh_lost_at{d}"), format!("type {address} . {port} : {address}"));
    table.map(format!("mesh_lost_link{d}"), format!("type ifname : {address}"));
    // The long timeouts cover the interval of TCP keepalives.
    let flow_sets = [
        ("seen", "5m"),  // Its client was sent data without an entry.
        ("next", "5m"),  // Its next packet bypasses conntrack.
        ("tried", "1s"), // Its client may still respond.
    ];
    for (name, timeout) in flow_sets {
        let limits = format!("size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout {timeout}");
        let spec = format!("type {address} . {port} . {port}; {limits}");
        table.set(format!("mesh_lost_{name}{d}"), spec);
    }
}

/// Adds the address that replies leave from, for each of the host's interfaces.
pub(crate) fn add_interfaces(table: &mut Rules, sources: &[(String, IpAddr)]) {
    for (name, address) in sources {
        let d = IpFamily::for_address(*address).digit();
        table.element(format!("mesh_lost_link{d}"), element![&**name => *address]);
    }
}

/// Adds the published ports that the host forwards to the address `inner` of `uplink`.
pub(crate) fn add_ports(table: &mut Rules, uplink: &str, inner: IpAddr, ports: &[LocalPort<'_>]) {
    let family = IpFamily::for_address(inner);
    let d = family.digit();
    for LocalPort { published, alias, .. } in ports.iter().filter(|port| port.family == family) {
        let PortMapping { protocol, port, host_ip, .. } = **published;
        table.element(format!("mesh_lost_from{d}"), element![inner, protocol, *alias]);
        if protocol != Protocol::Tcp {
            continue;
        }
        table.element(format!("mesh_lost_port{d}"), element![uplink, *alias => port]);
        if let Some(address) = host_ip.filter(|at| !at.is_unspecified() && !at.is_loopback()) {
            table.element(format!("mesh_lost_at{d}"), element![inner, *alias => address]);
        }
    }
}
