//! Tests with several members that gossip over loopback.

mod static_addresses;
mod taken;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use allocator::{Allocator, Claim};
use api::error::Failure;
use api::types::{NetworkRequest, ServiceOnNetwork, ServiceRequest, SettingsRequest};
use desired::Unreachable;
use gossip::genesis::{self, GenesisParams};
use gossip::net::{self, Config, Identity, Socket};
use gossip::{
    AdmissionChain, AdmissionMethod, EndpointBody, EndpointId, Hlc, MacAddr, NodeKey, Record, Role,
    SealKey,
};
use requests::names::find_service;
use requests::services::list;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use overlay::kernel::Kernel;

use super::*;
use crate::cluster::joined::{HostAccess, Joined, Underlay};
use crate::cluster::locks::MemberLocks;
use crate::cluster::settings;
use crate::endpoints::name_conflicts;
use crate::networks;
use crate::rpc_server;
use crate::runtime::lifetime::MemberLifetime;
use crate::storage::pending_changes::PendingChanges;
use crate::storage::replica_addresses::ReplicaAddressStore;
use gossip::net::unix_ms;

struct Member {
    joined: Arc<Joined>,
    gossip: JoinHandle<Result<(), net::NetError>>,
    _dir: TempDir,
}

impl Member {
    async fn first() -> Self {
        let identity = identity();
        let recovery = NodeKey::from_seed([9; 32]).public();
        let params = GenesisParams::new("test", recovery, rand::random());
        let now = Hlc::from_unix_ms(unix_ms());
        let (record, _) = genesis::create(params, &identity.key, now).expect("a short name");
        let admission_chain = AdmissionChain(vec![record.clone()]);
        let first = Self::start(0, identity, admission_chain, vec![record], vec![]).await;
        first.sees(|state| state.nodes.values().all(|node| node.facts.is_some())).await;
        first
    }

    async fn lets_workers(&self, may: &str) {
        let request = SettingsRequest { workers_may: Some(may.into()), ..Default::default() };
        settings::set(&self.joined, &request).await.expect("a manager");
    }

    /// Admits and starts another member.
    async fn admit(&self, number: u8, role: Role) -> Self {
        let identity = identity();
        let gossip = &self.joined.gossip;
        let admitted = gossip.admit(identity.key.public(), role, AdmissionMethod::Approval).await;
        let admitted = admitted.expect("a manager admits");
        let contacts = vec![self.joined.advertise];
        let other =
            Self::start(number, identity, admitted.admission_chain, admitted.records, contacts)
                .await;
        other.sees(|state| state.nodes.values().all(|node| node.facts.is_some())).await;
        self.sees(|state| state.nodes.values().all(|node| node.facts.is_some())).await;
        other
    }

    async fn start(
        number: u8,
        identity: Identity,
        admission_chain: AdmissionChain,
        records: Vec<Record>,
        contacts: Vec<SocketAddr>,
    ) -> Self {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let socket = Socket::bind((Ipv4Addr::LOCALHOST, 0).into(), &identity);
        let socket = socket.expect("a free port");
        let advertise = socket.local_addr();
        let (rpc, calls) = mpsc::channel(16);
        let key = identity.key.clone();
        let config = Config {
            socket,
            identity,
            admission_chain,
            records,
            disk: dir.path().join("cluster.redb"),
            witness: dir.path().join("own-log"),
            boot: Some([1; 16]),
            name: format!("host{number}"),
            advertise,
            others: Vec::new(),
            contacts,
            version: "0.0.0".into(),
            rpc,
        };
        let lifetime = MemberLifetime::within(&CancellationToken::new());
        let (handle, gossip) =
            net::start(config, lifetime.gossip_cancel.clone()).await.expect("a good disk");
        let allocator = Arc::new(Allocator::new(handle.clone(), key));
        let joined = Arc::new(Joined {
            id: handle.id(),
            cluster: handle.state().borrow().id,
            advertise,
            other_addresses: Vec::new(),
            underlay: Underlay { address: [192, 0, 2, 1].into(), mtu: 1500, by_route: false },
            vpn_peers: watch::Sender::default(),
            trusted_peers: watch::Sender::default(),
            path_mtus: watch::Sender::default(),
            tunnel_key: watch::Sender::new(SealKey::from_bytes([7; 32])),
            hub_key: watch::Sender::new(SealKey::from_bytes([8; 32])),
            probes: watch::Sender::default(),
            probe_history: watch::Sender::default(),
            allocator: allocator.clone(),
            host: HostAccess {
                kernel: Kernel::new(dir.path()).expect("a directory"),
                events: Default::default(),
                pending: PendingChanges::new(dir.path(), dir.path()),
                replica_addresses: ReplicaAddressStore::open(dir.path(), allocator),
                local: watch::Sender::default().subscribe(),
                unreachable: watch::Sender::default().subscribe(),
                dns_upstreams: Vec::new(),
                run_dir: dir.path().to_owned(),
                docker_socket: dir.path().join("docker.sock"),
                docker_traces: Default::default(),
                shared_directory: dir.path().join("shared"),
                api_socket: dir.path().join("api.sock"),
                own_ports: Default::default(),
            },
            locks: MemberLocks::default(),
            boot_gate: Default::default(),
            lifetime,
            gossip: handle,
        });
        tokio::spawn(rpc_server::run(std::sync::Weak::new(), joined.clone(), calls));
        tokio::spawn(joined.allocator.clone().run());
        Self { joined, gossip, _dir: dir }
    }

    async fn sees(&self, condition: impl Fn(&ClusterState) -> bool) {
        let mut states = self.joined.gossip.state();
        let seen = states.wait_for(|state| condition(state));
        tokio::time::timeout(TIMEOUT, seen).await.expect("seen in time").expect("gossip runs");
    }

    /// An endpoint of this node that serves a service.
    async fn endpoint(&self, network: &str, name: &str, service: &str) {
        let state = self.joined.state();
        let network = state.find_network(network).expect("it is there").id;
        let claim = Claim { network, name: Some(name), wanted: &[] };
        let taken = self.joined.allocator.take_addresses(&claim).await.expect("a free address");
        let body = EndpointBody {
            id: EndpointId::from_bytes(rand::random()),
            network,
            name: Some(name.into()),
            aliases: Vec::new(),
            mac: MacAddr(rand::random()),
            ipv4: taken.ipv4,
            ipv6: taken.ipv6,
            labels: Default::default(),
            service: Some(service.into()),
            ports: Vec::new(),
            container: None,
        };
        self.joined.write(vec![body.draft()]).await.expect("a good disk");
    }

    async fn applied(&self, request: &ApplyRequest) -> Vec<String> {
        let answer =
            apply(self.joined.caller(), request.clone()).await.expect("nothing in the way");
        let line = |c: &api::types::Change| format!("{} {}", c.action, c.name);
        answer.changes.iter().map(line).collect()
    }

    async fn stop(self) {
        self.joined.lifetime.cancel.cancel();
        self.gossip.await.expect("no panic").expect("a good disk");
    }
}

fn identity() -> Identity {
    Identity { key: NodeKey::from_seed(rand::random()), seal: SealKey::from_bytes(rand::random()) }
}

fn shop(subnet: &str, services: &[&str]) -> ApplyRequest {
    let network = NetworkRequest {
        name: "shop_app".into(),
        subnets: vec![subnet.parse().expect("a subnet")],
        ipv6: Some(false),
        ..NetworkRequest::default()
    };
    let service = |name: &&str| ServiceRequest {
        name: (*name).into(),
        networks: [("shop_app".into(), ServiceOnNetwork::default())].into(),
        ..ServiceRequest::default()
    };
    ApplyRequest {
        project: "shop".into(),
        networks: vec![network],
        services: services.iter().map(service).collect(),
        ..ApplyRequest::default()
    }
}

fn refusal<T>(result: Result<T, Failure>) -> Failure {
    result.map(drop).expect_err("refused")
}

#[tokio::test]
async fn a_deployment_is_written_with_its_definitions_or_not_at_all() {
    let manager = Member::first().await;
    let request = |service: &str| {
        let deployment = Deployment {
            project: "shop".into(),
            service: service.into(),
            replicas: 1,
            ..Deployment::default()
        };
        ApplyRequest { deployment: Some(deployment.into()), ..shop("203.0.113.0/24", &["web"]) }
    };
    refusal(apply(manager.joined.caller(), request("no/name")).await);
    let relayed = Caller { from: NodeId::from_bytes(rand::random()), ..manager.joined.caller() };
    assert!(refusal(apply(relayed, request("web")).await).message.contains("only a manager's own"));
    manager.applied(&ApplyRequest { dry_run: true, ..request("web") }).await;
    let state = manager.joined.state();
    assert!(state.services.is_empty() && state.deployments.is_empty());

    manager.applied(&request("web")).await;
    assert!(manager.joined.state().deployment("shop", "web").is_some());
    manager.stop().await;
}

#[tokio::test]
async fn applying_twice_writes_nothing_the_second_time() {
    let manager = Member::first().await;
    let mut request = shop("203.0.113.0/24", &["web", "db"]);
    request.dry_run = true;
    let before = manager.joined.state();
    assert_eq!(manager.applied(&request).await.len(), 3);
    assert!(Arc::ptr_eq(&before, &manager.joined.state()), "a dry run writes nothing");

    request.dry_run = false;
    let created = manager.applied(&request).await;
    assert_eq!(created, ["create shop_app", "create shop_web", "create shop_db"]);
    let written = manager.joined.state();
    let mut vips: Vec<_> = written.services.values().flat_map(|s| s.body.vips()).collect();
    vips.dedup();
    assert_eq!(vips.len(), 2, "each has an address of its own");

    assert_eq!(manager.applied(&request).await, [""; 0]);
    assert!(Arc::ptr_eq(&written, &manager.joined.state()), "nothing was written");

    let removal = RemoveRequest {
        project: "shop".into(),
        services: ["web".into(), "db".into()].into(),
        networks: ["shop_app".into()].into(),
        dry_run: false,
    };
    let error = refusal(networks::remove(manager.joined.caller(), "shop_app").await);
    assert_eq!(error.message, "network shop_app has services: shop_db, shop_web");
    let answer =
        remove(manager.joined.caller(), removal.clone()).await.expect("nothing in the way");
    assert_eq!(answer.changes.len(), 3);
    let state = manager.joined.state();
    assert!(state.services.is_empty() && state.networks.is_empty());
    assert!(
        remove(manager.joined.caller(), removal).await.expect("gone already").changes.is_empty()
    );
    manager.stop().await;
}

#[tokio::test]
async fn more_services_than_addresses_are_refused_whole() {
    let manager = Member::first().await;
    // Six usable addresses, of which the first is the gateway.
    let request = shop("203.0.113.0/29", &["a", "b", "c", "d", "e", "f"]);
    let error = refusal(apply(manager.joined.caller(), request).await);
    assert_eq!(error.code, "no_space");
    assert!(
        error.message.starts_with("cannot allocate a VIP for service shop_f on network shop_app: "),
        "{error:?}"
    );
    let state = manager.joined.state();
    assert!(state.services.is_empty() && state.networks.is_empty());
    manager.stop().await;
}

#[tokio::test]
async fn a_worker_has_a_manager_do_it_and_changes_only_its_own() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    let mut request = shop("203.0.113.0/24", &["web"]);
    let error = refusal(apply(worker.joined.caller(), request.clone()).await);
    assert_eq!(error.code, "workers_may_not");
    assert!(manager.joined.state().networks.is_empty(), "nothing is half-applied");
    manager.lets_workers("networks=1,services").await;
    assert_eq!(worker.applied(&request).await, ["create shop_app", "create shop_web"]);
    let service = find_service(&worker.joined.state(), "web").expect("seen at once").clone();
    assert_eq!(service.body.requested_by, worker.joined.id);
    assert_eq!(service.written_by, manager.joined.id);
    request.services[0].local_first = true;
    assert_eq!(worker.applied(&request).await, ["update shop_web"]);
    assert_eq!(find_service(&worker.joined.state(), "web").expect("there").body.revision, 2);

    let mut others = shop("203.0.113.0/24", &["web", "db"]);
    others.services[0].local_first = true;
    assert_eq!(manager.applied(&others).await, ["create shop_db"]);
    worker.sees(|state| state.services.len() == 2).await;
    assert_eq!(refusal(remove_one(worker.joined.caller(), "db").await).code, "not_yours");
    others.services[1].local_first = true;
    assert_eq!(refusal(apply(worker.joined.caller(), others).await).code, "not_yours");
    remove_one(worker.joined.caller(), "shop_web").await.expect("its own");
    assert!(find_service(&worker.joined.state(), "web").is_err());

    manager.stop().await;
    worker.stop().await;
}

#[tokio::test]
async fn discovery_needs_a_manager() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    let mut plain = shop("203.0.113.0/24", &["web"]);
    plain.services[0].labels.insert("traefik.enable".into(), "true".into());
    manager.lets_workers("networks,services").await;
    worker.applied(&plain).await;
    let mut file = plain.clone();
    file.networks[0].discovery = Some(true);
    let refusals = async |member: &Member| {
        let discovery = Some(true);
        let new = NetworkRequest { name: "proxy".into(), discovery, ..NetworkRequest::default() };
        let update = api::types::NetworkUpdate { discovery, ..Default::default() };
        [
            refusal(networks::create(member.joined.caller(), new).await).code,
            refusal(networks::update(member.joined.caller(), "shop_app", update).await).code,
            refusal(apply(member.joined.caller(), file.clone()).await).code,
        ]
    };
    assert_eq!(refusals(&worker).await, ["workers_may_not"; 3]);

    assert_eq!(manager.applied(&file).await, ["update shop_app", "update shop_web"]);
    assert!(find_service(&manager.joined.state(), "web").expect("updated").by_manager);
    plain.services[0].labels.clear();
    assert_eq!(refusal(apply(worker.joined.caller(), plain).await).code, "not_yours");
    manager.stop().await;
    worker.stop().await;
}

#[tokio::test]
async fn a_worker_cannot_lift_lists() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    let plain = shop("203.0.113.0/24", &["web"]);
    let [mut on_network, mut on_service] = [plain.clone(), plain.clone()];
    on_network.networks[0].allow_to = Some([].into());
    on_service.services[0].sources = Some([].into());
    manager.lets_workers("networks,services").await;
    let code =
        async |file: &ApplyRequest| refusal(apply(worker.joined.caller(), file.clone()).await).code;
    assert_eq!(code(&on_network).await, "workers_may_not");

    worker.applied(&on_service).await;
    assert_eq!(manager.applied(&on_service).await, ["update shop_web"]);
    assert_eq!(code(&plain).await, "not_yours");
    manager.applied(&on_network).await;
    assert_eq!(code(&plain).await, "workers_may_not");
    manager.stop().await;
    worker.stop().await;
}

#[tokio::test]
async fn applying_a_removed_service_restores_its_count() {
    let manager = Member::first().await;
    let request = shop("203.0.113.0/24", &["web"]);
    manager.applied(&request).await;
    let failover = api::types::Failover { delay_ms: 10_000, ..Default::default() };
    // The last record is a job's.
    for (replicas, failover) in [(2, Some(failover)), (2, None), (0, None)] {
        let web = Deployment {
            project: "shop".into(),
            service: "web".into(),
            replicas,
            nodes: [(manager.joined.state().node_name(manager.joined.id), 2)].into(),
            failover,
            ..Deployment::default()
        };
        set_deployment(&manager.joined, &web).await.expect("allowed");
        remove_one(manager.joined.caller(), "web").await.expect("it exists");
        manager.applied(&request).await;
        assert_eq!(requests::deployments::list(&manager.joined.state()), [web]);
    }
    manager.stop().await;
}

#[tokio::test]
async fn only_managers_record_deployments_and_node_labels() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    manager.applied(&shop("203.0.113.0/24", &["web"])).await;
    let node = manager.joined.state().node_name(manager.joined.id);
    let web = Deployment {
        project: "shop".into(),
        service: "web".into(),
        replicas: 2,
        nodes: [(node.clone(), 2)].into(),
        data: [(node.clone(), "/srv".into())].into(),
        replaced: [node.clone()].into(),
        ..Deployment::default()
    };
    let add = [("disk".into(), "ssd".into())].into();
    let labels = api::types::NodeLabelsRequest { add, ..Default::default() };
    let label = async |by: &Member| crate::cluster::nodes::label(&by.joined, &node, &labels).await;
    let release =
        |number, digest: &str| api::types::ReleaseId { number, digest: digest.repeat(32) };
    let (dialect, releases) = (api::types::Dialect::Swarm, vec![release(1, "ab")]);
    let project = Project { name: "shop".into(), dialect, releases };
    assert_eq!(refusal(set_deployment(&worker.joined, &web).await).code, "not_a_manager");
    assert_eq!(refusal(label(&worker).await).code, "not_a_manager");
    assert_eq!(refusal(set_project(&worker.joined, &project).await).code, "not_a_manager");
    assert_eq!(label(&manager).await.expect("allowed").labels, labels.add);
    for _ in 0..2 {
        set_deployment(&manager.joined, &web).await.expect("allowed");
        assert_eq!(
            manager.joined.state().deployment("shop", "web").map(|deployment| deployment.revision),
            Some(1)
        );
    }
    set_project(&manager.joined, &project).await.expect("allowed");
    let moves = DataMoves::default();
    assert_eq!(refusal(set_moves(&worker.joined, "shop", &moves).await).code, "not_a_manager");
    let too_many = (1..=4).map(|number| release(number, "ab")).collect();
    for releases in [vec![release(1, "./")], vec![release(2, "ab"), release(2, "cd")], too_many] {
        let invalid = Project { releases, ..project.clone() };
        assert_eq!(refusal(set_project(&manager.joined, &invalid).await).code, "bad_request");
    }
    worker.sees(|state| requests::projects::list(state) == std::slice::from_ref(&project)).await;
    remove_one(manager.joined.caller(), "web").await.expect("it exists");
    let left = requests::projects::describe(&manager.joined.state(), "shop").deployments;
    assert_eq!(left, [Deployment { replicas: 0, ..web }]);
    manager.stop().await;
    worker.stop().await;
}

#[tokio::test]
async fn a_new_network_cannot_claim_an_operators_isolation() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    let file = shop("203.0.113.0/24", &[]);
    let mut forged = NetworkRequest { isolated: true, ..file.networks[0].clone() };
    forged.labels.insert(api::compose::PROJECT.into(), "shop".into());
    forged.labels.insert(requests::isolation::ISOLATED_BY.into(), "operator".into());
    networks::create(worker.joined.caller(), forged).await.expect("allowed");
    assert_eq!(manager.applied(&file).await, ["update shop_app"]);
    assert!(manager.joined.state().networks.values().all(|network| !network.settings.isolated));
    manager.stop().await;
    worker.stop().await;
}

#[tokio::test]
async fn a_worker_gets_no_further_by_other_routes_or_by_another_worker() {
    let manager = Member::first().await;
    let (owner, other) =
        (manager.admit(1, Role::Worker).await, manager.admit(2, Role::Worker).await);
    owner.applied(&shop("203.0.113.0/24", &[])).await;
    for member in [&owner, &other] {
        member.sees(|state| state.nodes.values().filter(|n| n.facts.is_some()).count() == 3).await;
    }
    let remove = Call::from(routes::remove_network);
    for (at, code) in [(&manager, "not_yours"), (&owner, "not_a_manager")] {
        let asked = remove.ask(&other.joined, at.joined.id, &("shop_app".into(),)).await;
        assert_eq!(refusal(asked).code, code);
    }
    let tokens = other.joined.caller().relay(routes::tokens, (), |_, _| true);
    assert_eq!(refusal(tokens.await).message, "unknown or malformed RPC request");
    assert_eq!(manager.joined.state().networks.len(), 1);
    for member in [manager, owner, other] {
        member.stop().await;
    }
}

#[tokio::test]
async fn a_drained_backend_says_so_and_comes_back() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    manager.applied(&shop("203.0.113.0/24", &["web"])).await;
    worker.sees(|state| !state.services.is_empty()).await;
    worker.endpoint("shop_app", "web1", "web").await;
    manager.endpoint("shop_app", "web2", "shop_web").await;
    manager.sees(|state| state.endpoints.len() == 2).await;
    worker.sees(|state| state.endpoints.len() == 2).await;

    // The manager forwards the drain to the endpoint's node.
    let drained = drain_backend(&manager.joined, "web", "web1", true).await.expect("reached");
    assert_eq!((drained.ready, drained.reason.as_deref()), (false, Some("it is drained")));
    let back = drain_backend(&manager.joined, "web", "web1", false).await.expect("reached");
    assert_eq!((back.ready, back.health.as_str()), (true, "healthy"));
    let error = refusal(drain_backend(&worker.joined, "web", "web2", true).await);
    assert_eq!(error.code, "not_yours");

    drain_node(worker.joined.caller(), "host1", true).await.expect("a worker drains itself");
    let ready = |member: &Member| list(&member.joined.state(), &Unreachable::default())[0].ready;
    assert_eq!(ready(&worker), 1);
    assert_eq!(refusal(drain_node(worker.joined.caller(), "host0", true).await).code, "not_yours");
    drain_node(manager.joined.caller(), "host1", false).await.expect("a manager puts it back");
    drain_node(manager.joined.caller(), "host1", true).await.expect("and out again");
    drain_node(manager.joined.caller(), "host1", false).await.expect("and back");
    assert_eq!(ready(&manager), 2);
    worker.stop().await;
    manager.stop().await;
}

#[tokio::test]
async fn the_first_holder_keeps_its_name_when_its_record_gets_a_later_timestamp() {
    let manager = Member::first().await;
    let joined = &manager.joined;
    tokio::spawn(name_conflicts::run(joined.clone()));
    // Once it has a peer, the task would wait for a comparison, and could miss the first holder.
    tokio::task::yield_now().await;
    let worker = manager.admit(1, Role::Worker).await;
    manager.applied(&shop("203.0.113.0/24", &[])).await;
    worker.sees(|state| !state.networks.is_empty()).await;
    manager.endpoint("shop_app", "db", "db").await;
    worker.sees(|state| state.endpoints.len() == 1).await;
    worker.endpoint("shop_app", "db", "db").await;
    manager.sees(|state| state.endpoints.len() == 2).await;

    let state = joined.state();
    let own = state.endpoints.values().find(|endpoint| endpoint.node == joined.id);
    let own = own.expect("just written");
    assert_eq!(own.conflict, None);
    let anew = EndpointBody { aliases: vec!["data".into()], ..(*own.body).clone() };
    let state = joined.write(vec![anew.draft()]).await.expect("a good disk");
    assert!(state.endpoints[&anew.id].conflict.is_some(), "by its date it is the other's");
    for member in [&manager, &worker] {
        member.sees(|state| state.endpoints[&anew.id].conflict.is_none()).await;
    }
    manager.stop().await;
    worker.stop().await;
}

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_request_or_plan_that_is_too_large_to_relay_says_what_to_do() {
    let manager = Member::first().await;
    let worker = manager.admit(1, Role::Worker).await;
    manager.lets_workers("networks=1,services").await;
    for (services, what) in [(100, "request"), (40, "response")] {
        let mut request = ApplyRequest { dry_run: true, ..shop("203.0.113.0/24", &["web"]) };
        let labels = (0..1_000).map(|n| (format!("label{n}"), "x".into())).collect();
        let web = ServiceRequest { labels, ..request.services.remove(0) };
        let named = |n| ServiceRequest { name: format!("web{n}"), ..web.clone() };
        request.services = (0..services).map(named).collect();
        let error = refusal(apply(worker.joined.caller(), request).await);
        assert!(error.message.starts_with(&format!("the {what} has ")), "{error:?}");
        assert_eq!(error.hint.as_deref(), Some("run it on a manager"));
    }
    worker.stop().await;
    manager.stop().await;
}
