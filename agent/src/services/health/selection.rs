//! Selects the health checks that run on this node, and their targets. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use desired::local::PersistentState;
use gossip::service::{Backend, HealthCheck, HealthGate, Ineligibility};
use gossip::{ClusterState, EndpointId, NetworkId, NodeId};

use super::exec::ExecContext;
use super::probe::Target;

/// An endpoint that is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckedEndpoint {
    /// Where to probe it.
    pub(super) target: Target,
    /// When it was attached, in Unix milliseconds.
    pub(super) started_unix_ms: u64,
    /// Whether it already gets traffic. A new check then starts from healthy.
    pub(super) serves: bool,
    /// Its distinct checks. Services with the same check share it.
    pub(super) checks: Vec<HealthCheck>,
}

/// The endpoints of `node` that are in `persisted` and that a service with a check selects. `netns`
/// finds the file of a sandbox's namespace.
pub(super) fn endpoints_to_check(
    state: &ClusterState,
    node: NodeId,
    persisted: &PersistentState,
    netns: impl Fn(&str) -> Option<PathBuf>,
) -> BTreeMap<EndpointId, CheckedEndpoint> {
    let mut wanted: BTreeMap<EndpointId, CheckedEndpoint> = BTreeMap::new();
    let local = persisted.endpoints.keys().filter_map(|id| state.endpoints.get(id));
    let networks = local.map(|endpoint| endpoint.body.network).collect();
    for (id, check, serves) in checked(state, networks) {
        let Some(endpoint) = state.endpoints.get(&id).filter(|e| e.node == node) else { continue };
        let Some(local) = persisted.endpoints.get(&id) else { continue };
        let Some(netns) = netns(&local.sandbox) else { continue };
        let body = &endpoint.body;
        let address = body.ipv4.map(IpAddr::from).or(body.ipv6.map(IpAddr::from));
        let inside = match local.process {
            _ if persisted.engines.contains_key(&id) => ExecContext::Docker(id),
            Some(process) => ExecContext::Process(process),
            None => ExecContext::Unknown,
        };
        let target = Target { netns, address, inside };
        let started_unix_ms = endpoint.claimed.0.unix_ms();
        let fresh =
            || CheckedEndpoint { target, started_unix_ms, serves: false, checks: Vec::new() };
        let wanted = wanted.entry(id).or_insert_with(fresh);
        wanted.serves |= serves;
        if !wanted.checks.contains(check) {
            wanted.checks.push(check.clone());
        }
    }
    wanted
}

/// Lists each backend with its service's check and whether it is eligible for traffic, ordered by
/// service. Skips services on none of the `networks`, and backends on nodes that the service may
/// not use or check.
fn checked(
    state: &ClusterState,
    networks: BTreeSet<NetworkId>,
) -> impl Iterator<Item = (EndpointId, &HealthCheck, bool)> {
    let services = state
        .services
        .values()
        .filter(move |service| service.body.networks.keys().any(|id| networks.contains(id)));
    let checked = services.filter_map(|service| match &service.body.spec.health {
        HealthGate::Check(check) => Some((service, check)),
        HealthGate::Engine | HealthGate::Disabled => None,
    });
    checked.flat_map(move |(service, check)| {
        let backends = state.backends_of(service).into_iter();
        let allowed = backends.filter(|b| b.ineligible != Some(Ineligibility::NodeNotAllowed));
        let allowed = allowed.filter(|b| service.may_check(b.endpoint.node));
        let checked = |b: Backend<'_>| (b.endpoint.body.id, check, b.ineligible.is_none());
        allowed.map(checked).collect::<Vec<_>>()
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use gossip::NetworkId;
    use gossip::service::{Probe, Selector};

    use super::*;
    use desired::local::{EngineEndpoint, LocalEndpoint};
    use desired::testing::Cluster;

    fn check(port: u16) -> HealthCheck {
        HealthCheck {
            probe: Probe::Tcp { port },
            interval_ms: 30_000,
            timeout_ms: 30_000,
            retries: 3,
            start_period_ms: 0,
            start_interval_ms: 5_000,
        }
    }

    /// A service that selects endpoints by name.
    fn serve(cluster: &mut Cluster, n: u8, on: NetworkId, names: &[&str], port: Option<u16>) {
        let id = cluster.service(0, on, &format!("service{n}"), "10.0.0.100");
        let spec = &mut cluster.state.services.get_mut(&id).expect("just made").body.spec;
        spec.select = names.iter().map(|name| Selector::name(*name)).collect();
        spec.health = port.map(check).map(HealthGate::Check).unwrap_or_default();
    }

    fn local(sandbox: &str) -> LocalEndpoint {
        LocalEndpoint {
            sandbox: sandbox.into(),
            ifname: "eth0".into(),
            default_route: true,
            process: None,
        }
    }

    fn at(sandbox: &str) -> Option<PathBuf> {
        Some(Path::new("/netns").join(sandbox))
    }

    #[test]
    fn own_endpoints_that_a_check_selects_are_checked_in_their_sandboxes() {
        let mut cluster = Cluster::new(2);
        let network = cluster.network(0, "front", "10.1.0.0/24,fd00::/64");
        let web = cluster.endpoint(0, network, "web", "10.1.0.5,fd00::5");
        let six = cluster.endpoint(0, network, "six", "fd00::6");
        let far = cluster.endpoint(1, network, "far", "10.1.0.7");
        let gone = cluster.endpoint(0, network, "gone", "10.1.0.8");
        let plain = cluster.endpoint(0, network, "plain", "10.1.0.9");
        serve(&mut cluster, 1, network, &["web", "six", "far", "gone"], Some(80));
        serve(&mut cluster, 2, network, &["web"], Some(81));
        serve(&mut cluster, 3, network, &["web"], Some(80));
        serve(&mut cluster, 4, network, &["web", "plain"], None);
        let places = [(web, local("a")), (six, local("b")), (far, local("c")), (plain, local("d"))];
        let mut persisted = PersistentState {
            endpoints: imbl::OrdMap::from_iter(places).into(),
            ..PersistentState::default()
        };
        persisted.engines.insert(six, EngineEndpoint::default());

        let found = endpoints_to_check(&cluster.state, cluster.node(0), &persisted, at);

        assert_eq!(found.keys().collect::<Vec<_>>(), [&web, &six]);
        assert_eq!(found[&web].checks, [check(80), check(81)]);
        assert_eq!(found[&web].target.address, "10.1.0.5".parse().ok());
        assert_eq!(found[&web].target.netns, Path::new("/netns/a"));
        assert_eq!(found[&six].target.address, "fd00::6".parse().ok());
        assert_eq!(found[&web].target.inside, ExecContext::Unknown);
        assert_eq!(found[&six].target.inside, ExecContext::Docker(six));
        assert!(!found.contains_key(&far) && !found.contains_key(&gone));
    }

    #[test]
    fn a_service_that_does_not_allow_the_node_checks_nothing_there_and_a_drained_one_does() {
        let mut cluster = Cluster::new(2);
        let network = cluster.network(0, "front", "10.1.0.0/24");
        let web = cluster.endpoint(0, network, "web", "10.1.0.5");
        serve(&mut cluster, 1, network, &["web"], Some(80));
        let persisted = PersistentState {
            endpoints: imbl::OrdMap::unit(web, local("a")).into(),
            ..PersistentState::default()
        };
        let node = cluster.node(0);
        cluster.state.drained.insert(node);
        assert_eq!(endpoints_to_check(&cluster.state, node, &persisted, at).len(), 1);
        let other = cluster.node(1);
        for service in cluster.state.services.values_mut() {
            service.body.nodes.insert(other);
        }
        assert_eq!(endpoints_to_check(&cluster.state, node, &persisted, at), BTreeMap::new());
    }

    #[test]
    fn a_workers_service_checks_its_own_endpoints_and_no_others() {
        let mut cluster = Cluster::new(3);
        let network = cluster.network(0, "front", "10.1.0.0/24");
        let web = cluster.endpoint(0, network, "web", "10.1.0.5");
        serve(&mut cluster, 1, network, &["web"], Some(80));
        let persisted = PersistentState {
            endpoints: imbl::OrdMap::unit(web, local("a")).into(),
            ..PersistentState::default()
        };
        let (node, worker) = (cluster.node(0), cluster.node(2));
        let wants =
            |cluster: &Cluster| endpoints_to_check(&cluster.state, node, &persisted, at).len();
        for (by, by_manager, expected) in
            [(worker, false, 0), (worker, true, 1), (node, false, 1), (node, true, 1)]
        {
            for service in cluster.state.services.values_mut() {
                (service.body.requested_by, service.by_manager) = (by, by_manager);
            }
            assert_eq!(wants(&cluster), expected, "{by_manager}");
        }
    }
}
