//! Containers of `docker compose run`: part of their service for policies, but not its backends.

use api::compose;
use gossip::service::{ClaimStatus, PinnedNode, PublishMode, PublishedPort, Service};
use gossip::{Party, ServiceId};

use super::*;

/// The service `web` of project `shop` without replicas, and a one-off container of it on this
/// host.
struct Shop {
    scene: Scene,
    app: NetworkId,
    web: ServiceId,
    one_off: EndpointId,
}

impl Shop {
    fn new() -> Self {
        Self::with_aliases(false)
    }

    fn with_aliases(uses_aliases: bool) -> Self {
        let mut scene = Scene::new(2);
        let app = scene.network("app", "10.0.0.0/24");
        let web = scene.cluster.service(0, app, "web", "10.0.0.3");
        let port = PublishedPort { mode: PublishMode::Host, ..PublishedPort::new(8080, 80) };
        scene.cluster.publish(web, vec![port]);
        let one_off = scene.add_local_endpoint(app, "shop-web-run-1", "10.0.0.2");
        let mut body = (*scene.cluster.state.endpoints[&one_off].body).clone();
        body.service = Some("shop_web".into());
        body.aliases = vec!["web".into(), "0123456789ab".into()];
        body.labels.insert(compose::PROJECT.into(), "shop".into());
        body.labels.insert(compose::SERVICE.into(), "web".into());
        *scene.body(one_off) = body.into_one_off(uses_aliases);
        let mut shop = Self { scene, app, web, one_off };
        let service = shop.service();
        service.body.spec.project = Some("shop".into());
        service.body.spec.select = compose::default_select("shop", "web", "web");
        service.names.insert(app, ClaimStatus { at: service.claimed, conflict: None });
        service.body.networks.entry(app).or_default().aliases.insert("www".into());
        shop
    }

    fn service(&mut self) -> &mut Service {
        self.scene.cluster.state.services.get_mut(&self.web).expect("the service")
    }

    fn pin_to_the_other_host(&mut self) -> gossip::NodeId {
        let node = self.scene.cluster.node(1);
        let service = self.service();
        service.body.spec.one_replica = true;
        service.pin = Some(PinnedNode {
            service: service.name(),
            revision: 1,
            node: Some(node),
            others: BTreeSet::new(),
        });
        node
    }

    fn backends(&self) -> Vec<EndpointId> {
        let backends = self.scene.cluster.state.backends(self.web);
        backends.iter().map(|backend| backend.endpoint.body.id).collect()
    }

    fn is_party(&self, party: &str) -> bool {
        let (state, party) = (&self.scene.cluster.state, party.parse::<Party>().expect("a party"));
        rules::members(state, &state.networks[&self.app], &party).contains(&self.one_off)
    }
}

#[test]
fn one_off_is_no_backend_and_publishes_no_port_of_its_service() {
    let mut shop = Shop::new();
    assert_eq!(shop.backends(), []);
    assert_eq!(shop.scene.compute().ports, BTreeMap::new());
    // An older node does not recognize the one-off label. Even without the label, the container
    // must not become a backend.
    shop.scene.body(shop.one_off).labels.remove(gossip::EndpointBody::ONE_OFF);
    assert_eq!(shop.backends(), []);
    assert!(shop.is_party("web") && shop.is_party("shop_web"));
}

#[test]
fn one_off_with_the_services_aliases_serves_it_only_without_a_replica() {
    let mut shop = Shop::with_aliases(true);
    assert_eq!(shop.backends(), [shop.one_off]);
    let replica = shop.scene.cluster.endpoint(1, shop.app, "shop-web-1", "10.0.0.200");
    shop.scene.body(replica).service = Some("shop_web".into());
    assert_eq!(shop.backends(), [replica]);
}

#[test]
fn route_prefers_a_replica_to_an_older_one_off() {
    let mut shop = Shop::new();
    let replica = shop.scene.cluster.endpoint(1, shop.app, "shop-web-1", "10.0.0.200");
    shop.scene.body(replica).aliases = vec!["web".into()];
    let state = &shop.scene.cluster.state;
    assert!(state.endpoints[&shop.one_off].claimed < state.endpoints[&replica].claimed);
    let gateway = placement::route_gateway(state, &state.networks[&shop.app], "web", |_| true);
    assert_eq!(gateway.map(|endpoint| endpoint.body.id), Some(replica));
}

#[test]
fn policies_treat_a_one_off_as_its_service() {
    let mut shop = Shop::new();
    let selectors = shop.service().body.spec.select.clone();
    for selector in &selectors[1..] {
        shop.service().body.spec.select = vec![selector.clone()];
        assert!(shop.is_party("www"), "{selector:?}");
    }
    assert!(shop.is_party("com.docker.compose.service=web"));
    shop.service().body.nodes = [shop.scene.cluster.node(1)].into();
    assert!(!shop.is_party("www"), "the service does not allow its node");
}

#[test]
fn one_off_does_not_resolve_by_the_name_of_a_service_that_was_not_applied() {
    let mut shop = Shop::new();
    shop.scene.cluster.state.services.remove(&shop.web);
    let zones = shop.scene.compute().zones;
    let names: Vec<_> = zones.networks[&shop.app.to_string()].names.keys().collect();
    assert_eq!(names, ["0123456789ab", "shop-web-run-1"]);
    assert!(shop.is_party("web"));
}

#[test]
fn one_off_with_the_services_port_serves_it_only_without_a_replica_or_a_pin_elsewhere() {
    let mut shop = Shop::new();
    shop.scene.body(shop.one_off).ports = vec![PublishedPort::new(9229, 9229)];
    assert_eq!(shop.backends(), []);
    shop.scene.body(shop.one_off).ports = vec![PublishedPort::new(8080, 80)];
    assert_eq!(shop.backends(), [shop.one_off]);

    shop.service().body.spec.one_replica = true;
    for (node, expected) in [(1, vec![]), (0, vec![shop.one_off])] {
        let (node, others) = (Some(shop.scene.cluster.node(node)), BTreeSet::new());
        let pin = PinnedNode { service: "shop_web".into(), revision: 1, node, others };
        shop.service().pin = Some(pin);
        assert_eq!(shop.backends(), expected);
    }

    let replica = shop.scene.cluster.endpoint(1, shop.app, "shop-web-1", "10.0.0.200");
    shop.scene.body(replica).service = Some("shop_web".into());
    assert_eq!(shop.backends(), [replica]);
}

#[test]
fn pin_keeps_traffic_from_a_one_off_unless_a_member_has_a_standby() {
    let mut shop = Shop::with_aliases(true);
    let other = shop.pin_to_the_other_host();
    let removed = Cluster::new(3).node(2);
    for (node, expected) in [(other, vec![shop.one_off]), (removed, vec![])] {
        let standbys = vec![gossip::Standby { node, container: "c1".into() }];
        let failover = gossip::Failover { standbys, ..Default::default() };
        shop.scene.cluster.deployment().failover = Some(failover);
        assert_eq!(shop.backends(), expected);
    }
}

#[test]
fn one_off_serves_a_service_whose_pinned_node_was_removed() {
    let mut shop = Shop::with_aliases(true);
    let pinned = shop.pin_to_the_other_host();
    assert_eq!(shop.backends(), []);
    shop.scene.cluster.state.nodes.remove(&pinned);
    assert_eq!(shop.backends(), [shop.one_off]);
}
