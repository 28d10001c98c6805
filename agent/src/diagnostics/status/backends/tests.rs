use ProblemCode::{BackendDrained, BackendZeroWeight, ServiceDegraded, ServiceDown, ServiceEmpty};
use desired::testing::{Cluster, health_record};
use gossip::NetworkId;
use gossip::service::{
    EndpointHealth, External, Health, PublishedPort, Selector, ServiceSpec, Weight,
};

use super::*;

const NONE: [ProblemCode; 0] = [];

/// Two hosts and the service `web`.
struct Scene {
    cluster: Cluster,
    app: NetworkId,
    web: ServiceId,
    unreachable: Unreachable,
    histories: Histories,
    failures: Failures,
    ages: DeploymentAges,
    now: Instant,
}

impl Scene {
    fn new() -> Self {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.grant(0, 1, app, (128, 191));
        let web = cluster.service(0, app, "web", "10.0.0.100");
        let (unreachable, histories, failures, ages) = Default::default();
        Self { cluster, app, web, unreachable, histories, failures, ages, now: Instant::now() }
    }

    fn spec(&mut self) -> &mut ServiceSpec {
        &mut self.cluster.state.services.get_mut(&self.web).expect("created").body.spec
    }

    fn start(&mut self, node: usize) -> EndpointId {
        let address = ["10.0.0.2", "10.0.0.130"][node];
        let id = self.cluster.endpoint(node, self.app, &format!("web{node}"), address);
        self.cluster.body(id).service = Some("web".into());
        id
    }

    fn set(&mut self, endpoint: EndpointId, health: Health, draining: bool) {
        let output = "connection refused".into();
        let record = EndpointHealth {
            draining,
            output,
            never_passed: true,
            ..health_record(endpoint, health)
        };
        self.cluster.state.health.insert(endpoint, record);
    }

    fn problems(&mut self) -> Vec<Problem> {
        observe(&mut self.histories, &self.cluster.state, self.now);
        let state = &self.cluster.state;
        problems(
            state,
            &assess(
                state,
                &self.unreachable,
                &self.histories,
                &mut self.failures,
                &self.ages,
                self.now,
            ),
            self.now,
        )
    }

    fn codes(&mut self) -> Vec<String> {
        self.problems().into_iter().map(|problem| problem.code).collect()
    }
}

#[test]
fn failing_backends_degrade_a_service_and_then_take_it_down() {
    let mut scene = Scene::new();
    let backends = [0, 1].map(|node| scene.start(node));
    backends.iter().for_each(|id| scene.set(*id, Health::Starting, false));
    assert_eq!(scene.codes(), NONE);
    scene.set(backends[0], Health::Unhealthy, false);
    assert_eq!(scene.codes(), [ServiceDegraded]);
    scene.unreachable.nodes.insert(scene.cluster.node(1));
    assert_eq!(scene.codes(), [ServiceDown]);
    let message = scene.problems().remove(0).message;
    for part in ["0 of 2", "web0 on host0", "connection refused", "cannot reach its node"] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn a_problem_lasts_through_a_restart_until_the_backend_is_ready() {
    for (others, problem) in [(0, ServiceDown), (1, ServiceDegraded)] {
        let mut scene = Scene::new();
        scene.cluster.publish(scene.web, vec![PublishedPort::new(80, 8080)]);
        if others > 0 {
            scene.start(1);
        }
        let stopped = scene.cluster.state.clone();
        let failed = scene.start(0);
        scene.set(failed, Health::Unhealthy, false);
        assert_eq!(scene.codes(), [problem]);
        scene.set(failed, Health::Unhealthy, true);
        assert_eq!(scene.codes(), [problem, BackendDrained]);
        scene.cluster.state = stopped;
        scene.problems();
        let restarted = scene.start(0);
        scene.set(restarted, Health::Starting, false);
        assert_eq!(scene.codes(), [problem]);
        scene.set(restarted, Health::Healthy, false);
        assert_eq!(scene.codes(), NONE);
        assert!(scene.failures.is_empty());
    }
}

#[test]
fn a_new_agent_reports_the_deployed_replicas_that_are_still_starting() {
    let mut scene = Scene::new();
    scene.spec().project = Some("shop".into());
    scene.cluster.deployment().replicas = 2;
    let backends = [0, 1].map(|node| scene.start(node));
    for id in backends {
        scene.cluster.label_as_deployed(id);
        scene.set(id, Health::Starting, false);
    }
    assert_eq!(scene.codes(), [ServiceDown]);
    scene.set(backends[0], Health::Healthy, false);
    assert_eq!(scene.codes(), [ServiceDegraded]);
    scene.cluster.deployment().replicas = 1;
    assert_eq!(scene.codes(), NONE, "an update starts the replacement first");
}

#[test]
fn a_server_without_backends_is_down_only_if_it_had_some() {
    let mut scene = Scene::new();
    let empty = scene.cluster.state.clone();
    scene.start(0);
    assert_eq!(scene.codes(), NONE);
    scene.cluster.state = empty;
    assert_eq!(scene.codes(), NONE, "a job may exit");

    scene.cluster.publish(scene.web, vec![PublishedPort::new(80, 8080)]);
    let empty = scene.cluster.state.clone();
    assert_eq!(scene.codes(), NONE);
    scene.now += EMPTY_GRACE;
    assert_eq!(scene.codes(), [ServiceEmpty]);
    scene.start(0);
    assert_eq!(scene.codes(), NONE);
    scene.cluster.state = empty;
    assert_eq!(scene.codes(), [ServiceDown]);
}

#[test]
fn backends_out_of_rotation_are_no_outage_while_one_is_left() {
    let mut scene = Scene::new();
    let [first, _] = [0, 1].map(|node| scene.start(node));
    scene.set(first, Health::Healthy, true);
    assert_eq!(scene.codes(), [BackendDrained]);
    scene.spec().weights = vec![Weight { backends: Selector::name("web1"), weight: 0 }];
    assert_eq!(scene.codes(), [ServiceDown, BackendDrained, BackendZeroWeight]);
}

#[test]
fn a_pinned_service_is_down_with_its_node_despite_a_second_replica() {
    let mut scene = Scene::new();
    scene.spec().one_replica = true;
    scene.start(1);
    scene.start(0);
    assert_eq!(scene.codes(), NONE);
    scene.unreachable.nodes.insert(scene.cluster.node(1));
    assert_eq!(scene.codes(), [ServiceDown]);
}

#[test]
fn external_backends_count_only_where_they_are_probed() {
    let mut scene = Scene::new();
    let db = External { host: "db.example".into(), port: 5432 };
    scene.spec().external.insert(db.clone());
    assert_eq!(scene.codes(), NONE);
    let mut probed = |results: &[Option<&str>]| {
        let address = std::net::IpAddr::from([192, 0, 2, 9]);
        let results = results.iter().map(|failure| (address, failure.map(str::to_owned)));
        scene.unreachable.outside.insert(db.clone(), results.collect());
        scene.codes()
    };
    assert_eq!(probed(&[None]), NONE);
    assert_eq!(probed(&[Some("timed out")]), [ServiceDown]);
    assert_eq!(probed(&[]), [ServiceDown], "its name does not resolve");
}

#[test]
fn a_deployed_server_without_ports_is_down_without_its_replicas() {
    let mut scene = Scene::new();
    scene.spec().project = Some("shop".into());
    scene.cluster.deployment().replicas = 1;
    assert_eq!(scene.codes(), [ServiceDown]);

    scene.cluster.deployment().is_unfinished = true;
    assert_eq!(scene.codes(), [ServiceDown], "an update is no recovery");
    scene.failures.clear();
    assert_eq!(scene.codes(), NONE, "an update may stop it");
    scene.now += UPDATE_GRACE;
    assert_eq!(scene.codes(), [ServiceDown], "the update was killed");
    scene.cluster.deployment().replicas = 0;
    assert_eq!(scene.codes(), NONE, "it is a job, or is scaled to zero");
}
