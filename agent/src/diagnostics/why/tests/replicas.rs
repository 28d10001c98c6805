//! Tests that a question about a service is answered for all its replicas.

use api::compose;
use gossip::service::{AllowList, ClaimStatus};
use gossip::{EndpointId, PolicyBody};

use super::*;

/// Adds the service `shop_web`, with the VIP 10.0.0.100. Its slots 1 and 2 have the same container
/// name on the nodes 0 and 2, and the addresses 10.0.0.11 and 10.0.0.12.
fn shop(from: &str, to: &str, resolved: &str) -> (Case, [EndpointId; 2]) {
    let mut case = Case::new();
    let (app, cluster) = (case.app, &mut case.cluster);
    let id = cluster.service(0, app, "web", "10.0.0.100");
    let service = cluster.state.services.get_mut(&id).expect("made");
    service.body.spec.project = Some("shop".into());
    service.names.insert(app, ClaimStatus { at: service.claimed, conflict: None });
    service.body.spec.select = compose::default_select("shop", "Web", "web");
    let replicas = [(1, 0), (2, 2)].map(|(slot, node)| {
        let id = cluster.endpoint(node, app, "shop-web-1", &format!("10.0.0.1{slot}"));
        cluster.label_as_deployed(id);
        let holder = cluster.node(node);
        cluster.deployment().slots.insert(slot, holder);
        let body = &mut *cluster.body(id);
        body.service = Some("shop_web".into());
        body.aliases.push(format!("shop_web.{slot}.0123456789abcdef"));
        body.labels.insert("overlayd.rank".into(), slot.to_string());
        id
    });
    (case.request.from, case.request.to) = (from.into(), to.into());
    case.dns = answer(&[resolved]);
    (case, replicas)
}

impl Case {
    fn isolate(&mut self) {
        self.cluster.state.networks.get_mut(&self.app).expect("made").settings.isolated = true;
    }

    fn allow(&mut self, from: &str, to: &str) {
        let [from, to] = [from, to].map(|party| party.parse().expect("a party"));
        let policy = PolicyBody::new(self.app, from, to, [].into());
        self.cluster.state.policies.insert(policy.id(), policy);
    }

    /// The message and the hint of the policy stage, which must fail although all probes connect.
    fn denial(&self) -> String {
        let (ok, stages) = self.judge(|_| {});
        assert!(!ok && with(&stages, StageResult::Failed) == ["policy"], "{stages:#?}");
        let policy = stages.iter().find(|row| row.stage == "policy").expect("the stage");
        format!("{}. {}", policy.message, policy.hint.as_ref().expect("a hint"))
    }
}

#[test]
fn a_service_reaches_itself_through_another_replica() {
    for (from, to, resolved, peer) in [
        ("shop_web", "shop_web", "10.0.0.11", "10.0.0.12"),
        ("shop_web.2", "shop_web", "10.0.0.12", "10.0.0.11"),
        ("shop_web", "shop_web.1", "10.0.0.99", "10.0.0.11"),
    ] {
        let (mut case, _) = shop(from, to, resolved);
        let path = case.path();
        assert_eq!(path.targets(), [(peer.parse().expect("an address"), Some(5432))]);
        assert_ne!(path.client, Some(path.servers[0].id), "{from} to {to}");
        case.isolate();
        assert!(case.denial().ends_with("--network app shop_web shop_web:5432/tcp"));
        assert_eq!(case.denial().contains("2 of 2 pairs"), from == to, "{from} to {to}");
        case.allow("shop_web", "shop_web");
        assert!(case.judge(|_| {}).0);
    }
}

#[test]
fn a_single_replica_is_said_to_connect_to_itself() {
    let (mut case, [_, second]) = shop("shop_web", "shop_web", "10.0.0.11");
    case.cluster.state.endpoints.remove(&second);
    assert!(message(&case.judge(|_| {}).1, "policy").starts_with("shop_web.1 connects to itself"));
}

#[test]
fn a_replaced_container_is_no_replica() {
    let (mut case, _) = shop("shop_web", "shop_web", "10.0.0.11");
    let replaced = case.cluster.node(2);
    case.cluster.deployment().replaced.insert(replaced);
    case.isolate();
    assert_eq!(case.path().targets(), [("10.0.0.11".parse().expect("an address"), Some(5432))]);
    assert!(message(&case.judge(|_| {}).1, "policy").starts_with("shop_web.1 connects to itself"));
}

#[test]
fn a_container_of_another_project_with_the_same_alias_is_no_replica() {
    let (mut case, [first, second]) = shop("worker", "db", "10.0.0.3");
    let blog = case.cluster.network(0, "blog", "10.0.1.0/24");
    let foreign = case.cluster.endpoint(1, blog, "blog-worker-1", "10.0.1.2");
    case.cluster.body(foreign).labels.insert(compose::PROJECT.into(), "blog".into());
    for id in [first, second, foreign] {
        case.cluster.body(id).aliases.push("worker".into());
    }
    assert!(case.judge(|_| {}).0);
    case.allow("overlayd.rank=1", "db");
    assert!(case.denial().starts_with("shop_web.2 may not reach db"));
}

#[test]
fn a_client_fails_while_a_replica_that_does_not_probe_is_denied() {
    let (mut case, _) = shop("shop_web", "db", "10.0.0.3");
    case.allow("overlayd.rank=1", "db");
    assert_eq!(
        case.denial(),
        "shop_web.2 may not reach db:5432/tcp: no policy allows it; 1 of 2 pairs of replicas are \
         denied. To allow it, run overlayd policy allow --network app shop_web db:5432/tcp"
    );
    case.request.from = "shop_web.1".into();
    assert!(case.judge(|_| {}).0);
}

#[test]
fn a_server_fails_while_a_replica_that_gets_no_probe_is_denied() {
    let (mut case, _) = shop("web", "shop_web", "10.0.0.100");
    case.cluster.state.services.values_mut().for_each(|web| web.body.spec.local_first = true);
    case.allow("db", "overlayd.rank=2");
    assert_eq!(case.path().servers.len(), 1);
    assert!(case.denial().starts_with("web may not reach shop_web.2:5432/tcp"));
}

#[test]
fn a_client_fails_while_a_replica_lacks_the_network() {
    let (mut case, [_, second]) = shop("shop_web", "db", "10.0.0.3");
    let back = case.cluster.network(0, "back", "10.0.1.0/24");
    case.cluster.body(second).network = back;
    for service in case.cluster.state.services.values_mut() {
        service.body.networks.insert(back, Default::default());
    }
    assert_eq!(
        case.denial(),
        "the replica shop_web.2 is not on network app. Attach service shop_web to network app in \
         its file."
    );
}

#[test]
fn a_client_fails_while_the_list_of_another_replica_lacks_the_destination() {
    let (mut case, _) = shop("shop_web", "api.test", "203.0.113.1");
    let from = "overlayd.rank=2".parse().expect("a party");
    let policy = PolicyBody {
        allow_to: AllowList::parse(["other.test"]).ok(),
        ..PolicyBody::new(case.app, from, gossip::Party::Everyone, [].into())
    };
    case.cluster.state.policies.insert(policy.id(), policy);
    assert!(case.denial().starts_with("for shop_web.2, api.test:5432"));
}

#[test]
fn a_replica_on_a_live_host_probes() {
    let (case, [first, second]) = shop("shop_web", "db", "10.0.0.3");
    let (state, this) = (&case.cluster.state, case.cluster.node(1));
    for (lost, expected) in [(0, second), (2, first)] {
        let mut state = state.clone();
        state.nodes.get_mut(&this).expect("a member").role = gossip::Role::Manager;
        let unreachable =
            Unreachable { agents: [case.cluster.node(lost)].into(), ..Unreachable::default() };
        let client = Client::find(&state, this, "shop_web").expect("the service");
        assert_eq!(client.toward(&[], this, &unreachable).endpoint.body.id, expected);
    }
}
