//! Derives the stage's entries from a network's intent. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fastpath_core::stage::maps::{AddressKey, Holder, PING_PORT, PING_PORT_V6, Router};
use fastpath_core::tables::{EndpointKey, Flag, Rule};
use fastpath_core::wire::{ICMP, ICMPV6, Mac};
use overlay::policies::AllowRule;
use overlay::{MacAddr, NetworkIntent};

use crate::layout;

/// One network's part of the maps that the agent writes.
#[derive(Debug, Default)]
pub(super) struct Entries {
    pub(super) holders: BTreeMap<AddressKey, Holder>,
    pub(super) routers: BTreeMap<EndpointKey, Router>,
    pub(super) rules: BTreeMap<Rule, u8>,
}

impl Entries {
    /// `ports` has the indexes of the bridge ports that exist.
    pub(super) fn new(vni: u32, network: &NetworkIntent, ports: &BTreeMap<MacAddr, u32>) -> Self {
        let routers = network.routers.keys().map(|mac| {
            let is_egress = network
                .egress
                .is_some_and(|egress| [egress.ipv4, egress.ipv6].contains(&Some(*mac)));
            (layout::key((vni, *mac)), Router { is_egress: Flag::new(is_egress) })
        });
        let allowed = network.policies.iter().flat_map(|policies| &policies.allowed);
        let rules = allowed.flat_map(|rule| with_pings(vni, *rule)).map(|rule| (rule, 0));
        Self {
            holders: holders(vni, network, ports),
            routers: routers.collect(),
            rules: rules.collect(),
        }
    }
}

/// An address that two endpoints claim gets no entry, so it reaches no isolated endpoint.
fn holders(
    vni: u32,
    network: &NetworkIntent,
    ports: &BTreeMap<MacAddr, u32>,
) -> BTreeMap<AddressKey, Holder> {
    let mut claims = BTreeMap::<IpAddr, Option<Holder>>::new();
    let mut claim = |mac: MacAddr, port: u32, addresses: &mut dyn Iterator<Item = IpAddr>| {
        let group = network.policies.as_ref().and_then(|policies| policies.isolated.get(&mac));
        let group = group.copied().unwrap_or(0);
        let holder = Holder { port, group, mac: Mac::new(mac.0), padding: 0 };
        let floating = network.floating.iter().filter(|(_, holder)| **holder == Some(mac));
        for address in addresses.chain(floating.map(|(address, _)| *address)) {
            let earlier = claims.entry(address).or_insert(Some(holder));
            earlier.take_if(|earlier| *earlier != holder);
        }
    };
    for local in network.endpoints.values() {
        let port = ports.get(&local.mac).copied().unwrap_or(Holder::NO_PORT);
        claim(local.mac, port, &mut local.addresses.iter().map(|net| net.addr()));
    }
    for (mac, remote) in &network.remotes {
        claim(*mac, Holder::REMOTE, &mut remote.addresses.iter().copied());
    }
    let key = |address: IpAddr| AddressKey { vni, address: address.into() };
    claims.into_iter().filter_map(|(address, holder)| Some((key(address), holder?))).collect()
}

/// A client that may use a port may also ping the server.
fn with_pings(vni: u32, allowed: AllowRule) -> impl Iterator<Item = Rule> {
    let rule = layout::rule(vni, allowed);
    let ping = Rule { port: PING_PORT, protocol: ICMP.into(), ..rule };
    let ping_v6 = Rule { port: PING_PORT_V6, protocol: ICMPV6.into(), ..rule };
    let pings = match allowed {
        AllowRule::Port(_, IpAddr::V4(_), _) => [Some(ping), None],
        AllowRule::Port(_, IpAddr::V6(_), _) => [None, Some(ping_v6)],
        AllowRule::AnySource(..) => [Some(ping), Some(ping_v6)],
        AllowRule::Host(..) | AllowRule::Mesh(..) => [None, None],
    };
    pings.into_iter().flatten().chain([rule])
}

#[cfg(test)]
mod tests {
    use overlay::EgressRouters;
    use overlay::policies::Policies;
    use overlay::{RemoteEndpoint, RemoteRouter};

    use super::*;
    use crate::desired::samples::{VNI, address, intent, local, mac, remote};

    #[test]
    fn each_address_with_one_holder_has_an_entry() {
        let mut network = intent().networks[&VNI].clone();
        network.endpoints.extend([1, 2, 3].map(|n| (n.to_string(), local(n))));
        let rival = RemoteEndpoint { addresses: vec![[10, 0, 0, 3].into()], ..remote(2) };
        network.remotes.extend([(mac(11), remote(1)), (mac(12), rival)]);
        network.floating.insert([10, 0, 0, 50].into(), Some(mac(11)));
        network.floating.insert([10, 0, 0, 51].into(), None);
        let isolated = [(mac(11), 5_u32)].into_iter().collect();
        network.policies = Some(Policies { isolated, ..Policies::default() });

        let entries = Entries::new(VNI, &network, &[(mac(1), 21), (mac(3), 23)].into());
        let holders = entries.holders.iter();
        let holders = holders.map(|(key, holder)| {
            (
                IpAddr::from(key.address).to_string(),
                (holder.mac.octets()[5], holder.port, holder.group),
            )
        });
        let expected = [
            ("10.0.0.1", (1, 21, 0)),
            ("10.0.0.2", (2, Holder::NO_PORT, 0)),
            ("10.0.0.50", (11, Holder::REMOTE, 5)),
            ("10.0.1.1", (11, Holder::REMOTE, 5)),
        ];
        let expected = expected.map(|(address, holder)| (address.to_owned(), holder));
        assert_eq!(holders.collect::<BTreeMap<_, _>>(), expected.into());
    }

    #[test]
    fn only_the_egress_hosts_router_is_marked() {
        let mut network = intent().networks[&VNI].clone();
        network.routers.extend([1, 2].map(|n| (mac(n), RemoteRouter { vtep: address(n) })));
        network.egress = Some(EgressRouters { ipv4: None, ipv6: Some(mac(2)) });
        let routers = Entries::new(VNI, &network, &BTreeMap::new()).routers;
        let is_egress = |n| routers[&layout::key((VNI, mac(n)))].is_egress.get();
        assert_eq!([1, 2].map(is_egress), [false, true]);
    }
}
