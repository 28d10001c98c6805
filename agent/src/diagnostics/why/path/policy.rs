//! Judges the policies between the client and the servers. One container probes, but the policies
//! are evaluated for every replica on both sides.

use std::collections::{BTreeMap, BTreeSet};

use api::compose;
use desired::names_of;
use desired::rules::{Rules, Verdict, members};
use gossip::service::{Exposed, Service};
use gossip::{Endpoint, EndpointId, Network, NetworkId, Party};
use requests::names::{display_name, own_name};
use requests::policies::{NO_POLICY, describe_isolation, describe_rule};

use super::{Path, Planner};
use crate::diagnostics::why::client::{Client, replicas_of};
use crate::diagnostics::why::finding::{Finding, Stage, untrusted};

/// One side of a connection, on one network.
struct Side<'a> {
    /// The name in the request.
    text: &'a str,
    /// The service that this name means.
    service: Option<&'a Service>,
    endpoints: Vec<&'a Endpoint>,
}

impl Planner<'_> {
    /// Judges the policy stage. It has no findings if the path does not end at an endpoint.
    pub(super) fn policies(
        &self,
        path: &Path,
        client: &Client<'_>,
        network: &Network,
    ) -> Vec<Finding> {
        let state = self.state;
        let service = path.service.and_then(|id| state.services.get(&id));
        let servers = self.all_servers(path, service);
        if servers.is_empty() {
            return Vec::new();
        }
        let mut findings = Vec::new();
        let mut clients = BTreeMap::<NetworkId, Vec<&Endpoint>>::new();
        clients.entry(network.id).or_default().extend(client.on(network.id));
        let server_networks: BTreeSet<_> = servers.iter().map(|to| to.body.network).collect();
        for replica in client.others() {
            let mut shared = replica.clone();
            shared.retain(|own| server_networks.contains(&own.body.network));
            match shared.into_iter().min_by_key(|own| own.body.network != network.id) {
                Some(own) => clients.entry(own.body.network).or_default().push(own),
                None => findings.extend(replica.first().map(|own| {
                    let network = format!("network {}", network.settings.name);
                    Stage::Policy.fail(
                        format!("the replica {} is not on {network}", display_name(own, state)),
                        format!("{}.", client.attach_advice(&network)),
                    )
                })),
            }
        }
        for (id, endpoints) in clients {
            let Some(network) = state.networks.get(&id) else { continue };
            let from = Side { text: client.text, service: client.service, endpoints };
            let endpoints = servers.iter().copied().filter(|to| to.body.network == id).collect();
            let to = Side { text: &self.request.to, service, endpoints };
            let port =
                path.port.map(|port| Exposed { first: port, last: port, protocol: path.protocol });
            findings.extend(self.policies_on(network, &from, &to, port));
        }
        findings
    }

    /// The probed servers, and all other replicas of their service.
    fn all_servers(&self, path: &Path, service: Option<&Service>) -> Vec<&Endpoint> {
        let state = self.state;
        let Some(service) = service else {
            return path.servers.iter().filter_map(|to| state.endpoints.get(&to.id)).collect();
        };
        replicas_of(state, service).into_iter().map(|replica| replica.endpoint).collect()
    }

    fn policies_on(
        &self,
        network: &Network,
        from: &Side<'_>,
        to: &Side<'_>,
        port: Option<Exposed>,
    ) -> Vec<Finding> {
        let state = self.state;
        let server_ids: BTreeSet<_> = to.endpoints.iter().map(|server| server.body.id).collect();
        let on_both_sides = from.endpoints.iter().filter(|own| server_ids.contains(&own.body.id));
        let total = from.endpoints.len() * server_ids.len() - on_both_sides.count();
        if total == 0 {
            let to_itself = |own: &&Endpoint| {
                let name = display_name(own, state);
                Stage::Policy.ok(format!("{name} connects to itself, which no policy restricts"))
            };
            return to.endpoints.iter().map(to_itself).collect();
        }
        let open = Stage::Policy.ok("no policy restricts it");
        let Some(rules) = Rules::for_network(state, network) else { return vec![open] };
        let mut allowing = BTreeMap::new();
        let mut first_denied = None;
        let mut denied = 0;
        let groups = group_by_rules(&rules, &to.endpoints);
        for &client in &from.endpoints {
            let id = client.body.id;
            for group in &groups {
                let Some(server) = group.values().copied().find(|server| server.body.id != id)
                else {
                    continue;
                };
                match rules.verdict(id, server.body.id, port) {
                    Verdict::Open => {}
                    Verdict::Allowed(rule) => _ = allowing.insert((rule.by, &rule.ports), rule),
                    Verdict::Refused => {
                        first_denied.get_or_insert((client, server));
                        denied += group.len() - usize::from(group.contains_key(&id));
                    }
                }
            }
        }
        let Some((client, server)) = first_denied else {
            let allowed = allowing
                .values()
                .map(|rule| Stage::Policy.ok(format!("allowed by {}", describe_rule(state, rule))));
            return if allowing.is_empty() { vec![open] } else { allowed.collect() };
        };

        let at = port.map_or_else(String::new, |port| format!(":{port}"));
        let mut cause = NO_POLICY.to_owned();
        if let Some(isolation) = describe_isolation(state, network, rules.about(server.body.id)) {
            cause += &format!(" ({isolation})");
        }
        if let Verdict::Allowed(rule) = rules.verdict(client.body.id, server.body.id, None) {
            cause += &format!("; other ports are allowed by {}", describe_rule(state, rule));
        }
        let [client_name, server_name] = [client, server].map(|own| display_name(own, state));
        let mut message =
            format!("{client_name} may not reach {server_name}{at}: {}", untrusted(&cause));
        if total > 1 {
            message += &format!("; {denied} of {total} pairs of replicas are denied");
        }
        let hint = format!(
            "To allow it, run overlayd policy allow --network {} {} {}{at}",
            network.settings.name,
            self.party(network, from, client),
            self.party(network, to, server),
        );
        vec![Stage::Policy.fail(message, hint)]
    }

    /// The name for `side` in a policy, which covers all its endpoints. A service's name comes
    /// first, because it also covers the containers of the next update.
    fn party(&self, network: &Network, side: &Side<'_>, endpoint: &Endpoint) -> String {
        let state = self.state;
        let body = &endpoint.body;
        let own_services = state.services_on(network.id).filter(|service| {
            service.matches(endpoint) || body.own_service() == Some(&service.name())
        });
        let services = side.service.into_iter().chain(own_services);
        // The short name may also be an alias in another project.
        let service_names = services.flat_map(|service| names_of(service, network.id).pop());
        let other_names =
            body.label(compose::SERVICE).cloned().into_iter().chain([side.text.into()]);
        let covers_side = |party: &Party| {
            let members = members(state, network, party);
            matches!(party, Party::Named(_))
                && side.endpoints.iter().all(|own| members.contains(&own.body.id))
        };
        let mut parties = service_names.chain(other_names).filter_map(|name| name.parse().ok());
        parties.find(covers_side).map_or_else(|| own_name(endpoint), |party| party.to_string())
    }
}

/// Groups the servers that have the same rules, so that one verdict holds for a whole group.
fn group_by_rules<'a>(
    rules: &Rules<'_>,
    servers: &[&'a Endpoint],
) -> Vec<BTreeMap<EndpointId, &'a Endpoint>> {
    let numbers = rules.groups();
    let mut groups = BTreeMap::<Option<u32>, BTreeMap<EndpointId, &Endpoint>>::new();
    for &server in servers {
        let id = server.body.id;
        groups.entry(numbers.get(&id).copied()).or_default().insert(id, server);
    }
    groups.into_values().collect()
}
