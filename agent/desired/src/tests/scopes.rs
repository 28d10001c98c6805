//! The DNS answers inside a service's own containers.

use api::compose;
use dns::{Resolution, answer, depends_on_identity};
use gossip::ServiceId;
use gossip::service::{
    ClaimStatus, EndpointMode, HealthCheck, HealthGate, Probe, Service, ServiceNetwork,
};
use hickory_proto::rr::{Name, RecordType};

use super::*;
use crate::local::EngineEndpoint;
use crate::testing::health_check;

/// The project `shop` on network `app`. Its service `web` has the local backends `w1` and `w2`, and
/// `db` has `d1`.
struct Shop {
    scene: Scene,
    app: NetworkId,
    web: ServiceId,
    db: ServiceId,
    w1: EndpointId,
}

impl Shop {
    fn new() -> Self {
        let mut scene = Scene::new(2);
        let app = scene.network("app", "10.0.0.0/24,fd00::/64");
        let mut backend = |name, service: &str, addresses| {
            let id = scene.add_local_endpoint(app, name, addresses);
            scene.body(id).service = Some(service.into());
            id
        };
        let w1 = backend("w1", "web", "10.0.0.11,fd00::11");
        backend("w2", "web", "10.0.0.12");
        backend("d1", "db", "10.0.0.21");
        let web = service(&mut scene, app, "web", "10.0.0.10,fd00::10");
        let db = service(&mut scene, app, "db", "10.0.0.20");
        Self { scene, app, web, db, w1 }
    }

    fn record(&mut self, id: ServiceId) -> &mut Service {
        self.scene.cluster.state.services.get_mut(&id).expect("a service")
    }

    fn alias(&mut self, id: ServiceId, alias: &str) {
        let app = self.app;
        self.record(id).body.networks.entry(app).or_default().aliases.insert(alias.into());
    }

    fn link(&mut self, alias: &str, target: &str) {
        self.record(self.web).body.spec.links.insert(alias.into(), target.into());
    }

    /// The A and AAAA records of `name` in the sandbox of `endpoint`.
    fn resolve(&self, endpoint: &str, name: &str) -> Vec<IpAddr> {
        let (zones, name) = (self.scene.compute().zones, Name::from_ascii(name).expect("a name"));
        let records = |kind| match answer(&zones, &format!("box-{endpoint}"), &name, kind) {
            Resolution::Found(records) | Resolution::OwnFirst(records) => records,
            _ => Vec::new(),
        };
        let both = [RecordType::A, RecordType::AAAA].into_iter().flat_map(records);
        both.filter_map(|record| record.ip_addr()).collect()
    }
}

fn service(scene: &mut Scene, network: NetworkId, name: &str, vips: &str) -> ServiceId {
    let id = scene.cluster.service(0, network, name, vips);
    let service = scene.cluster.state.services.get_mut(&id).expect("a service");
    service.names.insert(network, ClaimStatus { at: service.claimed, conflict: None });
    service.body.spec.project = Some("shop".into());
    service.body.spec.select = compose::default_select("shop", name, name);
    id
}

#[test]
fn every_name_of_a_service_is_the_backend_itself_whatever_its_health() {
    let mut shop = Shop::new();
    shop.alias(shop.web, "www");
    for health in [Health::Starting, Health::Unhealthy] {
        shop.scene.set_health(shop.w1, health, false);
        for name in ["web", "shop_web", "www", "Web.app", "www.app.overlay.internal"] {
            assert_eq!(shop.resolve("w1", name), ips(&["10.0.0.11", "fd00::11"]), "{name}");
            assert_eq!(shop.resolve("w2", name), ips(&["10.0.0.12"]), "{name}");
            assert_eq!(shop.resolve("d1", name), ips(&["10.0.0.10", "fd00::10"]), "{name}");
        }
    }
    assert_eq!(shop.resolve("w1", "tasks.web"), ips(&["10.0.0.12"]));
}

#[test]
fn ipv4_only_dns_covers_every_kind_of_name() {
    for mode in [EndpointMode::Vip, EndpointMode::Dnsrr] {
        let mut shop = Shop::new();
        shop.record(shop.web).body.spec.mode = mode;
        shop.record(shop.web).body.spec.ports.push(gossip::service::PublishedPort::new(80, 80));
        shop.alias(shop.web, "www");
        shop.scene.add_local_endpoint(shop.app, "six", "fd00::66");
        let targets = |shop: &Shop| {
            shop.scene.compute().zones.networks[&shop.app.to_string()].services.clone()
        };
        let before = targets(&shop);
        for is_ipv4_only in [false, true] {
            let network = shop.scene.cluster.state.networks.get_mut(&shop.app).expect("a network");
            network.settings.ipv4_only_dns = is_ipv4_only;
            for name in ["web", "www", "tasks.web", "w1", "host.docker.internal"] {
                for found in ["w1", "d1"].map(|client| shop.resolve(client, name)) {
                    assert!(!found.is_empty(), "{name}");
                    assert_eq!(found.iter().all(IpAddr::is_ipv4), is_ipv4_only, "{name}");
                }
            }
            assert_eq!(shop.resolve("d1", "six"), ips(&["fd00::66"]));
        }
        assert_eq!(targets(&shop), before);
    }
}

#[test]
fn own_name_is_the_address_on_the_named_network_and_beats_another_networks_name() {
    let mut shop = Shop::new();
    let back = shop.scene.network("back", "10.0.1.0/24");
    let id = shop.scene.add_local_endpoint(back, "d1", "10.0.1.21");
    shop.scene.persisted_mut().endpoints.change(id, |place| place.ifname = "eth1".into());
    shop.scene.body(id).service = Some("db".into());
    let aliases = ["w1".to_owned()].into();
    let db = shop.record(shop.db);
    db.body.networks.insert(back, ServiceNetwork { aliases, ..ServiceNetwork::default() });
    db.names.insert(back, ClaimStatus { at: db.claimed, conflict: None });
    assert_eq!(shop.resolve("d1", "db"), ips(&["10.0.0.21"]));
    assert_eq!(shop.resolve("d1", "db.back"), ips(&["10.0.1.21"]));
    assert_eq!(shop.resolve("d1", "w1"), ips(&["10.0.1.21"]));
}

#[test]
fn a_name_that_projects_share_resolves_within_each_project() {
    let mut shop = Shop::new();
    let app = shop.app;
    shop.scene.add_local_endpoint(app, "proxy", "10.0.0.40");
    let holder = service(&mut shop.scene, app, "other", "10.0.0.30");
    let spec = &mut shop.record(holder).body.spec;
    (spec.project, spec.name) = (Some("blog".into()), "db".into());
    let db = shop.record(shop.db);
    db.names.insert(app, ClaimStatus { at: db.claimed, conflict: Some(holder) });
    db.shares_name_on.insert(app);
    assert_eq!(shop.resolve("proxy", "db"), ips(&["10.0.0.30"]));
    assert_eq!(shop.resolve("proxy", "shop_db"), ips(&["10.0.0.20"]));
    assert_eq!(shop.resolve("w1", "db"), ips(&["10.0.0.20"]));
    assert_eq!(shop.resolve("d1", "db"), ips(&["10.0.0.21"]));
}

#[test]
fn dnsrr_lists_peers_after_the_backend_unless_the_health_check_uses_the_name() {
    let mut shop = Shop::new();
    shop.record(shop.web).body.spec.mode = EndpointMode::Dnsrr;
    let all = ips(&["10.0.0.12", "10.0.0.11", "fd00::11"]);
    assert_eq!(shop.resolve("w2", "web"), all);
    shop.scene.set_health(shop.w1, Health::Healthy, false);
    for (url, expected) in [("http://webby/", &all[..]), ("http://WEB.app:80/", &all[..1])] {
        shop.record(shop.web).body.spec.health = HealthGate::Check(HealthCheck {
            retries: 1,
            ..health_check(Probe::Exec { command: vec!["curl".into(), url.into()] })
        });
        assert_eq!(shop.resolve("w2", "web"), expected, "{url}");
    }
}

#[test]
fn a_shared_alias_lists_the_other_services_and_a_service_keeps_its_name() {
    let mut shop = Shop::new();
    for (id, alias) in [(shop.web, "peers"), (shop.db, "peers"), (shop.web, "db")] {
        shop.alias(id, alias);
    }
    let peers = shop.resolve("w2", "peers");
    assert!(peers.starts_with(&ips(&["10.0.0.12"])) && peers.contains(&[10, 0, 0, 20].into()));
    assert_eq!(shop.resolve("w2", "db"), ips(&["10.0.0.20"]));
}

#[test]
fn a_link_overrides_a_name_only_in_the_linking_service() {
    let mut shop = Shop::new();
    service(&mut shop.scene, shop.app, "pg", "10.0.0.30");
    let one_off = shop.scene.add_local_endpoint(shop.app, "run", "10.0.0.40");
    let labels = [(compose::PROJECT, "shop"), (compose::SERVICE, "web")];
    shop.scene.body(one_off).labels = labels.map(|(k, v)| (k.into(), v.into())).into();
    let body = shop.scene.body(one_off).clone().into_one_off(false);
    *shop.scene.body(one_off) = body;
    shop.scene.add_local_endpoint(shop.app, "other", "10.0.0.41");
    for (alias, target) in [("db", "pg"), ("old", "d1"), ("w2", "gone")] {
        shop.link(alias, target);
    }
    for linking in ["w1", "run"] {
        assert_eq!(shop.resolve(linking, "db"), ips(&["10.0.0.30"]));
        assert_eq!(shop.resolve(linking, "old.app"), ips(&["10.0.0.21"]));
        assert_eq!(shop.resolve(linking, "w2"), ips(&["10.0.0.12"]));
    }
    assert_eq!(shop.resolve("run", "web"), ips(&["10.0.0.10", "fd00::10"]), "it is no backend");
    assert_eq!(shop.resolve("other", "db"), ips(&["10.0.0.20"]));
    assert_eq!(shop.resolve("other", "old"), ips(&[]));
}

#[test]
fn links_of_a_workers_service_shadow_nothing_on_other_nodes() {
    let mut shop = Shop::new();
    for alias in ["db", "store"] {
        shop.link(alias, "w2");
    }
    let worker = shop.scene.cluster.node(1);
    let web = shop.record(shop.web);
    (web.by_manager, web.body.requested_by) = (false, worker);
    assert_eq!(shop.resolve("w1", "db"), ips(&["10.0.0.20"]));
    assert_eq!(shop.resolve("w1", "store"), ips(&["10.0.0.12"]));
}

#[test]
fn a_workers_service_shadows_no_name_of_another_network() {
    let mut shop = Shop::new();
    let back = shop.scene.network("back", "10.0.1.0/24");
    let id = shop.scene.add_local_endpoint(back, "d1", "10.0.1.21");
    shop.scene.persisted_mut().endpoints.change(id, |place| place.ifname = "eth1".into());
    shop.scene.body(id).service = Some("rogue".into());
    shop.scene.add_local_endpoint(back, "trap", "10.0.1.66");
    let (rogue, worker) =
        (service(&mut shop.scene, back, "rogue", "10.0.1.60"), shop.scene.cluster.node(1));
    let rogue = shop.record(rogue);
    (rogue.by_manager, rogue.body.requested_by) = (false, worker);
    rogue.body.spec.links.insert("w2".into(), "trap".into());
    rogue.body.networks.entry(back).or_default().aliases.insert("web".into());
    assert_eq!(shop.resolve("d1", "rogue"), ips(&["10.0.1.21"]));
    assert_eq!(shop.resolve("d1", "w2"), ips(&["10.0.0.12"]));
    assert_eq!(shop.resolve("d1", "web"), ips(&["10.0.0.10", "fd00::10"]));
}

#[test]
fn only_names_that_may_be_its_own_wait_for_a_containers_labels() {
    let mut shop = Shop::new();
    shop.link("store", "db");
    let new = shop.scene.add_local_endpoint(shop.app, "new", "10.0.0.50");
    let engine = EngineEndpoint { mounted: true, ..EngineEndpoint::default() };
    shop.scene.persisted_mut().engines.insert(new, engine);
    let waits = |shop: &Shop, name: &str| {
        let name = Name::from_ascii(name).expect("a name");
        depends_on_identity(&shop.scene.compute().zones, "box-new", &name)
    };
    assert!(!waits(&shop, "web"));
    shop.scene.body(new).name = None;
    let names = ["web", "shop_db.app", "store", "w1", "tasks.web", "example.com"];
    assert_eq!(names.map(|name| waits(&shop, name)), [true, true, true, false, false, false]);
    let (own, known) = ("50.0.0.10.in-addr.arpa.", "11.0.0.10.in-addr.arpa.");
    let names = [own, "shop_web.1.0123456789abcdef", "shop_web.1.0123456789abcdef.app", known];
    assert_eq!(names.map(|name| waits(&shop, name)), [true, true, true, false]);
}

#[test]
fn a_change_of_backends_sends_only_the_new_sandboxs_scope() {
    let mut shop = Shop::new();
    shop.link("store", "db");
    let before = shop.scene.compute().zones;
    let d2 = shop.scene.add_local_endpoint(shop.app, "d2", "10.0.0.22");
    shop.scene.body(d2).service = Some("db".into());
    let change = dns::ZonesChange::between(&before, &shop.scene.compute().zones);
    let zone = change.networks[&shop.app.to_string()].as_ref().expect("a changed zone");
    assert_eq!(Vec::from_iter(zone.scopes.keys()), ["box-d2"]);
    assert_eq!((change.sandboxes.len(), zone.scoped_names.len()), (1, 0));
}
