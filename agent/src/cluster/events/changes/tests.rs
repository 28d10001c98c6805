use desired::testing::Cluster;
use gossip::service::{HealthGate, PinnedNode};
use gossip::{EndpointId, NetworkId, ServiceId};

use super::*;

/// Two managers and a worker, with one network, service and endpoint.
struct Fixture {
    cluster: Cluster,
    network: NetworkId,
    service: ServiceId,
    endpoint: EndpointId,
    requests: Requests,
    catching_up: bool,
}

impl Fixture {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        let network = cluster.network(0, "app", "10.0.0.0/24");
        let service = cluster.service(0, network, "web", "10.0.0.9");
        let endpoint = cluster.endpoint(2, network, "web-1", "10.0.0.2");
        Self {
            cluster,
            network,
            service,
            endpoint,
            requests: Requests::default(),
            catching_up: false,
        }
    }

    fn entries(&mut self, change: impl FnOnce(&mut Cluster)) -> Vec<Entry> {
        let before = self.cluster.state.clone();
        change(&mut self.cluster);
        let (after, own) = (&self.cluster.state, self.cluster.node(0));
        let (requests, catching_up) = (&self.requests, self.catching_up);
        Transition { before: &before, after, own, requests, catching_up }.entries()
    }

    fn actions(&mut self, change: impl FnOnce(&mut ClusterState)) -> Vec<String> {
        let entries = self.entries(|cluster| change(&mut cluster.state));
        entries
            .iter()
            .map(|entry| format!("{} {}", entry.event.subject, entry.event.action))
            .collect()
    }
}

#[test]
fn each_change_is_one_event() {
    let mut fixture = Fixture::new();
    let (network, service, endpoint) = (fixture.network, fixture.service, fixture.endpoint);
    let worker = fixture.cluster.node(2);
    let set_role = |role| {
        move |state: &mut ClusterState| state.nodes.get_mut(&worker).expect("known").role = role
    };
    let set_conflict = |conflict| {
        move |state: &mut ClusterState| {
            state.services.get_mut(&service).expect("known").conflict = conflict;
        }
    };
    let set_health = |health, draining| {
        let (since_unix_ms, output, never_passed) = (1, String::new(), false);
        let record =
            EndpointHealth { endpoint, health, draining, since_unix_ms, output, never_passed };
        move |state: &mut ClusterState| drop(state.health.insert(endpoint, record))
    };
    assert_eq!(fixture.actions(|_| {}), [""; 0]);
    assert_eq!(fixture.actions(set_role(Role::Manager)), ["node promoted"]);
    assert_eq!(fixture.actions(set_role(Role::Worker)), ["node demoted"]);
    assert_eq!(fixture.actions(set_conflict(Some(service))), ["service conflicted"]);
    assert_eq!(fixture.actions(set_conflict(None)), ["service settled"]);
    assert_eq!(fixture.actions(set_health(Health::Healthy, true)), ["backend drained"]);
    assert_eq!(fixture.actions(set_health(Health::Healthy, false)), ["backend undrained"]);
    assert_eq!(fixture.actions(set_health(Health::Unhealthy, false)), ["backend unhealthy"]);
    assert_eq!(fixture.actions(set_health(Health::Healthy, false)), ["backend healthy"]);
    let isolate = |state: &mut ClusterState| {
        state.networks.get_mut(&network).expect("known").settings.isolated = true;
    };
    assert_eq!(fixture.actions(isolate), ["network isolated"]);
    let pin = |state: &mut ClusterState| {
        let others = BTreeSet::new();
        let pin = PinnedNode { service: "web".into(), revision: 1, node: Some(worker), others };
        state.services.get_mut(&service).expect("known").pin = Some(pin);
    };
    assert_eq!(fixture.actions(pin), ["service pinned"]);
    let label = |state: &mut ClusterState| {
        let labels = gossip::NodeLabels { node: worker, revision: 1, labels: [].into() };
        state.node_labels.insert(worker, labels);
    };
    assert_eq!(fixture.actions(label), ["node updated"]);
    assert_eq!(fixture.actions(|state| state.settings.encrypted = true), ["cluster updated"]);
    assert_eq!(
        fixture.actions(|state| drop(state.endpoints.remove(&endpoint))),
        ["endpoint detached"]
    );
    assert_eq!(fixture.actions(|state| state.services.clear()), ["service removed"]);
}

#[test]
fn an_update_names_its_fields_and_requester_but_no_values() {
    let mut fixture = Fixture::new();
    let (service, worker) = (fixture.service, fixture.cluster.node(2));
    fixture.requests.note(&[(Kind::Service as u16, service.as_bytes().to_vec())], worker);
    let entries = fixture.entries(|cluster| {
        let body = &mut cluster.state.services.get_mut(&service).expect("known").body;
        body.revision += 1;
        body.spec.health = HealthGate::Disabled;
        body.spec.labels.insert("password".into(), "secret".into());
    });
    let [Entry { event, witness, .. }] = entries.as_slice() else { panic!("{entries:?}") };
    assert_eq!(event.detail.as_deref(), Some("health check, labels changed"));
    assert_eq!(event.requested_by, Some(fixture.cluster.state.node_name(worker)));
    assert_eq!(*witness, Witness::Writer);
}

#[test]
fn a_missed_change_has_the_time_of_its_record_or_is_marked() {
    let mut fixture = Fixture::new();
    let network = fixture.network;
    let attach = |name: &'static str| {
        move |cluster: &mut Cluster| {
            let id = cluster.endpoint(2, network, name, "10.0.0.3");
            cluster.edit(id).claimed.0 = Hlc::from_unix_ms(1_000);
        }
    };
    assert!(fixture.entries(attach("live"))[0].event.at_unix_ms > 1_000);
    fixture.catching_up = true;
    let attached = fixture.entries(attach("missed")).remove(0).event;
    assert_eq!((attached.at_unix_ms, attached.delayed), (1_000, false));
    assert!(fixture.entries(|cluster| cluster.state.services.clear())[0].event.delayed);
}

#[test]
fn equal_names_of_replicas_are_no_event() {
    for (service, events) in [("web", 0), ("other", 1)] {
        let mut fixture = Fixture::new();
        let (holder, second) =
            (fixture.endpoint, fixture.cluster.endpoint(1, fixture.network, "web-1", "10.0.0.3"));
        fixture.cluster.body(holder).service = Some("web".into());
        fixture.cluster.body(second).service = Some(service.into());
        for conflict in [Some(holder), None] {
            assert_eq!(
                fixture.entries(|cluster| cluster.edit(second).conflict = conflict).len(),
                events
            );
        }
    }
}

#[test]
fn only_the_node_of_a_listed_standby_causes_its_events() {
    use gossip::StandbyState::{Failed, Idle, Missing, NoAddress, Running};
    let mut fixture = Fixture::new();
    let standbys = vec![gossip::Standby { node: fixture.cluster.node(2), container: "c1".into() }];
    fixture.cluster.deployment().failover =
        Some(gossip::Failover { standbys, ..Default::default() });
    for (host, container, state, action) in [
        (2, "c1", NoAddress, None),
        (2, "c1", Idle, None),
        (2, "c1", Running, Some("started")),
        (2, "c2", Running, None),
        (1, "c1", Running, None),
        (2, "c1", Idle, Some("stopped")),
        (2, "c1", Failed, Some("failed")),
        (2, "c1", Missing, Some("missing")),
    ] {
        let entries = fixture.entries(|cluster| {
            let id = cluster.node(host);
            let report = &mut cluster.state.nodes.get_mut(&id).expect("known").reports.failover;
            std::sync::Arc::make_mut(report).standbys.insert(container.into(), state);
        });
        let shown = entries.iter().map(|Entry { event, .. }| {
            (event.name.as_str(), event.action.as_str(), event.detail.as_deref())
        });
        let expected = action.map(|action| ("shop_web", action, Some("c1 on host2")));
        assert_eq!(Vec::from_iter(shown), expected.as_slice(), "{container} is {state:?}");
    }
}
