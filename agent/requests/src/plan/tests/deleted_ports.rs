//! A port that a container publishes itself keeps its source list when its entry is deleted.

use api::types::{PortRequest, Published};
use desired::ports::{NodePort, Publisher};
use desired::sources::SourceLists;
use gossip::EndpointId;
use gossip::service::PublishedPort;

use super::*;

const ADMIN: &str = "192.0.2.0/28";
const OTHERS: &str = "198.51.100.0/24";

fn entry(published: u16, target: u16, sources: Option<&str>) -> PortRequest {
    let sources = sources.map(|range| [range.to_owned()].into());
    PortRequest { published: Published::Fixed(published), sources, ..PortRequest::to(target) }
}

fn admin() -> PortRequest {
    entry(9090, 90, Some(ADMIN))
}

fn web(ports: &[PortRequest]) -> ServiceRequest {
    ServiceRequest { ports: ports.to_vec(), ..service("web", &["old"]) }
}

fn with_sources(range: &str, service: ServiceRequest) -> ServiceRequest {
    ServiceRequest { sources: Some([range.to_owned()].into()), ..service }
}

/// A container of `shop_web` that publishes 9090:90.
struct Stack {
    cluster: Cluster,
    web: EndpointId,
}

impl Stack {
    fn new(service: ServiceRequest) -> Self {
        let mut cluster = cluster_with(&shop(&["old", "new"], vec![service]));
        let old = cluster.state.network_named("old").expect("applied").id;
        let web = cluster.endpoint(2, old, "web1", "10.0.0.2");
        cluster.body(web).service = Some("shop_web".into());
        cluster.body(web).ports = vec![PublishedPort::new(9090, 90)];
        Self { cluster, web }
    }

    /// Returns the notices.
    fn apply(&mut self, service: ServiceRequest) -> String {
        let request = shop(&["old", "new"], vec![service]);
        let plan = of_apply(&self.cluster.state, &request, manager(&self.cluster)).expect("valid");
        carry_out(&mut self.cluster, &plan, 0);
        plan.notices.concat()
    }

    /// The ranges that may use the container's port, or "all".
    fn clients(&self) -> String {
        let state = &self.cluster.state;
        let web = &state.endpoints[&self.web].body;
        let publisher = Publisher::Endpoint(self.web);
        let own =
            NodePort { publisher, port: &web.ports[0], network: &state.networks[&web.network] };
        match SourceLists::new(state).restriction(&own, own.port.published, &Default::default()) {
            Some(restriction) => {
                let ranges = restriction.lists.values().flat_map(|list| list.ranges());
                BTreeSet::from_iter(ranges.map(ToString::to_string)).into_iter().collect()
            }
            None => "all".into(),
        }
    }

    fn is_retained(&self) -> bool {
        let state = &self.cluster.state;
        state.retained.values().any(|retained| !state.retained_endpoints(retained).is_empty())
    }
}

#[test]
fn every_way_to_lose_an_entry_keeps_its_list() {
    let listed = || entry(8080, 80, Some(OTHERS));
    let twin = |sources| entry(8080, 90, sources);
    let range = |count| PortRequest { count, ..entry(9089, 89, Some(ADMIN)) };
    for (name, old, mut next) in [
        ("only entry", web(&[admin()]), web(&[])),
        ("another list stays", web(&[admin(), listed()]), web(&[listed()])),
        ("open twin", web(&[admin(), twin(None)]), web(&[twin(None)])),
        ("wider twin", web(&[admin(), twin(Some(OTHERS))]), web(&[twin(Some(OTHERS))])),
        ("wider service", web(&[admin()]), with_sources(OTHERS, web(&[]))),
        ("service's list", with_sources(ADMIN, web(&[entry(9090, 90, None)])), web(&[])),
        ("other target", web(&[admin()]), web(&[entry(9091, 91, Some(ADMIN))])),
        ("protocol", web(&[admin()]), web(&[PortRequest { protocol: Protocol::Udp, ..admin() }])),
        ("shorter range", web(&[range(2)]), web(&[range(1)])),
        ("move", web(&[admin()]), service("web", &["new"])),
    ] {
        let mut stack = Stack::new(old);
        let notices = stack.apply(next.clone());
        assert_eq!(stack.clients(), ADMIN, "{name}");
        assert!(notices.contains("keep sources until they stop"), "{name}: {notices}");
        next.ports.clear();
        next.local_first = true;
        stack.apply(next);
        assert_eq!(stack.clients(), ADMIN, "{name}, after a further edit");
    }
}

#[test]
fn an_entry_that_stays_or_returns_decides() {
    for sources in [None, Some(OTHERS)] {
        for between in [web(&[admin()]), web(&[])] {
            let mut stack = Stack::new(web(&[admin()]));
            stack.apply(between);
            stack.apply(web(&[entry(9090, 90, sources)]));
            assert_eq!(stack.clients(), sources.unwrap_or("all"));
            assert!(!stack.is_retained());
        }
    }
}

#[test]
fn a_container_without_the_port_retains_nothing() {
    let mut stack = Stack::new(web(&[admin(), entry(8080, 90, None)]));
    stack.apply(web(&[entry(8080, 90, None)]));
    assert!(stack.is_retained());
    stack.cluster.body(stack.web).ports = vec![PublishedPort::new(8080, 90)];
    assert_eq!(stack.clients(), "all");
    assert!(!stack.is_retained());
}
