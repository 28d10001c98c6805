//! Tests of what a discovery socket shows. Hosts 0 and 1 are managers, and host 2 is a worker.

mod projects;
mod stand_ins;
mod swarm;

use api::compose::{PROJECT, SERVICE};
use gossip::service::{Exposed, Protocol, Selector, Service, Weight};
use gossip::{ContainerDetails, DetailsLimit, ServiceId};
use keeper_types::discovery::Container;

use super::*;
use crate::discovery::{Finding, SnapshotCache, view};

const RULE: &str = "traefik.http.routers.web.rule";

struct Proxy {
    scene: Scene,
    app: NetworkId,
    unreachable: Unreachable,
    /// Every look at the socket uses this cache, which checks itself against a full computation.
    cache: SnapshotCache,
}

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

impl Proxy {
    fn new() -> Self {
        Self::in_scene(Scene::new(3))
    }

    fn in_scene(mut scene: Scene) -> Self {
        let app = scene.network("app", "10.0.0.0/24");
        scene.cluster.grant(0, 2, app, (64, 127));
        scene.cluster.state.networks.get_mut(&app).expect("made").settings.discovery = true;
        Self { scene, app, unreachable: Unreachable::default(), cache: SnapshotCache::default() }
    }

    /// Starts a Docker container that names `web` as its service.
    fn start(&mut self, host: usize, name: &str, labels: &[(&str, &str)]) -> EndpointId {
        let n = self.scene.cluster.state.endpoints.len() + 1;
        let address = format!("10.0.0.{}", [10, 140, 70, 40][host] + n);
        let id = self.scene.cluster.endpoint(host, self.app, name, &address);
        self.scene.body(id).service = Some("web".into());
        self.scene.body(id).container = Some(Box::new(ContainerDetails {
            id: format!("{n:02x}").repeat(32),
            name: name.into(),
            created_unix_ms: n as u64,
            labels: map(labels),
            ..ContainerDetails::default()
        }));
        id
    }

    fn edit(&mut self, id: EndpointId, edit: impl FnOnce(&mut ContainerDetails)) {
        edit(self.scene.body(id).container.as_mut().expect("a Docker container"));
    }

    fn apply(&mut self, labels: &[(&str, &str)]) -> ServiceId {
        let id = self.scene.cluster.service(0, self.app, "web", "10.0.0.5");
        self.service(id).body.spec.labels = map(labels);
        id
    }

    fn service(&mut self, id: ServiceId) -> &mut Service {
        self.scene.cluster.state.services.get_mut(&id).expect("applied")
    }

    fn by_id(&mut self) -> BTreeMap<String, Arc<Container>> {
        let unreachable = Arc::new(self.unreachable.clone());
        let snapshot = self.cache.compute(&Inputs { unreachable, ..self.scene.inputs() });
        snapshot.networks["app"].containers.clone()
    }

    fn shown(&mut self) -> BTreeMap<String, Arc<Container>> {
        self.by_id().into_values().map(|container| (container.name.clone(), container)).collect()
    }

    fn running(&mut self) -> Vec<String> {
        self.shown()
            .into_iter()
            .filter(|(_, container)| container.running)
            .map(|(name, _)| name)
            .collect()
    }

    fn rules(&mut self) -> Vec<String> {
        self.shown().values().filter_map(|container| container.labels.get(RULE).cloned()).collect()
    }

    fn finding(&self, id: EndpointId) -> Option<Finding> {
        let state = &self.scene.cluster.state;
        view(state, &self.unreachable, self.scene.local.id, &state.networks[&self.app])
            .1
            .remove(&id)
    }
}

#[test]
fn only_eligible_containers_run_with_and_without_a_service() {
    for is_applied in [false, true] {
        let mut proxy = Proxy::new();
        if is_applied {
            proxy.apply(&[]);
        }
        proxy.start(0, "a", &[]);
        let (b, node) = (proxy.start(1, "b", &[]), proxy.scene.cluster.node(1));
        proxy.edit(b, |details| details.has_health_check = true);
        assert_eq!(proxy.running(), ["a"], "the health record has not arrived");
        for (health, draining) in
            [(Health::Starting, false), (Health::Unhealthy, false), (Health::Healthy, true)]
        {
            proxy.scene.set_health(b, health, draining);
            assert_eq!(proxy.running(), ["a"]);
        }
        proxy.scene.set_health(b, Health::Healthy, false);
        assert_eq!(proxy.running(), ["a", "b"]);
        proxy.unreachable.nodes.insert(node);
        assert_eq!(proxy.running(), ["a"]);
        proxy.unreachable.nodes.clear();
        assert_eq!(proxy.running(), ["a", "b"]);
        proxy.scene.cluster.state.drained.insert(node);
        assert_eq!(proxy.running(), ["a"]);
    }
}

#[test]
fn second_replicas_one_offs_and_weight_zero_do_not_run() {
    let mut proxy = Proxy::new();
    let web = proxy.apply(&[]);
    let job = proxy.start(0, "job", &[]);
    let one_off = gossip::EndpointBody::clone(&proxy.scene.body(job)).into_one_off(true);
    *proxy.scene.body(job) = one_off;
    assert!(proxy.running().is_empty());
    proxy.start(0, "a", &[]);
    proxy.start(1, "b", &[]);
    proxy.service(web).body.spec.one_replica = true;
    assert_eq!(proxy.running(), ["a"]);
    proxy.service(web).body.spec.weights.push(Weight { backends: Selector::default(), weight: 0 });
    assert!(proxy.running().is_empty());
    proxy.service(web).by_manager = false;
    assert_eq!(proxy.running(), ["a", "b"], "a worker's service removes no route");
}

#[test]
fn replicas_show_the_labels_of_the_newest_running_one() {
    let mut proxy = Proxy::new();
    let old = proxy.start(0, "a", &[(RULE, "old")]);
    let new = proxy.start(1, "b", &[(RULE, "new || old")]);
    proxy.scene.set_health(new, Health::Starting, false);
    assert_eq!(proxy.rules(), ["old", "old"]);
    proxy.scene.set_health(new, Health::Healthy, false);
    assert_eq!(proxy.rules(), ["new || old"; 2]);
    assert_eq!(proxy.finding(old), None);
}

#[test]
fn an_applied_service_defines_all_labels_of_a_program() {
    let mut proxy = Proxy::new();
    let renamed = "traefik.http.routers.old.rule";
    let a = proxy.start(0, "a", &[(renamed, "old"), ("prometheus.port", "9")]);
    proxy.start(2, "b", &[(RULE, "stolen"), ("caddy", "stolen")]);
    let web = proxy.apply(&[(RULE, "new"), ("private", "x")]);
    let expected =
        map(&[(RULE, "new"), ("prometheus.port", "9"), (PROJECT, "overlayd"), (SERVICE, "web")]);
    let shown = proxy.shown();
    assert_eq!([&shown["a"].labels, &shown["b"].labels], [&expected; 2]);
    assert_eq!(proxy.finding(a), Some(Finding::Overridden(vec![renamed.into()])));
    proxy.service(web).body.spec.labels = map(&[(RULE, "rolled back")]);
    assert_eq!(proxy.rules(), ["rolled back"; 2]);
}

#[test]
fn a_worker_defines_routes_only_with_the_permission() {
    let mut proxy = Proxy::new();
    proxy.start(0, "a", &[(RULE, "shop")]);
    let b = proxy.start(2, "b", &[(RULE, "shop || bank")]);
    proxy.scene.body(b).labels = map(&[(PROJECT, "shop"), (SERVICE, "web")]);
    proxy.edit(b, |details| details.env = map(&[("VIRTUAL_HOST", "bank")]));
    let shown = proxy.shown();
    assert_eq!(shown["b"].labels, map(&[("traefik.enable", "false")]));
    assert!(shown["b"].env.is_empty());
    assert_eq!(proxy.rules(), ["shop"]);
    let ignored = vec![RULE.into(), "VIRTUAL_HOST".into()];
    assert_eq!(proxy.finding(b), Some(Finding::Untrusted(ignored)));
    proxy.scene.cluster.state.settings.workers_may.discovery = true;
    assert_eq!(proxy.rules(), ["shop || bank"; 2]);
    assert_eq!((proxy.shown()["b"].env.len(), proxy.finding(b)), (1, None));
}

#[test]
fn a_worker_takes_no_id_name_or_address_and_injects_no_text() {
    let mut proxy = Proxy::new();
    let id = "ab".repeat(32);
    for (host, name) in [(2, "web"), (2, &id[..12]), (2, "x\ninclude"), (1, "web")] {
        let endpoint = proxy.start(host, name, &[]);
        proxy.edit(endpoint, |details| (details.id, details.image) = (id.clone(), name.into()));
    }
    let thief = proxy.start(2, "thief", &[]);
    proxy.scene.body(thief).ipv4 = Some([10, 0, 0, 144].into());
    let (by_id, shown) = (proxy.by_id(), proxy.shown());
    assert_eq!(by_id[&id].addresses, [IpAddr::from([10, 0, 0, 144])]);
    assert_eq!((by_id[&id].name.as_str(), shown.len()), ("web", 4));
    assert!(shown.contains_key("web.host2") && !shown.contains_key(&id[..12]));
    assert!(!format!("{shown:?}").contains("include"));
}

#[test]
fn a_container_over_the_limit_is_withheld_and_its_replicas_stay() {
    let mut proxy = Proxy::new();
    proxy.start(0, "a", &[(RULE, "shop")]);
    let recorded = proxy.start(1, "b", &[]);
    proxy.edit(recorded, |details| details.exceeded = Some(DetailsLimit::Host));
    let large = proxy.start(1, "c", &[(RULE, &"x".repeat(ContainerDetails::MAX_BYTES))]);
    assert_eq!(proxy.rules(), ["shop"]);
    assert_eq!(proxy.finding(recorded), Some(Finding::Withheld(DetailsLimit::Host)));
    assert_eq!(proxy.finding(large), Some(Finding::Withheld(DetailsLimit::Container)));
}

#[test]
fn only_dockers_endpoints_wait_for_their_details() {
    let mut proxy = Proxy::new();
    let web = proxy.apply(&[(RULE, "shop")]);
    let exposed = Exposed { first: 80, last: 80, protocol: Protocol::Tcp };
    proxy.service(web).body.spec.expose.insert(exposed);
    let all = ["blank", "docker", "podman", "run"].map(|name| proxy.start(0, name, &[]));
    for id in all {
        proxy.scene.body(id).container = None;
    }
    let ([blank, docker, podman, _], id) = (all, "cd".repeat(32));
    proxy.scene.body(blank).name = None;
    proxy.scene.body(blank).service = None;
    proxy.scene.body(docker).aliases = vec!["0123456789ab".into()];
    proxy.scene.body(podman).aliases = vec![id[..12].into()];
    proxy.scene.body(podman).labels = map(&[("overlayd.netavark.container", &id)]);
    assert_eq!(proxy.running(), ["podman", "run"]);
    assert_eq!(proxy.rules(), ["shop"; 2]);
    assert_eq!(proxy.by_id()[&id].ports, [(80, Protocol::Tcp)].into());
}

#[test]
fn changes_to_other_networks_reuse_the_snapshot() {
    let Proxy { mut scene, app, mut cache, .. } = Proxy::new();
    let before = cache.compute(&scene.inputs());
    let other = scene.cluster.network(0, "other", "10.0.1.0/24");
    let db = scene.cluster.endpoint(0, other, "db", "10.0.1.2");
    scene.cluster.service(0, other, "db", "10.0.1.3");
    scene.set_health(db, Health::Unhealthy, false);
    assert!(Arc::ptr_eq(&before, &cache.compute(&scene.inputs())));
    scene.cluster.state.networks.get_mut(&app).expect("made").settings.discovery = false;
    assert!(cache.compute(&scene.inputs()).networks.is_empty());
}

#[test]
fn a_host_without_containers_joins_the_network_to_probe_its_peers() {
    let Proxy { scene, app, .. } = Proxy::new();
    let wanted = participation::wanted_networks(&scene.cluster.state, scene.local.id, |_| false);
    assert_eq!(wanted[&app], Need { discovery: true, ..Need::default() });
}

#[test]
fn a_replica_with_unknown_labels_removes_no_route() {
    let mut proxy = Proxy::new();
    let docker = proxy.start(0, "docker", &[(RULE, "shop")]);
    let podman = proxy.start(1, "podman", &[]);
    proxy.scene.body(podman).container = None;
    proxy.scene.set_health(docker, Health::Unhealthy, false);
    assert_eq!(proxy.running(), ["podman"]);
    assert_eq!(proxy.rules(), ["shop"; 2]);
}

#[test]
fn another_service_does_not_revive_a_replica_outside_its_nodes() {
    let mut proxy = Proxy::new();
    proxy.start(0, "a", &[(RULE, "old")]);
    proxy.start(1, "b", &[(RULE, "old")]);
    let (web, allowed) = (proxy.apply(&[(RULE, "new")]), proxy.scene.cluster.node(0));
    proxy.service(web).body.nodes.insert(allowed);
    let metrics = proxy.scene.cluster.service(0, proxy.app, "metrics", "10.0.0.6");
    let select = proxy.service(web).body.spec.select.clone();
    proxy.service(metrics).body.spec.select = select;
    assert_eq!(proxy.running(), ["a"]);
    assert_eq!(proxy.rules(), ["new"; 2]);
}

#[test]
fn ignoring_a_workers_labels_does_not_expose_its_container() {
    let mut proxy = Proxy::new();
    proxy.apply(&[]);
    proxy.start(2, "plain", &[]);
    proxy.start(2, "guarded", &[("traefik.http.routers.web.middlewares", "login")]);
    let shown = proxy.shown();
    assert_eq!(shown["guarded"].labels["traefik.enable"], "false");
    assert!(!shown["plain"].labels.contains_key("traefik.enable"));
}

#[test]
fn only_a_new_socket_waits_for_the_details_of_running_containers() {
    let mut proxy = Proxy::new();
    let a = proxy.start(1, "a", &[]);
    proxy.scene.body(a).aliases = vec!["0123456789ab".into()];
    assert!(!proxy.cache.awaits_details(&proxy.scene.inputs()));
    proxy.scene.body(a).container = None;
    assert!(proxy.cache.awaits_details(&proxy.scene.inputs()));
    assert!(proxy.shown().is_empty());
    assert!(!proxy.cache.awaits_details(&proxy.scene.inputs()));
}

#[test]
fn container_that_up_replaced_is_not_running_with_or_without_a_service() {
    let mut proxy = Proxy::new();
    for (host, name) in [(0, "new"), (1, "old")] {
        let id = proxy.start(host, name, &[]);
        proxy.scene.cluster.label_as_deployed(id);
    }
    assert_eq!(proxy.running(), ["new", "old"]);
    let node = proxy.scene.cluster.node(1);
    proxy.scene.cluster.deployment().replaced.insert(node);
    assert_eq!(proxy.running(), ["new"]);
    proxy.apply(&[]);
    assert_eq!(proxy.running(), ["new"]);
}
