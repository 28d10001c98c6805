//! A sample of every record kind, with every optional part set.

use std::collections::BTreeSet;
use std::fmt::Debug;

use types::runs::{Run, RunOperation, RunOutcome};

use super::{check, genesis, key, variants};
use crate::service::*;
use crate::*;

const NODE: NodeId = NodeId::from_bytes([0x22; 16]);
const NETWORK: NetworkId = NetworkId::from_bytes([0x33; 16]);
const HASH: Hash = Hash::from_bytes([0x44; 32]);
const ENDPOINT: EndpointId = EndpointId::from_bytes([0x55; 16]);
const SERVICE: ServiceId = ServiceId::from_bytes([0x11; 16]);

/// Pins signed records, and remembers their kinds.
#[derive(Default)]
struct Samples(BTreeSet<u16>);

impl Samples {
    #[track_caller]
    fn draft(&mut self, name: &str, draft: &Draft) -> Record {
        let stamp = Stamp { epoch: 1, version: 2, hlc: Hlc(3) };
        let record = Record::sign(&key(), stamp, HASH, draft).unwrap();
        check(&format!("record.{name}"), record.bytes());
        self.0.insert(draft.kind);
        Record::parse(record.bytes().clone()).unwrap()
    }

    #[track_caller]
    fn body<B: Body + PartialEq + Debug>(&mut self, name: &str, body: &B) -> Record {
        let record = self.draft(name, &body.draft());
        assert_eq!(&B::decode(&record).unwrap(), body);
        record
    }
}

#[test]
fn every_record_kind_keeps_its_bytes() {
    let mut samples = Samples::default();
    authority(&mut samples);
    own(&mut samples);
    networks(&mut samples);
    services(&mut samples);
    placement(&mut samples);
    cluster(&mut samples);
    let kinds = (0..=u16::MAX).filter(|kind| Kind::from_u16(*kind).is_some());
    assert_eq!(samples.0, kinds.collect(), "every kind needs a sample");
}

#[test]
fn enums_inside_records_keep_their_bytes() {
    variants("family", &[Family::V4, Family::V6]);
    variants(
        "probe-failure",
        &[ProbeFailure::Refused, ProbeFailure::TimedOut, ProbeFailure::Unreachable],
    );
    variants("role", &[Role::Manager, Role::Worker]);
    variants("via", &[AdmissionMethod::Token(key().public()), AdmissionMethod::Approval]);
    let (v4, v6) = (RingId::Addresses4(NETWORK), RingId::Addresses6(NETWORK));
    let later = RingId::LaterPool([3; 8]);
    variants("ring", &[RingId::Vnis, RingId::Subnets4, RingId::Subnets6, v4, v6, later]);
    variants("party", &["*", "db", "tier=web"].map(|text| text.parse::<Party>().unwrap()));
}

fn grant() -> RangeGrantBody {
    let (ring, from, parent) = (RingId::Addresses4(NETWORK), key().id(), Some(HASH));
    RangeGrantBody { ring, first: 2, last: 1 << 70, from, to: NODE, parent, epoch: 1, serial: 7 }
}

fn authority(samples: &mut Samples) {
    samples.body("genesis", &Genesis::decode(&genesis()).unwrap());
    let (key, previous) = (key(), Some(HASH));
    let via = AdmissionMethod::Token(key.public());
    samples.body("admission", &Admission { key: key.public(), role: Role::Worker, via, previous });
    let removal = Removal { node: NODE, head: Some((1, 9, HASH)), previous, tips: None };
    samples.body("removal.short", &removal);
    samples.body("removal.no-tips", &Removal { tips: Some(Vec::new()), ..removal.clone() });
    let removal = Removal { tips: Some(vec![HASH]), ..removal };
    samples.body("removal", &removal);
    samples.draft("demotion", &Draft { kind: Kind::Demotion as u16, ..removal.draft() });
    samples.body("deed", &SignedRangeGrant::sign(grant(), &key));
}

fn own(samples: &mut Samples) {
    let seal = SealKey::from_bytes([6; 32]).public();
    let facts = NodeFacts {
        name: "h1".into(),
        advertise: "192.0.2.1:7947".parse().unwrap(),
        others: Vec::new(),
        seal,
        version: "0.1.0".into(),
        level: None,
        hub_link: None,
    };
    samples.body("facts.short", &facts);
    let facts = NodeFacts { others: vec!["[2001:db8::1]:7947".parse().unwrap()], ..facts };
    samples.body("facts", &facts);
    let level = Some(Level(3));
    let hub_link = Some(HubLink { key: seal, gossip_port: 7947 });
    samples.body("facts.hub-link", &NodeFacts { hub_link, ..facts.clone() });
    samples.body("facts.level", &NodeFacts { others: Vec::new(), level, ..facts });
    let first = samples.body("participation", &Participation { network: NETWORK });
    let second = samples.draft("tombstone", &Participation { network: NETWORK }.tombstone());
    let addresses = vec!["192.0.2.1".parse().unwrap()];
    samples.body("fork", &Fork { first, second, addresses });
    let endpoint = EndpointBody {
        id: ENDPOINT,
        network: NETWORK,
        name: Some("web-1".into()),
        aliases: vec!["www".into()],
        mac: MacAddr([2, 3, 4, 5, 6, 7]),
        ipv4: Some([10, 0, 0, 2].into()),
        ipv6: Some("fd00::2".parse().unwrap()),
        labels: [("a".into(), "b".into())].into(),
        service: Some("web".into()),
        ports: vec![PublishedPort::new(8080, 80)],
        container: None,
    };
    samples.body("endpoint", &endpoint);
    let container = Some(Box::new(ContainerDetails {
        id: "ab".into(),
        name: "Web".into(),
        image: "nginx".into(),
        created_unix_ms: 5,
        started_unix_ms: 6,
        has_health_check: true,
        ports: [(53, Protocol::Udp)].into(),
        labels: [("c".into(), "d".into())].into(),
        env: [("E".into(), "f".into())].into(),
        exceeded: Some(DetailsLimit::Host),
    }));
    check(
        "value.endpoint.container",
        &EndpointBody { container, ..endpoint }.draft().value.unwrap(),
    );
    let health = EndpointHealth {
        endpoint: ENDPOINT,
        health: Health::Unhealthy,
        draining: true,
        since_unix_ms: 1_700_000_000_000,
        output: "refused".into(),
        never_passed: false,
    };
    samples.body("health", &health);
    samples.body("health.never-passed", &EndpointHealth { never_passed: true, ..health });
    let (routes, resolvers) = (vec!["10.9.0.0/16".parse().unwrap()], vec![[10, 9, 0, 53].into()]);
    samples.body("surroundings", &HostNetworks { routes, resolvers });
    samples.body("promise", &ReclaimPromise { removed: HASH, successor: NODE });
    samples.body("lease", &Lease { seconds: 3600 });
    samples.body("tunnel-key", &TunnelKey { key: seal });
    samples.body("lost-uplinks", &LostUplinks([(NETWORK, Family::V6)].into()));
    let backend = (NETWORK, "192.0.2.9:5432".parse().unwrap());
    samples.body("failed-probes", &FailedProbes([(backend, ProbeFailure::TimedOut)].into()));
    let claim = (ENDPOINT, [10, 0, 0, 9].into());
    samples.body("floating-claims", &FloatingClaims([(claim, 3)].into()));
    let states = [
        StandbyState::Idle,
        StandbyState::Running,
        StandbyState::NoAddress,
        StandbyState::Missing,
        StandbyState::Failed,
        StandbyState::OtherNetworks,
    ];
    let standbys = (0..).map(|index| format!("{index:012}")).zip(states).collect();
    let report = FailoverReport { is_docker_down: true, standbys, ..FailoverReport::default() };
    samples.body("failover-report", &report);
    let states = [TaskState::Pending, TaskState::Completed, TaskState::Stopped];
    let tasks = (0..).map(|index| format!("{index:012}")).zip(states).collect();
    let peer_tasks = [((NODE, "0123456789ab".into()), TaskState::Completed)].into();
    samples.body("failover-report-with-tasks", &FailoverReport { tasks, peer_tasks, ..report });
    let crash = Crash { exit_code: 137, is_out_of_memory: true };
    let report = FailoverReport {
        recreated: [("0123456789ab".into(), "ba9876543210".into())].into(),
        crashes: [("ba9876543210".into(), crash)].into(),
        ..FailoverReport::default()
    };
    samples.body("failover-report-with-containers", &report);
}

fn networks(samples: &mut Samples) {
    let network = NetworkBody {
        creator: NODE,
        driver: "overlay".into(),
        subnet4: Some("10.0.0.0/24".parse().unwrap()),
        subnet6: Some("fd00::/64".parse().unwrap()),
        vni: 70_000,
        encrypted: true,
        internal: false,
        nonce: [8; 16],
        plan: AddressPlan::default(),
        mode: String::new(),
    };
    samples.body("network.short", &network);
    let plan = AddressPlan {
        gateways: [[10, 0, 0, 254].into()].into(),
        ranges: ["10.0.0.128/26".parse().unwrap()].into(),
        aux: [("printer".into(), [10, 0, 0, 130].into())].into(),
    };
    samples.body("network.no-mode", &NetworkBody { plan: plan.clone(), ..network.clone() });
    let (driver, mode) = ("ipvlan".into(), "l2".into());
    samples.body("network", &NetworkBody { driver, plan, mode, ..network });
    let by_node = [("h1".into(), "eth1".into())].into();
    let settings = NetworkSettings {
        labels: [("a".into(), "b".into())].into(),
        mtu: Some(1400),
        isolated: true,
        watched: false,
        multicast: true,
        hosts: false,
        parents: Parents { everywhere: "eth0".into(), by_node, ..Parents::default() },
        routes: [("10.20.0.0/16".parse().unwrap(), "vpn".into())].into(),
        egress: vec![NODE],
        ..NetworkSettings::new(NETWORK, "app", NODE)
    };
    samples.body("network-settings", &settings);
    let mut bound = settings.clone();
    bound.parents.ids.insert("h1".into(), NODE);
    samples.body("network-settings.parent-ids", &bound);
    let ipv4_only = NetworkSettings { ipv4_only_dns: true, ..settings.clone() };
    samples.body("network-settings.ipv4-only-dns", &ipv4_only);
    let discovery = NetworkSettings {
        discovery: true,
        discovery_labels: ["x.".to_owned()].into(),
        prior_claim: Some((Hlc(3), NODE)),
        ..settings.clone()
    };
    samples.body("network-settings.discovery", &discovery);
    let allow_to = AllowList::parse(["a.example:443", "*.example", "[2001:db8::/32]:53/udp"]).ok();
    let restricted = NetworkSettings { allow_to: allow_to.clone(), ..settings.clone() };
    samples.body("network-settings.allow-to", &restricted);
    let other_flags = NetworkSettings { watched: true, multicast: false, ..settings };
    samples.body("network-settings.watched", &other_flags);
    samples.body("network-encryption", &NetworkEncryption { network: NETWORK });
    samples.body("network-removal", &NetworkRemoval { network: NETWORK });
    let policy = PolicyBody {
        network: NETWORK,
        from: "tier=web".parse().unwrap(),
        to: "db".parse().unwrap(),
        ports: [Exposed { first: 5432, last: 5433, protocol: Protocol::Tcp }].into(),
        revision: 2,
        holds: true,
        allow_to: None,
        sources: None,
    };
    samples.body("policy", &policy);
    samples.body("policy.allow-to", &PolicyBody { allow_to, ..policy.clone() });
    let sources = SourceList::parse(["192.0.2.0/24", "2001:db8::/32"]).ok();
    samples.body("policy.sources", &PolicyBody { sources, ..policy });
}

/// `tests/records/service_encoding.rs` pins the fields of a specification.
fn services(samples: &mut Samples) {
    let mut service = ServiceBody {
        id: SERVICE,
        revision: 2,
        requested_by: NODE,
        spec: ServiceSpec::new("web"),
        networks: [(NETWORK, ServiceNetwork::default())].into(),
        nodes: [NODE].into(),
        since: PriorClaims::default(),
        is_retained: false,
    };
    samples.body("service.short", &service);
    service.since.knew = Some(vec![(Hlc(7), NODE)]);
    samples.body("service.updated", &service);
    service.since.checked = Some((Hlc(8), NODE));
    service.spec.allow_from = Some([Party::Named("app".into())].into());
    service.spec.one_replica = true;
    let external = ["192.0.2.100:5432", "db.example.net:5432"];
    service.spec.external = external.map(|text| text.parse().unwrap()).into();
    samples.body("service", &service);
    let port = Exposed { first: 27_017, last: 27_017, protocol: Protocol::Tcp };
    service.spec.port_names = [("mongodb".into(), [port].into())].into();
    samples.body("service.port-names", &service);
    let mut restricted = service.clone();
    restricted.spec.allow_to = Some(AllowList::default());
    restricted.spec.sources = SourceList::parse(["192.0.2.0/24"]).ok();
    restricted.spec.port_sources.insert(SourceList::parse(["::1"]).unwrap(), [0, 2].into());
    samples.body("service.lists", &restricted);
    samples.body("service.retained", &ServiceBody { is_retained: true, ..restricted });
    let mut with_ports = service.clone();
    with_ports.spec.allow_from_ports.insert(Party::Named("backup".into()), [port].into());
    samples.body("service.allow-from-ports", &with_ports);
    let mut linking = service.clone();
    linking.spec.links = [("db".into(), "db1".into())].into();
    samples.body("service.links", &linking);
    let swarm = types::spec::SwarmService {
        stack: "Shop".into(),
        global: true,
        container_only: ["tier".into()].into(),
        container_values: [("team".into(), "a".into())].into(),
    };
    let spec = ServiceSpec { swarm: Some(swarm), ..ServiceSpec::new("web") };
    samples.body("service.swarm", &ServiceBody { spec, ..service.clone() });
    let spec = ServiceSpec { prefer_same: Some("zone".into()), ..ServiceSpec::new("web") };
    samples.body("service.prefer-same", &ServiceBody { spec, ..service.clone() });
    let mut spec = ServiceSpec { host_data: true, ..ServiceSpec::new("db") };
    spec.static_addresses.insert([10, 0, 0, 2].into());
    samples.body("service.containers", &ServiceBody { spec, ..service });
    samples.body("service-removal", &ServiceRemoval { service: SERVICE });
    samples.body("drain", &Drain { node: NODE, revision: 3, draining: true, requested_by: NODE });
    let others = [NodeId::from_bytes([0x66; 16])].into();
    samples
        .body("home", &PinnedNode { service: "db".into(), revision: 3, node: Some(NODE), others });
}

fn placement(samples: &mut Samples) {
    let labels = [("disk".into(), "ssd".into())].into();
    samples.body("node-labels", &NodeLabels { node: NODE, revision: 3, labels });
    let deployment = Deployment {
        project: "shop".into(),
        service: "db".into(),
        revision: 3,
        replicas: 2,
        nodes: [(NODE, 2)].into(),
        data: [(NODE, "/srv".into())].into(),
        replaced: [NodeId::from_bytes([0x66; 16])].into(),
        ..Deployment::default()
    };
    samples.body("deployment", &deployment);
    let task = JobTask {
        node: Some(NODE),
        slot: Some(2),
        state: TaskState::Completed,
        is_on_probation: true,
    };
    let stages = [JobStage::Attempted, JobStage::Deployed, JobStage::Superseded];
    let job_versions = Vec::from(stages.map(|stage| JobVersion {
        id: "ab-cd".into(),
        stage,
        is_current: stage == JobStage::Deployed,
        is_sidecar: stage == JobStage::Attempted,
        mode: "global-job".into(),
        tasks: [("0123456789ab".into(), task.clone())].into(),
    }));
    samples.body("deployment-with-jobs", &Deployment { job_versions, ..deployment.clone() });
    let failover = Some(Failover {
        standbys: vec![Standby { node: NODE, container: "0123456789ab".into() }],
        delay_ms: 10_000,
        receives_connections: true,
        ports: [80].into(),
        updating: true,
    });
    let [containers, replaced_containers] =
        ["123456789abc", "23456789abcd"].map(|id| [(NODE, [id.into()].into())].into());
    let deployment = Deployment { failover, containers, replaced_containers, ..deployment };
    samples.body("deployment-with-failover", &deployment);
    let with_ranks = Deployment {
        data_ranks: [("22222222".into(), 1)].into(),
        disposable: ["/cache".into()].into(),
        ..deployment.clone()
    };
    samples.body("deployment-with-data-ranks", &with_ranks);
    let unprotected = Deployment { hosts_for_failover: Some(2), ..with_ranks.clone() };
    samples.body("deployment-unprotected", &unprotected);
    let reader = Deployment { mounts_swarm_socket: true, ..deployment.clone() };
    samples.body("deployment-with-swarm-socket", &reader);
    let cleared =
        ClearedFields { replicas: 2, hosts_for_failover: Some(3), mounts_swarm_socket: true };
    let removed = Deployment { before_removal: Some(cleared), ..deployment.clone() };
    samples.body("deployment-removed", &removed);
    let with_secret =
        Deployment { stored_values: ["secret/key".into()].into(), ..deployment.clone() };
    samples.body("deployment-with-stored-values", &with_secret);
    let stated = Deployment { is_failover_stated: true, ..deployment.clone() };
    samples.body("deployment-with-stated-failover", &stated);
    let data_paths = Some([("/data".into(), "shop_data".into())].into());
    let with_paths = Deployment { data_paths, ..deployment.clone() };
    samples.body("deployment-with-data-paths", &with_paths);
    let outdated = Deployment { outdated: [NODE].into(), ..deployment.clone() };
    samples.body("deployment-outdated", &outdated);
    samples.body("deployment-unfinished", &Deployment { is_unfinished: true, ..with_ranks });
    samples.body("deployment-with-slots", &Deployment { slots: [(1, NODE)].into(), ..deployment });
    let (name, releases) = ("shop".into(), [(7, "ab".repeat(32))].into());
    let project = Project { name, revision: 3, is_swarm: true, releases, ..Project::default() };
    samples.body("project", &project);
    let [service, target, name] = ["db", "/data", "ab12"].map(String::from);
    let moved = Project {
        old_data: [(NODE, ["shop_data".into()].into())].into(),
        incomplete_data: [(NODE, ["shop_files".into()].into())].into(),
        pending_move: Some(PendingMove { from: NODE, to: NODE, services: ["db".into()].into() }),
        unclaimed_volumes: vec![UnclaimedVolume { node: NODE, service, target, name }],
        ..project
    };
    samples.body("project-with-moves", &moved);
    let unclaimed_images = [("volume".into(), "sha256:0123".into())].into();
    samples.body("project-with-unclaimed-images", &Project { unclaimed_images, ..moved.clone() });
    samples.body("project-with-pending-slot", &Project { pending_slot: Some(3), ..moved.clone() });
    let mark = LiftedMark { project: "blog".into(), revision: 2, node: NODE, name: "rows".into() };
    samples.body("project-with-lifted-marks", &Project { lifted_marks: [mark].into(), ..moved });
    let runs = [
        (RunOperation::Deploy, RunOutcome::Preparing),
        (RunOperation::Rollback, RunOutcome::Running),
        (RunOperation::Scale, RunOutcome::Succeeded),
        (RunOperation::Update, RunOutcome::Aborted),
        (RunOperation::Move, RunOutcome::RolledBack),
        (RunOperation::Deploy, RunOutcome::Failed),
    ];
    let runs = runs.map(|(operation, outcome)| Run {
        id: 9,
        operation,
        started_unix_seconds: 1_700_000_000,
        author: Some("root@h1".into()),
        source: Some(7),
        target: Some(8),
        unfinished_release: Some("ab".into()),
        outcome,
    });
    let history = RunHistory {
        project: "shop".into(),
        revision: 3,
        runs: runs.into(),
        ..RunHistory::default()
    };
    samples.body("run-history", &history);
    let unfinished_moves = [("db".into(), "overlayd volume move shop_db --to h2".into())].into();
    samples.body("run-history-with-move", &RunHistory { unfinished_moves, ..history });
}

fn cluster(samples: &mut Samples) {
    let key = key().public();
    let expires_unix_ms = 1_700_000_000_000;
    samples.body("token", &TokenBody { key, role: Role::Worker, expires_unix_ms, uses: Some(3) });
    samples.body("token-revocation", &TokenRevocation { key });
    let workers_may = "networks=7,serve,ports".parse().unwrap();
    let settings = samples.body(
        "settings",
        &Settings { revision: 2, workers_may, encrypted: true, ..Settings::default() },
    );
    let (key, value) = (settings.hash().as_bytes().to_vec(), Some(settings.bytes().to_vec()));
    samples.draft("kept", &Draft { kind: Kind::Preserved as u16, key, value });
    let workers_may = "networks=7,serve,ports,discovery".parse().unwrap();
    samples.body(
        "settings.discovery",
        &Settings { revision: 2, workers_may, encrypted: true, ..Settings::default() },
    );
    let hub = Some(HubSetting { node: NodeId::from_bytes([3; 16]), port: 7951 });
    samples.body("settings.hub", &Settings { revision: 2, hub, ..Settings::default() });
    let second_hub = Some(NODE);
    let net = "10.64.0.0/12".parse().unwrap();
    let pool = Some(PoolSetting { net, prefix: 20, owner: NODE, id: [3; 8] });
    samples.body(
        "settings.second-hub-and-pool",
        &Settings { revision: 2, hub, second_hub, pool, ..Settings::default() },
    );
    let ranges = "private,203.0.113.0/27,2001:db8::/48".parse().unwrap();
    samples.body("trust-setting", &TrustSetting { revision: 2, ranges });
    let replaced = [Hash::from_bytes([9; 32])].into();
    samples.body("name-holders", &NameHolders { claims: [HASH].into(), replaced });
    samples.body("cluster-level", &ClusterLevel { level: Level(3) });
    let retirement = Retirement {
        networks: [NETWORK].into(),
        vnis: [1 << 20].into(),
        services: [SERVICE].into(),
        nodes: [(None, [NODE].into()), (Some(self::key().public()), [NODE].into())].into(),
        revisions: [].into(),
    };
    samples.body("retirement", &retirement);
    let revisions = [([5; 16], 3)].into();
    samples.body("retirement-with-revisions", &Retirement { revisions, ..retirement });
    samples.body("retirement-ack", &RetirementAck { digest: HASH });
    let (ring, ranges) = (RingId::Addresses6(NETWORK), vec![(2, 1 << 70)]);
    samples.body("ring-base", &RingBase { ring, generation: 3, holder: NODE, ranges });
    samples.body("manifest", &Manifest { records: vec![HASH] });
    samples.body("reclaimed", &Reclamation { grants: vec![grant()] });
}
