//! Finds the denied connections between two ephemeral ports that a router could take for allowed.
//!
//! A router without a conntrack entry cannot tell which end of such a connection is the client, and
//! lets it continue if a policy allows either direction. The server's sandbox knows, so the agent
//! [asks it](crate::kernel::Kernel::cut_denied_connections) when the policies change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use types::spec::Protocol;
use types::{Diff, MacAddr};

use crate::build::floating::with_holders;
use crate::intent::{AllowRule, LocalEndpoint, NetworkIntent, Policies};
use crate::policies::{CLIENTS, addresses};

/// The local endpoints that may serve such a connection since the network was as `before`. Without
/// `before`, any change may have happened. Listing a sandbox's connections is slow, so the start or
/// stop of a replica selects none.
pub fn affected_servers(before: Option<&NetworkIntent>, current: &NetworkIntent) -> Vec<MacAddr> {
    let Some(policies) = &current.policies else { return Vec::new() };
    if before.is_some_and(|before| {
        before.policies == current.policies && before.floating == current.floating
    }) {
        return Vec::new();
    }
    let mut outbound = BTreeMap::<Option<IpAddr>, BTreeSet<u32>>::new();
    for (group, client) in policies.allowed.iter().filter_map(for_high_ports) {
        outbound.entry(client).or_default().insert(group);
    }
    if outbound.is_empty() {
        return Vec::new();
    }
    let changes = before.map(|before| Changes::new(before, current, policies));
    let is_affected = |endpoint: &&LocalEndpoint| {
        let Some(own_group) = policies.isolated.get(&endpoint.mac) else { return false };
        let mut sources = endpoint.addresses.iter().map(|own| Some(own.addr())).chain([None]);
        sources.any(|source| {
            outbound.get(&source).into_iter().flatten().any(|target| {
                let Some(changes) = &changes else { return true };
                changes.running.contains(&endpoint.mac)
                    && (changes.regrouped.contains(&endpoint.mac)
                        || changes.narrowed_groups.contains(own_group)
                        || changes.joined_groups.contains(target)
                        || changes.added_rules.contains(&(*target, source)))
            })
        })
    };
    current.endpoints.values().filter(is_affected).map(|endpoint| endpoint.mac).collect()
}

/// Keeps the TCP connections to `endpoint` that the policies deny, but would allow with the ends
/// swapped. Each is a client and a server.
pub fn retain_denied(
    network: &NetworkIntent,
    endpoint: MacAddr,
    connections: &mut Vec<[SocketAddr; 2]>,
) {
    connections.retain(|ends| ends.iter().all(|end| end.port() >= CLIENTS));
    let Some(policies) = network.policies.as_ref().filter(|_| !connections.is_empty()) else {
        return connections.clear();
    };
    let network = &*with_holders(network);
    let own_addresses = addresses(network, endpoint);
    connections.retain(|[_, server]| own_addresses.contains(&server.ip()));
    let mut groups = BTreeMap::new();
    for (mac, group) in &policies.isolated {
        groups.extend(addresses(network, *mac).into_iter().map(|address| (address, *group)));
    }
    let allows = |client: SocketAddr, server: SocketAddr| {
        let group = *groups.get(&server.ip())?;
        let port = (Protocol::Tcp, server.port());
        let rules = [
            AllowRule::Host(group, client.ip()),
            AllowRule::Port(group, client.ip(), port),
            AllowRule::AnySource(group, port),
        ];
        Some(rules.iter().any(|rule| policies.allowed.contains(rule)))
    };
    connections.retain(|&[client, server]| {
        client.ip() != server.ip()
            && allows(client, server) == Some(false)
            && allows(server, client) == Some(true)
    });
}

/// How the policies have changed for the endpoints that keep running.
#[derive(Default)]
struct Changes {
    running: BTreeSet<MacAddr>,
    /// The endpoints that have a new group or a new floating address, and their groups.
    regrouped: BTreeSet<MacAddr>,
    joined_groups: BTreeSet<u32>,
    /// The groups that have lost a rule.
    narrowed_groups: BTreeSet<u32>,
    added_rules: BTreeSet<(u32, Option<IpAddr>)>,
}

impl Changes {
    fn new(before: &NetworkIntent, current: &NetworkIntent, policies: &Policies) -> Self {
        let none = Policies::default();
        let former = before.policies.as_ref().unwrap_or(&none);
        let mut changes = Self { running: &macs(before) & &macs(current), ..Self::default() };
        for (mac, [_, group]) in former.isolated.changed(&policies.isolated) {
            if changes.running.contains(mac) {
                changes.regrouped.insert(*mac);
                changes.joined_groups.extend(group);
            }
        }
        // A connection can outlive a period in which another endpoint holds its address.
        for (address, holder) in &current.floating {
            if let Some(mac) = holder
                && changes.running.contains(mac)
                && before.floating.get(address) != Some(holder)
            {
                changes.regrouped.insert(*mac);
                changes.joined_groups.extend(policies.isolated.get(mac));
            }
        }
        let stopped = &macs(before) - &changes.running;
        let stopped: BTreeSet<_> = stopped.iter().flat_map(|mac| addresses(before, *mac)).collect();
        let removed = former.allowed.difference(&policies.allowed);
        for (group, client) in removed.filter_map(for_high_ports) {
            if client.is_none_or(|client| !stopped.contains(&client)) {
                changes.narrowed_groups.insert(group);
            }
        }
        let added = policies.allowed.difference(&former.allowed);
        changes.added_rules = added.filter_map(for_high_ports).collect();
        changes
    }
}

fn macs(network: &NetworkIntent) -> BTreeSet<MacAddr> {
    let local = network.endpoints.values().map(|endpoint| endpoint.mac);
    local.chain(network.remotes.keys().copied()).collect()
}

/// The group and the client of a rule that covers an ephemeral TCP port. `None` is any client.
fn for_high_ports(rule: &AllowRule) -> Option<(u32, Option<IpAddr>)> {
    match *rule {
        AllowRule::Host(group, client)
        | AllowRule::Port(group, client, (Protocol::Tcp, CLIENTS..)) => Some((group, Some(client))),
        AllowRule::AnySource(group, (Protocol::Tcp, CLIENTS..)) => Some((group, None)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    fn ip(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    /// Local endpoints by number, each with its group or 0. A rule is a client and a group.
    fn network(groups: &[(u8, u32)], rules: &[(u8, u32)]) -> NetworkIntent {
        let mut network = samples::network("app".into(), 1450, MacAddr([0; 6]));
        let allowed = rules.iter().map(|(client, group)| AllowRule::Host(*group, ip(*client)));
        let mut policies = Policies { allowed: allowed.collect(), ..Policies::default() };
        for &(number, group) in groups {
            let endpoint = LocalEndpoint {
                sandbox: number.to_string(),
                ifname: "eth0".into(),
                mac: MacAddr([number; 6]),
                addresses: vec![ip(number).into()],
                default_route: true,
                overrides_default: false,
                fwmark: None,
                engine: None,
            };
            if group != 0 {
                policies.isolated.insert(endpoint.mac, group);
            }
            network.endpoints.insert(number.to_string(), endpoint);
        }
        NetworkIntent { policies: Some(policies), ..network }
    }

    #[test]
    fn a_server_is_checked_after_policy_changes_but_not_after_starts_and_stops() {
        let (both, opposite) = ([(1, 10), (2, 20)], [(1, 20)]);
        let current = network(&both, &opposite);
        let server = [MacAddr([1; 6])];
        assert_eq!(affected_servers(None, &current), server);
        for before in [
            network(&both, &[(1, 20), (2, 10)]),
            network(&both, &[]),
            network(&[(1, 0), (2, 20)], &opposite),
            network(&[(1, 10), (2, 0)], &opposite),
        ] {
            assert_eq!(affected_servers(Some(&before), &current), server, "{:?}", before.policies);
        }
        for before in [
            network(&[(2, 20)], &[]),
            network(&[(1, 10)], &opposite),
            network(&[(1, 10), (2, 20), (3, 0)], &[(1, 20), (3, 10)]),
        ] {
            assert_eq!(affected_servers(Some(&before), &current), [], "{:?}", before.policies);
        }
    }

    #[test]
    fn only_connections_that_a_router_could_mistake_are_selected() {
        let network = network(&[(1, 10), (2, 20), (3, 0)], &[(1, 20), (3, 20)]);
        let ends =
            |(client, server, port)| [(ip(client), 40_000).into(), (ip(server), port).into()];
        let all = [(2, 1, 32_768), (2, 1, 32_767), (1, 2, 50_000), (3, 1, 50_000), (2, 3, 50_000)];
        for (endpoint, denied) in [(1, vec![ends(all[0])]), (2, vec![]), (3, vec![])] {
            let mut connections = all.map(ends).to_vec();
            retain_denied(&network, MacAddr([endpoint; 6]), &mut connections);
            assert_eq!(connections, denied);
        }
    }

    #[test]
    fn a_floating_address_at_either_end_has_the_policies_of_its_holder() {
        let mut network = network(&[(1, 10), (2, 20)], &[(1, 20), (101, 20)]);
        network.floating.insert(ip(101), Some(MacAddr([1; 6])));
        network.floating.insert(ip(102), Some(MacAddr([2; 6])));
        let ends = |pair: [u8; 2]| pair.map(|number| SocketAddr::new(ip(number), 40_000));
        let all = [[2, 101], [102, 1], [102, 101], [101, 102], [1, 101]].map(ends);
        let mut connections = all.to_vec();
        retain_denied(&network, MacAddr([1; 6]), &mut connections);
        assert_eq!(connections, all[..3]);
    }

    #[test]
    fn a_server_is_checked_when_either_end_gains_a_floating_address() {
        let before = network(&[(1, 10), (2, 20)], &[(1, 20)]);
        for holder in [1, 2] {
            let mut current = before.clone();
            current.floating.insert(ip(100), Some(MacAddr([holder; 6])));
            assert_eq!(affected_servers(Some(&before), &current), [MacAddr([1; 6])]);
            assert_eq!(affected_servers(Some(&current), &current), []);
        }
    }
}
