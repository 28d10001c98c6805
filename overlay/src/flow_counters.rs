//! The nftables sets that count a sandbox's flows, and the meaning of their keys.
//!
//! Flows are counted inside the sandbox, so the counts do not depend on the path that packets take
//! outside it. Every sandbox has connection tracking already, for the DNAT of its resolver.
//!
//! ```text
//!   flow_client*   original destination . server . protocol . server port . status   connections that the sandbox opened
//!   flow_server*   local address . client . protocol . server port . status          connections from outside its networks
//! ```
//!
//! A packet costs at most one set update. Conntrack confirms a connection after its first packet,
//! so the unconfirmed element counts connections, and all elements together count bytes. A
//! connection between two endpoints is counted only at its client. A client outside the known
//! subnets is recorded as the local address, so that the number of clients cannot fill the set.
//!
//! Conntrack deletes a TCP connection at once if its first reply is a reset. That packet has the
//! status bit `dying`, so its element counts refused connections without a rule of its own.
//!
//! Each update names its counter, because Linux 5.10 does not apply a set's own `counter` to
//! elements that packets add.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use nft::Rules;

use crate::policies::{FLOWS_TIMEOUT, REFUSED};

/// The sources that a sandbox's rules distinguish among the clients that connect to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientSubnets {
    /// Subnets that contain only endpoints. Their connections are counted in the client's sandbox.
    pub ignored: Vec<IpNet>,
    /// Subnets whose clients are recorded by address.
    pub recorded: Vec<IpNet>,
}

/// What one set element counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowKey {
    /// The two sides.
    pub path: FlowPath,
    /// The IP protocol's number.
    pub protocol: u8,
    /// The server's port, after DNAT. For a protocol without ports it is two bytes of the header.
    pub port: u16,
    /// Whether each counted packet is a connection attempt: either a connection's first packet or a
    /// denied packet.
    pub is_first: bool,
    /// Whether each counted packet is a reset that refused a TCP connection.
    pub is_refusal: bool,
}

/// The two sides of a counted flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowPath {
    /// The sandbox is the client.
    Outbound {
        /// The address that it connected to, such as a VIP.
        addressed: IpAddr,
        /// The destination after DNAT.
        server: IpAddr,
    },
    /// The sandbox is the server.
    Inbound {
        /// The sandbox's address.
        local: IpAddr,
        /// The client, if it is in [`ClientSubnets::recorded`].
        client: Option<IpAddr>,
    },
    /// A policy denied the packets in a network's namespace, or a source list on the host.
    Denied {
        /// Their source.
        client: IpAddr,
        /// Their destination.
        server: IpAddr,
    },
}

/// A pair of sets, IPv4 and IPv6, that count flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowSets {
    /// A sandbox's outbound connections.
    Client,
    /// A sandbox's inbound connections.
    Server,
    /// The packets that a network's policies denied.
    Denied,
    /// The packets that the host's source lists denied, by published address and port.
    Sources,
}

impl FlowSets {
    /// The names of the sets in the `inet` table.
    pub fn names(self) -> [&'static str; 2] {
        match self {
            Self::Client => ["flow_client4", "flow_client6"],
            Self::Server => ["flow_server4", "flow_server6"],
            Self::Denied => REFUSED,
            Self::Sources => ["mesh_denied4", "mesh_denied6"],
        }
    }

    /// The most elements in each set. For each sandbox, the kernel allocates 4/3 as many hash
    /// buckets, rounded up to a power of two.
    pub fn size(self) -> usize {
        match self {
            Self::Client => 3072,
            Self::Server => 768,
            Self::Denied => nft::DYNAMIC_SET_SIZE,
            Self::Sources => 4096,
        }
    }

    /// How long an element remains after its last packet.
    pub fn timeout(self) -> Duration {
        match self {
            Self::Client | Self::Server => Duration::from_secs(600),
            Self::Denied | Self::Sources => FLOWS_TIMEOUT,
        }
    }

    /// Decodes a key in the kernel's format, in which each part is padded to 4 bytes.
    pub fn decode(self, key: &[u8]) -> Option<FlowKey> {
        let (key, status) = match self {
            Self::Denied | Self::Sources => (key, UNCONFIRMED),
            _ => key.split_last_chunk::<4>().map(|(key, tail)| (key, u32::from_ne_bytes(*tail)))?,
        };
        let (addresses, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;
        let address = |bytes: &[u8]| {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
        };
        let (first, second) = addresses.split_at(addresses.len() / 2);
        let first = address(first)?;
        let second = address(second)?;
        let path = match self {
            Self::Client => FlowPath::Outbound { addressed: first, server: second },
            Self::Server => {
                FlowPath::Inbound { local: first, client: (second != first).then_some(second) }
            }
            Self::Denied | Self::Sources => FlowPath::Denied { client: first, server: second },
        };
        let port = u16::from_be_bytes([high, low]);
        let is_refusal = status & DYING != 0;
        // Any other dying entry is being evicted, and its key must not collide with the live one's.
        let key = FlowKey { path, protocol, port, is_first: status == UNCONFIRMED, is_refusal };
        (protocol == TCP || !is_refusal).then_some(key)
    }
}

/// The base chains that [`add`] declares, for the output and the input hook.
pub const BASE_CHAINS: [&str; 2] = ["flow_output", "flow_input"];

/// Adds the sets and the rules that fill them to a sandbox's `inet` table.
pub fn add(table: &mut Rules, clients: &ClientSubnets) {
    for sets in [FlowSets::Client, FlowSets::Server] {
        let size = sets.size();
        let timeout = sets.timeout().as_secs();
        for (name, address) in sets.names().into_iter().zip(["ipv4_addr", "ipv6_addr"]) {
            let key = format!("{address} . {address} . inet_proto . inet_service . ct_status");
            let limits = format!("size {size}; flags dynamic,timeout; timeout {timeout}s");
            table.set(name, format!("type {key}; {limits}; gc-interval 30s; counter"));
        }
    }
    for hook in [OUTPUT, INPUT] {
        let Hook { name, local, remote, as_client, as_server, .. } = hook;
        let client = format!("flow_client_{name}");
        let server = format!("flow_server_{name}");
        let mut rules = vec![format!("ct direction {} goto {client}", as_client.0)];
        rules
            .extend(clients.ignored.iter().map(|net| format!("{} {remote} {net} accept", ip(net))));
        rules.push(format!("ct direction {} goto {server}", as_server.0));
        let general = format!("flow_{name}_general");
        table.chain(&general, None, rules);
        hook.count_common(table, clients, &general);

        hook.count(table, &client, as_client.1, |tail| {
            let update = |(ip, set): (&str, &str)| {
                format!(
                    "update @{set} {{ ct original {ip} daddr . {ip} {remote} . {tail} counter }} accept"
                )
            };
            FAMILIES.into_iter().zip(FlowSets::Client.names()).map(update).collect()
        });
        hook.count(table, &server, as_server.1, |tail| {
            let mut rules = Vec::new();
            for (family, set) in FAMILIES.into_iter().zip(FlowSets::Server.names()) {
                let update = |client: &str| {
                    let addresses = format!("{family} {local} . {family} {client}");
                    format!("update @{set} {{ {addresses} . {tail} counter }} accept")
                };
                for net in clients.recorded.iter().filter(|net| ip(net) == family) {
                    // Accept in a separate rule. The update fails if the set is full, and the
                    // packet must not fall through to the rule for all other clients.
                    let matches = format!("{family} {remote} {net}");
                    rules.push(format!("{matches} {}", update(remote)));
                    rules.push(format!("{matches} accept"));
                }
                rules.push(update(local));
            }
            rules
        });
    }
}

/// A netfilter hook, and where its packets have each part of a key.
#[derive(Clone, Copy)]
struct Hook {
    name: &'static str,
    priority: i32,
    interface: &'static str,
    local: &'static str,
    remote: &'static str,
    /// The offset of the remote address in an IPv4 header.
    remote_bit: u32,
    /// The conntrack direction, and the field with the server's port, if the sandbox is the client.
    as_client: (&'static str, &'static str),
    as_server: (&'static str, &'static str),
}

/// Outgoing packets are counted after DNAT, and before the rule that rejects a VIP without
/// backends.
const OUTPUT: Hook = Hook {
    name: "output",
    priority: -5,
    interface: "oif",
    local: "saddr",
    remote: "daddr",
    remote_bit: 128,
    as_client: ("original", "dport"),
    as_server: ("reply", "sport"),
};

/// Incoming packets are counted before NAT rewrites the source of a reply back to the VIP.
const INPUT: Hook = Hook {
    name: "input",
    priority: 5,
    interface: "iif",
    local: "daddr",
    remote: "saddr",
    remote_bit: 96,
    as_client: ("reply", "sport"),
    as_server: ("original", "dport"),
};

impl Hook {
    /// Declares the base chain, which handles TCP and UDP with other endpoints and with clients and
    /// servers outside all known subnets. All other packets go to `general`.
    ///
    /// The kernel evaluates small payload matches inline, whereas each `meta` or `ct` expression
    /// and each verdict is a function call. In an `inet` table, `ip daddr` implies a `meta` match,
    /// so these rules use raw offsets. That saves a third of the cost.
    fn count_common(self, table: &mut Rules, clients: &ClientSubnets, general: &str) {
        let Self { name, priority, interface, local, remote, as_client, as_server, .. } = self;
        let mut rules = |family: usize, protocol: &str, protocol_bit: u32| {
            let ip = FAMILIES[family];
            let update = |sets: FlowSets, addresses: String, (direction, port): (&str, &str)| {
                let key = format!("{addresses} . {ip} {protocol} . th {port} . {STATUS}");
                format!(
                    "ct direction {direction} update @{} {{ {key} counter }}",
                    sets.names()[family]
                )
            };
            let client = update(
                FlowSets::Client,
                format!("ct original {ip} daddr . {ip} {remote}"),
                as_client,
            );
            let server =
                update(FlowSets::Server, format!("{ip} {local} . {ip} {local}"), as_server);
            let external = format!("flow_{name}_external_{ip}");
            table.chain(
                &external,
                None,
                [
                    format!("{interface} lo accept"),
                    format!("{client} accept"),
                    format!("{}{server} accept", self.outside(&clients.recorded, ip)),
                    format!("goto {general}"),
                ],
            );
            [
                format!("@nh,{protocol_bit},8 != 6 @nh,{protocol_bit},8 != 17 goto {general}"),
                format!("{}goto {external}", self.outside(&clients.ignored, ip)),
                client,
            ]
        };
        let rules4 = rules(0, "protocol", 72);
        let rules6 = rules(1, "nexthdr", 48);
        let base = format!("flow_{name}");
        let ipv6 = format!("flow_{name}6");
        table.chain(&ipv6, None, rules6);
        let by_version = format!("@nh,0,8 & 0xf0 != 0x40 goto {ipv6}");
        let hook = format!("type filter hook {name} priority {priority}");
        table.chain(&base, Some(&hook), [by_version].into_iter().chain(rules4));
    }

    /// Matches a remote address that is in none of the family's `subnets`.
    fn outside(self, subnets: &[IpNet], family: &str) -> String {
        let Self { remote, remote_bit, .. } = self;
        let excludes = |net: &IpNet| match net {
            IpNet::V4(net) => {
                let mask = net.netmask().to_bits();
                let network = net.network().to_bits();
                format!("@nh,{remote_bit},32 & {mask:#x} != {network:#x} ")
            }
            IpNet::V6(net) => format!("ip6 {remote} != {net} "),
        };
        subnets.iter().filter(|net| ip(net) == family).map(excludes).collect()
    }

    /// Declares the chains of one role. `updates` returns its rules, given the parts of the key
    /// that follow the addresses.
    fn count(
        self,
        table: &mut Rules,
        chain: &str,
        port: &str,
        updates: impl Fn(&str) -> Vec<String>,
    ) {
        let updates = |port| updates(&format!("meta l4proto . th {port} . {STATUS}"));
        let portless = format!("{chain}_portless");
        let first = [
            format!("{} lo accept", self.interface),
            // Three comparisons are cheaper than a lookup in an anonymous set.
            format!("meta l4proto != tcp meta l4proto != udp meta l4proto != sctp goto {portless}"),
        ];
        table.chain(chain, None, first.into_iter().chain(updates(port)));
        // Use the source port field for protocols without ports. ICMP has its type and code there,
        // but a checksum in place of the destination port.
        let errors = "ct state related accept".to_string();
        table.chain(&portless, None, [errors].into_iter().chain(updates("sport")));
    }
}

/// The last part of a key. `confirmed` is inverted so that at most one bit is set, because `nft`
/// 1.0.6 aborts when it lists an element with two. The kernel masks and inverts in one expression.
const STATUS: &str = "ct status & (confirmed | dying) ^ confirmed";
/// The bits of [`STATUS`]: `IPS_CONFIRMED` and `IPS_DYING` in `nf_conntrack_common.h`.
const UNCONFIRMED: u32 = 1 << 3;
const DYING: u32 = 1 << 9;
const TCP: u8 = 6;
const FAMILIES: [&str; 2] = ["ip", "ip6"];

fn ip(net: &IpNet) -> &'static str {
    FAMILIES[usize::from(net.addr().is_ipv6())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_any_other_length_are_rejected() {
        for length in 0..64 {
            let decodes = |sets: FlowSets| sets.decode(&vec![1; length]).is_some();
            assert_eq!(decodes(FlowSets::Client), [20, 44].contains(&length), "{length}");
            assert_eq!(decodes(FlowSets::Denied), [16, 40].contains(&length), "{length}");
        }
    }
}
