//! Tests of what the sockets show as Swarm's API.

use gossip::{Deployment, Project};
use keeper_types::discovery::swarm::{self, Swarm};
use types::spec::SwarmService;
use types::swarm_api::{MOUNTED_SOCKET, STACK_NAMESPACE, SWARM_SOCKET, task_id};

use super::*;

const PORT: &str = "traefik.http.services.web.loadbalancer.server.port";
const ZIP: &str = "traefik.http.middlewares.zip.compress";

impl Proxy {
    /// Applies `web` as a service of the stack `Shop`, which has the socket on host 0.
    fn deploy(&mut self, labels: &[(&str, &str)]) -> ServiceId {
        let id = self.apply(labels);
        let spec = &mut self.service(id).body.spec;
        spec.project = Some("shop".into());
        spec.swarm = Some(SwarmService {
            stack: "Shop".into(),
            container_only: [RULE.into()].into(),
            ..SwarmService::default()
        });
        let project = Project { is_swarm: true, ..Project::default() };
        self.scene.cluster.state.projects.insert("shop".into(), project);
        let nodes = [0, 1].map(|host| self.scene.cluster.node(host));
        *self.deployment() = Deployment {
            replicas: 2,
            nodes: nodes.map(|node| (node, 1)).into(),
            slots: [(1, nodes[1]), (2, nodes[0])].into(),
            mounts_swarm_socket: true,
            ..Deployment::default()
        };
        id
    }

    fn deployment(&mut self) -> &mut Deployment {
        self.scene.cluster.state.deployments.entry(Deployment::key_of("shop", "web")).or_default()
    }

    fn swarm(&mut self, socket: &str) -> Option<Arc<Swarm>> {
        let unreachable = Arc::new(self.unreachable.clone());
        let snapshot = self.cache.compute(&Inputs { unreachable, ..self.scene.inputs() });
        snapshot.networks.get(socket).map(|network| network.swarm.clone())
    }

    fn web(&mut self, socket: &str) -> Option<swarm::Service> {
        self.swarm(socket).expect("it is served").services.values().next().cloned()
    }
}

#[test]
fn a_service_has_only_its_deploy_labels_and_a_networks_socket_filters_them() {
    let mut proxy = Proxy::new();
    proxy.deploy(&[(PORT, "80"), (RULE, "Host(`a`)"), ("tier", "private")]);
    let web = proxy.web(SWARM_SOCKET).expect("it is listed");
    assert_eq!(web.name, "Shop_web");
    assert_eq!(web.labels, map(&[(PORT, "80"), ("tier", "private"), (STACK_NAMESPACE, "Shop")]));
    assert!(web.container_labels.contains_key(RULE));
    let web = proxy.web("app").expect("it is listed");
    assert_eq!(web.labels, map(&[(PORT, "80"), (STACK_NAMESPACE, "Shop")]));
}

#[test]
fn a_workers_service_and_an_older_record_are_not_listed() {
    let edits: [fn(&mut Service); 2] =
        [|service| service.by_manager = false, |service| service.body.spec.swarm = None];
    for edit in edits {
        let mut proxy = Proxy::new();
        let id = proxy.deploy(&[(PORT, "80")]);
        edit(proxy.service(id));
        assert_eq!(proxy.web(SWARM_SOCKET), None);
    }
}

#[test]
fn an_unreachable_hosts_task_is_shut_down_and_keeps_its_slot() {
    let mut proxy = Proxy::new();
    proxy.deploy(&[]);
    for host in 0..3 {
        proxy.start(host, &format!("web-{host}"), &[]);
    }
    proxy.unreachable.nodes.insert(proxy.scene.cluster.node(1));
    let tasks = proxy.web(SWARM_SOCKET).expect("it is listed").tasks;
    let running: BTreeMap<_, _> = tasks.iter().map(|task| (task.slot, task.is_running)).collect();
    assert_eq!(running, [(1, false), (2, true), (3, true)].into());
}

#[test]
fn a_task_keeps_running_until_a_new_tunnel_has_failed_its_probes() {
    let mut proxy = Proxy::new();
    proxy.deploy(&[]);
    proxy.start(1, "web-1", &[]);
    let peer = proxy.scene.cluster.node(1);
    proxy.unreachable.networks.insert(peer, [proxy.app].into());
    proxy.unreachable.unproven.insert((peer, proxy.app));
    assert!(proxy.web(SWARM_SOCKET).expect("it is listed").tasks[0].is_running);
    proxy.unreachable.unproven.clear();
    assert!(!proxy.web(SWARM_SOCKET).expect("it is listed").tasks[0].is_running);
}

#[test]
fn only_a_service_that_swarm_would_serve_gets_a_stand_in() {
    for (label, replicas, expected) in [(PORT, 1, true), (PORT, 0, false), ("other", 1, false)] {
        let mut proxy = Proxy::new();
        proxy.deploy(&[(label, "80"), (ZIP, "true")]);
        *proxy.deployment() = Deployment { replicas, ..Deployment::default() };
        let stand_in = proxy.web("app").expect("it is listed").stand_in;
        assert_eq!(stand_in.is_some_and(|labels| labels.contains_key(ZIP)), expected);
    }
}

#[test]
fn the_swarm_socket_exists_only_for_a_reader_on_this_host() {
    let mut proxy = Proxy::new();
    proxy.deploy(&[]);
    assert!(proxy.swarm(SWARM_SOCKET).is_some());
    proxy.deployment().mounts_swarm_socket = false;
    for (host, is_served) in [(1, false), (0, true)] {
        let reader = proxy.start(host, &format!("reader-{host}"), &[]);
        proxy.scene.body(reader).labels = map(&[(MOUNTED_SOCKET, SWARM_SOCKET)]);
        assert_eq!(proxy.swarm(SWARM_SOCKET).is_some(), is_served);
    }
}

#[test]
fn containers_refer_to_a_stacks_middlewares_by_the_docker_provider() {
    let key = "traefik.http.routers.web.middlewares";
    let mut proxy = Proxy::new();
    proxy.deploy(&[(ZIP, "true"), (key, "zip@swarm,elsewhere@swarm")]);
    proxy.start(0, "web-1", &[]);
    assert_eq!(proxy.shown()["web-1"].labels[key], "zip@docker,elsewhere@swarm");
}

#[test]
fn a_task_has_the_id_and_the_slot_of_its_name_unless_that_is_copied_or_rejected() {
    const ID: &str = "0123456789abcdef";
    let mut proxy = Proxy::new();
    proxy.deploy(&[]);
    let mut start = |host: usize, slot: u32| {
        let endpoint = proxy.start(host, &format!("web-{host}"), &[]);
        proxy.scene.body(endpoint).labels = map(&[(PROJECT, "shop"), (SERVICE, "web")]);
        proxy.scene.body(endpoint).aliases = [format!("shop_web.{slot}.{ID}")].into();
        let tasks = proxy.web(SWARM_SOCKET).expect("it is listed").tasks;
        BTreeMap::from_iter(tasks.into_iter().map(|task| (task.id, task.slot)))
    };
    assert_eq!(start(0, 7), [(ID.into(), 7)].into());
    let with_worker = start(2, 1);
    assert_eq!((with_worker.len(), with_worker[ID]), (2, 7));
    let with_copy = start(1, 1);
    assert!(with_copy.len() == 3 && !with_copy.contains_key(ID), "{with_copy:?}");
}

#[test]
fn caddy_reads_a_services_labels_from_containers_only_if_they_need_one() {
    for (template, is_hidden) in [
        ("{{upstreams 80}}", true),
        ("{{.Spec.Labels.port}} .Names", true),
        ("{{index .Names 0}}", false),
        ("{{upstreams (lowestExposedPort)}}", false),
    ] {
        let mut proxy = Proxy::new();
        proxy.deploy(&[("caddy", "a.example"), ("caddy.reverse_proxy", template), (PORT, "80")]);
        proxy.start(0, "web-1", &[]);
        let container = &proxy.shown()["web-1"];
        let for_caddy = container.task_labels.as_ref().unwrap_or(&container.labels);
        assert!(container.labels.contains_key("caddy") && for_caddy.contains_key(PORT));
        assert_eq!(!for_caddy.contains_key("caddy"), is_hidden, "{template}");
    }
}

#[test]
fn a_networks_socket_shows_the_labels_that_caddys_templates_read() {
    let mut proxy = Proxy::new();
    let site = r#"{{.Spec.Labels.hostname}}.{{index .Spec.Labels "app.domain"}} tier"#;
    let keys = ["app.domain", "host", "hostname", "tier"];
    proxy.deploy(&[&keys.map(|key| (key, "x"))[..], &[("caddy", site)]].concat());
    let labels = proxy.web("app").expect("it is listed").labels;
    assert_eq!(keys.map(|key| labels.contains_key(key)), [true, false, true, false]);
}

#[test]
fn only_a_controlled_server_awaits_its_configuration() {
    for (label, draining, expected) in [
        ("caddy_controlled_server", false, true),
        ("caddy_controlled_server", true, false),
        ("caddy", false, false),
    ] {
        let mut proxy = Proxy::new();
        proxy.deploy(&[(label, "")]);
        let server = proxy.start(1, "web-1", &[]);
        proxy.scene.set_health(server, Health::Starting, draining);
        let task = proxy.web(SWARM_SOCKET).expect("it is listed").tasks.remove(0);
        assert_eq!((task.is_running, task.should_run()), (false, expected), "{label} {draining}");
    }
}

#[test]
fn each_start_of_a_controlled_server_changes_the_caddyfile() {
    for (label, block) in
        [("caddy_controlled_server", "caddy_999999"), ("public_controlled_server", "public_999999")]
    {
        let mut proxy = Proxy::new();
        proxy.deploy(&[(label, "")]);
        let mut snippets = Vec::new();
        for name in ["web-1", "web-2"] {
            let server = proxy.start(1, name, &[]);
            let snippet = proxy.web(SWARM_SOCKET).expect("it is listed").labels[block].clone();
            proxy.scene.set_health(server, Health::Healthy, false);
            assert_eq!(proxy.web("app").expect("it is listed").labels[block], snippet);
            snippets.push(snippet);
            // The next container gets the same address.
            proxy.scene.cluster.state.endpoints.remove(&server);
        }
        assert_ne!(snippets[0], snippets[1]);
    }
}

#[test]
fn a_controlled_server_outside_a_stack_has_a_snippet_for_its_endpoint() {
    let mut proxy = Proxy::new();
    let server = proxy.start(1, "web-1", &[("caddy_controlled_server", "")]);
    let snapshot = proxy.cache.compute(&proxy.scene.inputs());
    let container = snapshot.networks["app"].containers.values().next().expect("it is listed");
    assert_eq!(container.labels["caddy_999999"], format!("(overlayd_{server})"));
}

#[test]
fn a_server_with_the_label_on_its_container_is_listed_before_it_is_healthy() {
    const LABEL: &str = "caddy_controlled_server";
    for draining in [false, true] {
        let mut proxy = Proxy::new();
        let id = proxy.deploy(&[(LABEL, "")]);
        let swarm = proxy.service(id).body.spec.swarm.as_mut().expect("a Swarm service");
        swarm.container_only.insert(LABEL.into());
        let server = proxy.start(0, "web-1", &[(LABEL, "")]);
        proxy.scene.set_health(server, Health::Starting, draining);
        let snapshot = proxy.cache.compute(&proxy.scene.inputs());
        for socket in ["app", SWARM_SOCKET] {
            let mut containers = snapshot.networks[socket].containers.values();
            assert_eq!(containers.any(|container| container.running), !draining, "{socket}");
        }
    }
}

#[test]
fn a_managers_task_keeps_the_id_that_a_workers_placed_task_claims() {
    const ID: &str = "0123456789abcdef";
    let mut proxy = Proxy::new();
    proxy.deploy(&[]);
    let worker = proxy.scene.cluster.node(2);
    proxy.deployment().slots.insert(3, worker);
    for (host, slot) in [(2, 3), (0, 2)] {
        let endpoint = proxy.start(host, &format!("web-{host}"), &[]);
        proxy.scene.body(endpoint).labels = map(&[(PROJECT, "shop"), (SERVICE, "web")]);
        proxy.scene.body(endpoint).aliases = [format!("shop_web.{slot}.{ID}")].into();
        let tasks = proxy.web(SWARM_SOCKET).expect("it is listed").tasks;
        let owners = tasks.iter().filter(|task| task.id == ID).map(|task| task.slot);
        assert_eq!(Vec::from_iter(owners), [slot]);
    }
}

#[test]
fn a_template_with_a_custom_prefix_reads_labels_only_where_it_is_shown() {
    for is_shown in [false, true] {
        let mut proxy = Proxy::new();
        let network = proxy.scene.cluster.state.networks.get_mut(&proxy.app).expect("made");
        if is_shown {
            network.settings.discovery_labels.insert("public".into());
        }
        proxy.deploy(&[("public", "{{.Spec.Labels.domain}}"), ("domain", "a.example")]);
        let labels = proxy.web("app").expect("it is listed").labels;
        assert_eq!(labels.contains_key("domain"), is_shown);
    }
}

#[test]
fn a_workers_task_keeps_the_id_that_another_worker_claims() {
    for (owner, owners_slot) in [(2, 3), (3, 4)] {
        let mut proxy = Proxy::in_scene(Scene::new(4));
        proxy.scene.cluster.grant(0, 3, proxy.app, (32, 63));
        proxy.deploy(&[]);
        let id = task_id(&proxy.scene.cluster.node(owner).to_string(), "0123456789");
        for (host, slot) in [(2, 3), (3, 4)] {
            let worker = proxy.scene.cluster.node(host);
            proxy.deployment().slots.insert(slot, worker);
            let endpoint = proxy.start(host, &format!("web-{host}"), &[]);
            proxy.scene.body(endpoint).labels = map(&[(PROJECT, "shop"), (SERVICE, "web")]);
            proxy.scene.body(endpoint).aliases = [format!("shop_web.{slot}.{id}")].into();
        }
        let tasks = proxy.web(SWARM_SOCKET).expect("it is listed").tasks;
        assert_eq!(tasks.len(), 2);
        let owners = tasks.iter().filter(|task| task.id == id).map(|task| task.slot);
        assert_eq!(Vec::from_iter(owners), [owners_slot]);
    }
}
