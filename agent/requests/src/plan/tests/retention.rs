//! Containers keep their restrictions when their service is removed or moved.

use api::types::{Exposed, PortRequest, Selector};
use desired::allow_to::AllowLists;
use desired::rules::{Rules, Verdict};
use desired::sources::SourceLists;
use gossip::service::PublishedPort;
use gossip::{EndpointId, PolicyBody};

use super::*;

const ALL: [&str; 3] = ["allow_from", "allow_to", "sources"];

/// A container of `shop_web` on the worker, and a client that no rule allows.
struct Stack {
    cluster: Cluster,
    web: EndpointId,
    client: EndpointId,
}

fn file(change: impl FnOnce(&mut ServiceRequest)) -> ApplyRequest {
    let mut web = service("web", &["old"]);
    (web.allow_from, web.sources) = (Some([].into()), Some([].into()));
    web.allow_to = Some(["a.test".into()].into());
    web.ports.push(PortRequest::to(80));
    change(&mut web);
    shop(&["old", "new"], vec![web])
}

fn moved(web: &mut ServiceRequest) {
    web.networks = service("web", &["new"]).networks;
}

fn open(web: &mut ServiceRequest) {
    (web.allow_from, web.allow_to, web.sources) = (None, None, None);
}

fn pruned() -> ApplyRequest {
    ApplyRequest { prune: true, ..shop(&["old", "new"], Vec::new()) }
}

impl Stack {
    fn new(request: &ApplyRequest) -> Self {
        let mut cluster = cluster_with(request);
        let old = cluster.state.network_named("old").expect("applied").id;
        let web = cluster.endpoint(2, old, "web1", "10.0.0.2");
        let client = cluster.endpoint(0, old, "client", "10.0.0.3");
        cluster.body(web).service = Some("shop_web".into());
        cluster.body(web).ports = vec![PublishedPort::new(9090, 90)];
        Self { cluster, web, client }
    }

    fn apply_as(&mut self, node: usize, request: &ApplyRequest) -> Plan {
        let state = &self.cluster.state;
        let plan =
            of_apply(state, request, requester(state, self.cluster.node(node))).expect("valid");
        carry_out(&mut self.cluster, &plan, node);
        plan
    }

    fn apply(&mut self, request: &ApplyRequest) -> Plan {
        self.apply_as(0, request)
    }

    /// The restrictions that the hosts enforce for `web`.
    fn enforced(&self) -> Vec<&'static str> {
        let state = &self.cluster.state;
        let web = &state.endpoints[&self.web];
        let port = Some(Exposed { first: 81, last: 81, protocol: Protocol::Tcp });
        let rules = Rules::for_network(state, &state.networks[&web.body.network]);
        let verdict = rules.as_ref().map(|rules| rules.verdict(self.client, self.web, port));
        let ports = desired::ports::published_on(state, web.node, |_| true);
        let own = ports.iter().find(|on| on.port.published == 9090).expect("published");
        let found = [
            matches!(verdict, Some(Verdict::Refused)),
            AllowLists::new(state).restriction(&[web]).is_some(),
            SourceLists::new(state).restriction(own, 9090, &Default::default()).is_some(),
        ];
        ALL.into_iter().zip(found).filter_map(|(key, is_set)| is_set.then_some(key)).collect()
    }

    fn listed(&self) -> usize {
        policies::list(&self.cluster.state).iter().filter(|row| row.retained_from.is_some()).count()
    }
}

#[test]
fn every_way_out_of_a_service_keeps_all_restrictions() {
    let manager = Cluster::new(1).node(0).to_string();
    let selector = Selector { name: Some("other".into()), ..Selector::default() };
    for request in [
        pruned(),
        file(moved),
        file(|web| web.nodes = [manager].into()),
        file(|web| web.select = vec![selector]),
    ] {
        let mut stack = Stack::new(&file(|_| ()));
        assert_eq!((stack.enforced(), stack.listed()), (ALL.into(), 0));
        let notices = stack.apply(&request).notices.concat();
        assert!(
            notices.contains("keep allow_from, allow_to, sources until they stop"),
            "{notices}"
        );
        assert_eq!((stack.enforced(), stack.listed()), (ALL.into(), 3), "{request:?}");
        // The service takes over again.
        stack.apply(&file(|_| ()));
        assert_eq!((stack.enforced(), stack.listed()), (ALL.into(), 0), "{request:?}");
    }
}

#[test]
fn one_off_containers_keep_their_restrictions() {
    let mut stack = Stack::new(&file(|_| ()));
    let one_off = stack.cluster.body(stack.web).clone().into_one_off(false);
    *stack.cluster.body(stack.web) = one_off;
    stack.apply(&pruned());
    assert_eq!(stack.enforced(), ALL);
}

#[test]
fn an_endpoint_that_the_manager_learns_of_later_is_restricted() {
    let mut stack = Stack::new(&file(|_| ()));
    let service = stack.cluster.body(stack.web).service.take();
    assert_eq!(stack.apply(&pruned()).notices, [""; 0]);
    assert_eq!(stack.listed(), 0);
    stack.cluster.body(stack.web).service = service;
    assert_eq!(stack.enforced(), ALL);
}

#[test]
fn retained_restrictions_follow_the_file() {
    let mut stack = Stack::new(&file(|_| ()));
    stack.apply(&file(moved));
    let plan = stack.apply(&file(|web| {
        moved(web);
        web.allow_to = None;
    }));
    assert!(plan.notices.concat().contains("lifts allow_to from the containers"), "{plan:?}");
    assert_eq!(stack.enforced(), ["allow_from", "sources"]);
    stack.apply(&file(open));
    assert_eq!((stack.enforced().len(), stack.cluster.state.retained.len()), (0, 0));
}

#[test]
fn a_worker_cannot_lift_what_a_manager_has_left() {
    let mut stack = Stack::new(&file(|_| ()));
    stack.apply(&pruned());
    stack.apply_as(2, &ApplyRequest { networks: Vec::new(), ..file(open) });
    assert_eq!(stack.enforced(), ALL);
}

#[test]
fn a_rollback_lifts_first_lists_only_from_the_old_containers() {
    let label = || BTreeMap::from([("overlayd.run".to_owned(), "1".to_owned())]);
    let mut stack = Stack::new(&file(|_| ()));
    // A rollback takes several requests.
    stack.apply(&ApplyRequest { retain_for: label(), ..file(|web| web.allow_to = None) });
    stack.apply(&ApplyRequest { retain_for: label(), ..file(open) });
    assert_eq!(stack.enforced(), [""; 0]);
    stack.cluster.body(stack.web).labels = label();
    assert_eq!(stack.enforced(), ALL);
}

#[test]
fn a_rollback_lifts_the_first_lists_that_a_move_has_retained() {
    let retain_for = [("overlayd.run".to_owned(), "1".to_owned())].into();
    let mut stack = Stack::new(&file(|_| ()));
    stack.apply(&file(moved));
    stack.apply(&ApplyRequest { retain_for, ..file(open) });
    assert_eq!(stack.enforced(), [""; 0]);
}

#[test]
fn a_policy_for_an_alias_outlasts_a_move() {
    let with_alias = |web: &mut ServiceRequest| {
        open(web);
        web.networks.values_mut().for_each(|on| on.aliases = ["www".into()].into());
    };
    let mut stack = Stack::new(&file(with_alias));
    let old = stack.cluster.state.endpoints[&stack.web].body.network;
    let [from, to] = ["proxy", "www"].map(|name| name.parse().expect("a party"));
    let policy = PolicyBody::new(old, from, to, [].into());
    stack.cluster.state.policies.insert(policy.id(), policy);
    assert_eq!(stack.enforced(), ["allow_from"]);
    stack.apply(&file(|web| {
        moved(web);
        with_alias(web);
    }));
    assert_eq!(stack.enforced(), ["allow_from"]);
}
