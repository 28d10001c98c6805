//! Converts a network's access rules to the policy intent that this host enforces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::service::Exposed;
use gossip::{ClusterState, Endpoint, EndpointId, Network};
use overlay::NetworkIntent;
use overlay::policies::{AllowRule, Policies, ProtocolPort};

use crate::rules::{Rule, RuleSource, Rules};

/// The policies that this host enforces on a network; `None` if the network allows all traffic and
/// is not watched.
pub(super) fn for_network(
    state: &ClusterState,
    network: &Network,
    intent: &NetworkIntent,
) -> Option<Policies> {
    let watched = network.settings.watched;
    let Some(rules) = Rules::for_network(state, network) else {
        return watched.then(|| Policies { record_connections: watched, ..Policies::default() });
    };
    let groups = rules.groups();
    let is_here =
        |endpoint: &Endpoint| intent.endpoints.contains_key(&endpoint.body.id.to_string());
    // An endpoint whose MAC belongs to another endpoint is not programmed.
    let is_there = |endpoint: &Endpoint| {
        let remote = intent.remotes.get(&endpoint.body.mac);
        remote.is_some_and(|remote| endpoint.body.addresses().eq(remote.addresses.iter().copied()))
    };
    let mut closed = BTreeMap::new();
    let mut members = BTreeMap::<u32, Vec<EndpointId>>::new();
    for (id, group) in &groups {
        let endpoint = &state.endpoints[id];
        if is_here(endpoint) || is_there(endpoint) {
            closed.insert(endpoint.body.mac, *group);
            members.entry(*group).or_default().push(*id);
        }
    }
    let mut allowed = BTreeSet::new();
    for (group, members) in members {
        // Traffic between two other hosts needs no rules on this one.
        let serves = members.iter().any(|id| state.endpoints.get(id).is_some_and(is_here));
        for rule in rules.about(members[0]) {
            let clients =
                rules.clients(rule).into_iter().filter(|client| serves || is_here(client));
            // Include the floating addresses that a client holds, because the kernel may choose a
            // floating IPv6 address as the source. Anti-spoofing rules let only the holder use it.
            let sources = clients.flat_map(|client| {
                let held = intent.floating.iter().filter(|(_, mac)| **mac == Some(client.body.mac));
                client.body.addresses().chain(held.map(|(address, _)| *address))
            });
            allow(group, rule, sources, &mut allowed);
        }
    }
    Some(Policies { isolated: closed.into(), allowed, record_connections: watched })
}

fn allow(
    group: u32,
    rule: &Rule,
    clients: impl Iterator<Item = IpAddr>,
    allowed: &mut BTreeSet<AllowRule>,
) {
    let ports: Vec<_> = rule.ports.iter().flat_map(each).collect();
    if let RuleSource::Loopback(_) = rule.by {
        allowed.extend(ports.into_iter().map(|port| AllowRule::Mesh(group, port)));
        return;
    }
    if rule.allows_all_clients() && !ports.is_empty() {
        allowed.extend(ports.into_iter().map(|port| AllowRule::AnySource(group, port)));
        return;
    }
    for client in clients {
        if ports.is_empty() {
            allowed.insert(AllowRule::Host(group, client));
        } else {
            allowed.extend(ports.iter().map(|port| AllowRule::Port(group, client, *port)));
        }
    }
}

fn each(ports: &Exposed) -> impl Iterator<Item = ProtocolPort> + use<> {
    let protocol = ports.protocol;
    (ports.first..=ports.last).map(move |port| (protocol, port))
}
