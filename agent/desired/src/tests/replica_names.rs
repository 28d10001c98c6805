//! The names and PTR records of replicas, and the names that Swarm gives a service's tasks.

use api::compose;
use dns::Zone;
use gossip::service::{ClaimStatus, Service};
use gossip::{Level, ServiceId};
use types::spec::SwarmService;

use super::*;

const TASK: &str = "shop_web.1.0123456789abcdef";
const VIP: &str = "10.0.0.10";
/// An address on each host. Hosts 0 and 1 are managers, and hosts 2 and 3 are workers.
const ADDRESSES: [&str; 4] = ["10.0.0.11", "10.0.0.201", "10.0.0.91", "10.0.0.101"];

/// The service `web` of the project `shop`, on the network `app`.
struct Shop {
    scene: Scene,
    app: NetworkId,
    web: ServiceId,
}

impl Shop {
    fn new() -> Self {
        let mut scene = Scene::new(4);
        let app = scene.network("app", "10.0.0.0/24");
        scene.cluster.grant(0, 2, app, (90, 99));
        scene.cluster.grant(0, 3, app, (100, 109));
        scene.add_local_endpoint(app, "client", "10.0.0.2");
        let web = scene.cluster.service(0, app, "web", VIP);
        let mut shop = Self { scene, app, web };
        let service = shop.service();
        service.body.spec.project = Some("shop".into());
        service.body.spec.swarm = Some(SwarmService::default());
        service.names.insert(app, ClaimStatus { at: service.claimed, conflict: None });
        shop
    }

    fn service(&mut self) -> &mut Service {
        self.scene.cluster.state.services.get_mut(&self.web).expect("a service")
    }

    fn add_alias(&mut self, alias: &str) {
        let app = self.app;
        self.service().body.networks.entry(app).or_default().aliases.insert(alias.into());
    }

    /// Starts the container `shop-web-1` on a host. The first one holds that name.
    fn replica(&mut self, host: usize, aliases: &[&str]) -> EndpointId {
        let cluster = &mut self.scene.cluster;
        let namesakes = cluster.state.endpoints.with(gossip::Tag::Name(self.app, "shop-web-1"));
        let holder = namesakes.map(|endpoint| endpoint.body.id).next();
        let id = cluster.endpoint(host, self.app, "shop-web-1", ADDRESSES[host]);
        cluster.edit(id).conflict = holder;
        cluster.label_as_deployed(id);
        cluster.body(id).service = Some("web".into());
        let aliases = aliases.iter().map(ToString::to_string);
        cluster.body(id).aliases = aliases.chain([container_id(host)]).collect();
        id
    }

    fn zone(&self) -> Zone {
        self.scene.compute().zones.networks[&self.app.to_string()].clone()
    }

    fn resolve(&self, name: &str) -> Option<Vec<IpAddr>> {
        self.zone().names.get(name).cloned()
    }

    /// The PTR record of the replica on a host, which must resolve to that replica only.
    fn pointer(&self, host: usize) -> String {
        let address = ips(&[ADDRESSES[host]]);
        let name = self.zone().pointers[&address[0]].to_string();
        assert_eq!(self.resolve(&name), Some(address), "{name}");
        name
    }
}

fn container_id(host: usize) -> String {
    format!("{host:012x}")
}

fn on_hosts(hosts: &[usize]) -> Option<Vec<IpAddr>> {
    Some(hosts.iter().flat_map(|host| ips(&[ADDRESSES[*host]])).collect())
}

#[test]
fn replicas_with_one_container_name_have_their_ids_as_pointers() {
    let mut shop = Shop::new();
    shop.replica(1, &[]);
    assert_eq!(shop.pointer(1), "shop-web-1");
    // A fixed host name can have the form of an ID.
    shop.replica(0, &["abcdefabcdef"]);
    shop.replica(2, &["abcdefabcdef"]);
    assert_eq!([0, 1, 2].map(|host| shop.pointer(host)), [0, 1, 2].map(container_id));
    assert_eq!(shop.resolve("shop-web-1"), on_hosts(&[1]));
}

#[test]
fn a_container_name_that_resolves_to_the_vip_is_no_pointer() {
    let mut shop = Shop::new();
    shop.replica(1, &[]);
    shop.add_alias("shop-web-1");
    assert_eq!(shop.resolve("shop-web-1"), Some(ips(&[VIP])));
    assert_eq!(shop.pointer(1), container_id(1));
}

#[test]
fn a_task_has_its_name_as_its_pointer_on_managers_and_workers() {
    let mut shop = Shop::new();
    let (second, without_slot) = (shop.scene.cluster.node(2), shop.scene.cluster.node(3));
    shop.scene.cluster.deployment().slots.insert(2, second);
    shop.scene.cluster.deployment().nodes.insert(without_slot, 1);
    let tasks = [
        (1, TASK.to_owned()),
        (2, "shop_web.2.00000000000000aa".to_owned()),
        (3, format!("shop_web.{without_slot}.00000000000000bb")),
    ];
    for (host, task) in tasks {
        shop.replica(host, &[&task]);
        assert_eq!(shop.pointer(host), task);
    }
}

#[test]
fn a_worker_gets_no_name_but_those_of_its_own_tasks() {
    let mut shop = Shop::new();
    let [manager, worker, other] = [1, 2, 3].map(|host| shop.scene.cluster.node(host));
    let names = [
        TASK.to_owned(),
        "shop_web.3.0123456789abcdef".to_owned(),
        format!("shop_web.{other}.0123456789abcdef"),
        "shop_db.2.0123456789abcdef".to_owned(),
        "shop_web.2.com".to_owned(),
        "example.com".to_owned(),
    ];
    shop.replica(2, &names.each_ref().map(String::as_str));
    assert_eq!(shop.resolve(TASK), None, "without a deployment");
    let deployment = shop.scene.cluster.deployment();
    deployment.slots = [(1, manager), (2, worker)].into();
    deployment.nodes = [(manager, 1), (worker, 1)].into();
    for name in &names {
        assert_eq!(shop.resolve(name), None, "{name}");
    }
    assert_eq!(shop.pointer(2), "shop-web-1");
}

#[test]
fn a_new_task_resolves_before_its_slot_is_recorded_unless_another_node_has_its_name() {
    let mut shop = Shop::new();
    let worker = shop.scene.cluster.node(2);
    shop.replica(2, &[TASK]);
    shop.scene.cluster.deployment().is_unfinished = true;
    assert_eq!(shop.resolve(TASK), None, "the run places nothing on the worker");
    shop.scene.cluster.deployment().nodes.insert(worker, 1);
    assert_eq!(shop.pointer(2), TASK);
    shop.replica(1, &[TASK]);
    assert_eq!([shop.pointer(1), shop.pointer(2)], [TASK.to_owned(), container_id(2)]);
}

#[test]
fn a_task_without_a_slot_needs_a_replica_or_a_standby_on_its_worker() {
    let mut shop = Shop::new();
    let [manager, worker] = [1, 2].map(|host| shop.scene.cluster.node(host));
    let task = format!("shop_web.{worker}.0123456789abcdef");
    shop.replica(2, &[&task]);
    shop.scene.cluster.deployment().nodes.insert(manager, 1);
    for (node, expected) in [(manager, None), (worker, on_hosts(&[2]))] {
        let standbys = vec![gossip::Standby { node, container: container_id(2) }];
        let failover = gossip::Failover { standbys, ..Default::default() };
        shop.scene.cluster.deployment().failover = Some(failover);
        assert_eq!(shop.resolve(&task), expected);
    }
}

#[test]
fn a_workers_task_name_resolves_only_on_its_services_networks() {
    let mut shop = Shop::new();
    let worker = shop.scene.cluster.node(2);
    let other = shop.scene.network("other", "10.0.1.0/24");
    shop.replica(2, &[TASK]);
    let deployment = shop.scene.cluster.deployment();
    deployment.is_unfinished = true;
    deployment.nodes.insert(worker, 1);
    assert_eq!(shop.resolve(TASK), on_hosts(&[2]));
    shop.service().body.networks = [(other, Default::default())].into();
    assert_eq!(shop.resolve(TASK), None);
}

#[test]
fn a_hostname_a_dotted_alias_and_the_networks_name_have_no_tasks_record() {
    let mut shop = Shop::new();
    shop.replica(1, &[]);
    shop.service().body.spec.labels.insert(compose::HOSTNAME.into(), "first".into());
    for level in [Level::HISTORY, Level::PATHS] {
        shop.scene.cluster.state.compatibility.level = level;
        for alias in ["first", "example.com", "App"] {
            shop.add_alias(alias);
            let alias = alias.to_lowercase();
            assert!(shop.resolve(&alias).is_some(), "{alias}");
            assert_eq!(shop.resolve(&format!("tasks.{alias}")), None, "{alias}");
        }
    }
}

#[test]
fn a_compose_files_hostname_shadows_no_public_name() {
    let mut shop = Shop::new();
    shop.service().body.spec.swarm = None;
    shop.replica(1, &["dev"]);
    shop.add_alias("dev");
    assert_eq!(shop.resolve("dev"), Some(ips(&[VIP])));
    assert_eq!(shop.resolve("tasks.dev"), None);
    assert_eq!(shop.resolve("tasks.web"), on_hosts(&[1]));
}

#[test]
fn tasks_of_an_alias_are_the_backends_and_override_no_name() {
    let mut shop = Shop::new();
    shop.replica(1, &[]);
    shop.replica(2, &[]);
    shop.add_alias("Broker");
    assert_eq!(shop.resolve("tasks.broker"), on_hosts(&[1, 2]));
    assert_eq!(shop.resolve("broker"), Some(ips(&[VIP])));
    shop.replica(0, &["tasks.broker"]);
    assert_eq!(shop.resolve("tasks.broker"), on_hosts(&[0]));
}

#[test]
fn a_fixed_hostname_is_the_container_from_level_7() {
    let mut shop = Shop::new();
    let name = "mail.example.com";
    shop.add_alias(name);
    shop.service().body.spec.labels.insert(compose::HOSTNAME.into(), name.into());
    shop.scene.cluster.state.compatibility.level = Level::HISTORY;
    assert_eq!(shop.resolve(name), Some(ips(&[VIP])));
    shop.scene.cluster.state.compatibility.level = Level::PATHS;
    assert_eq!(shop.resolve(name), on_hosts(&[]), "without a container");

    let first = shop.replica(2, &[name]);
    for health in [Health::Starting, Health::Unhealthy, Health::Healthy] {
        shop.scene.set_health(first, health, false);
        assert_eq!(shop.resolve(name), on_hosts(&[2]), "{health:?}");
    }
    let successor = shop.replica(1, &[name]);
    shop.scene.set_health(successor, Health::Starting, false);
    assert_eq!(shop.resolve(name), on_hosts(&[2]), "until the successor is ready");

    shop.scene.cluster.state.endpoints.remove(&successor);
    shop.scene.cluster.state.settings.workers_may.serve = false;
    assert_eq!(shop.resolve(name), on_hosts(&[]), "on a node that may not serve");
}
