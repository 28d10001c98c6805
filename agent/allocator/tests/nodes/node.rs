//! A gossip member with an allocator, listening on loopback.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allocator::{AddressError, Addresses, Allocator, Claim, SubnetRequest};
use desired::addresses::{Rings, vips_on};
use gossip::genesis::{self, GenesisParams};
use gossip::net::rpc::{Request, Response, SpaceRefusal};
use gossip::net::{self, Config, Handle, Identity, RpcCall, Socket};
use gossip::service::{PriorClaims, ServiceBody, ServiceNetwork, ServiceSpec};
use gossip::{
    AdmissionChain, AdmissionMethod, Body as _, ClusterState, EndpointBody, EndpointId, Hlc,
    MacAddr, NetworkBody, NetworkId, NetworkSettings, NodeId, NodeKey, Record, RingId, Role,
    SealKey, ServiceId,
};
use ipnet::Ipv4Net;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(super) struct Node {
    pub(super) gossip: Handle,
    pub(super) key: NodeKey,
    pub(super) addresses: Arc<Allocator>,
    pub(super) advertise: SocketAddr,
    cancel: CancellationToken,
    task: JoinHandle<Result<(), net::NetError>>,
    pub(super) keeps_up: JoinHandle<Option<()>>,
    /// How many of the next calls get no response.
    pub(super) calls_to_drop: Arc<AtomicUsize>,
    /// How many requests it has refused for lack of a free range.
    pub(super) refusals: watch::Sender<usize>,
    _dir: TempDir,
}

impl Node {
    pub(super) async fn first() -> Self {
        let identity = identity();
        let recovery = NodeKey::from_seed([9; 32]).public();
        let params = GenesisParams::new("test", recovery, rand::random());
        let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
        let now = Hlc::from_unix_ms(since.as_millis() as u64);
        let (record, _) = genesis::create(params, &identity.key, now).expect("a short name");
        Self::start(0, identity, AdmissionChain(vec![record.clone()]), vec![record], vec![]).await
    }

    /// Another member, admitted by this one.
    pub(super) async fn admit(&self, number: u8, role: Role) -> Self {
        let identity = identity();
        let admitted =
            self.gossip.admit(identity.key.public(), role, AdmissionMethod::Approval).await;
        let admitted = admitted.expect("a manager admits");
        let contacts = vec![self.advertise];
        Self::start(number, identity, admitted.admission_chain, admitted.records, contacts).await
    }

    pub(super) async fn start(
        number: u8,
        identity: Identity,
        admission_chain: AdmissionChain,
        records: Vec<Record>,
        contacts: Vec<SocketAddr>,
    ) -> Self {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let listen = (Ipv4Addr::LOCALHOST, 0).into();
        let socket = Socket::bind(listen, &identity).expect("a free port");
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
        let cancel = CancellationToken::new();
        let (gossip, task) =
            net::start(config, cancel.clone()).await.expect("the record is written");
        let addresses = Arc::new(Allocator::new(gossip.clone(), key.clone()));
        let (calls_to_drop, refusals) = (Arc::<AtomicUsize>::default(), watch::Sender::new(0));
        tokio::spawn(serve(addresses.clone(), calls, calls_to_drop.clone(), refusals.clone()));
        let keeps_up =
            tokio::spawn(cancel.clone().run_until_cancelled_owned(addresses.clone().run()));
        Self {
            gossip,
            key,
            addresses,
            advertise,
            cancel,
            task,
            keeps_up,
            calls_to_drop,
            refusals,
            _dir: dir,
        }
    }

    pub(super) async fn stop(self) {
        self.cancel.cancel();
        self.task.await.expect("no panic").expect("the record is written");
    }

    pub(super) fn id(&self) -> NodeId {
        self.gossip.id()
    }

    pub(super) fn state(&self) -> Arc<ClusterState> {
        self.gossip.state().borrow().clone()
    }

    pub(super) async fn sees(&self, what: &str, condition: impl Fn(&ClusterState) -> bool) {
        let mut states = self.gossip.state();
        let seen = async {
            loop {
                // Release the borrow first, because a condition may borrow the state again.
                let state = states.borrow_and_update().clone();
                if condition(&state) {
                    return;
                }
                states.changed().await.expect("gossip runs");
            }
        };
        assert!(timeout(TIMEOUT, seen).await.is_ok(), "in vain: {what}");
    }

    /// Creates a network and shares it with another manager.
    pub(super) async fn network(&self, name: &str, subnet4: &str) -> NetworkId {
        let numbers =
            self.addresses.take_numbers(&SubnetRequest::default()).await.expect("free numbers");
        let body = NetworkBody {
            creator: self.id(),
            driver: "overlay".into(),
            subnet4: Some(subnet4.parse::<Ipv4Net>().expect("a subnet")),
            subnet6: None,
            vni: numbers.vni,
            encrypted: false,
            internal: false,
            nonce: rand::random(),
            plan: Default::default(),
            mode: String::new(),
        };
        let network = body.id();
        let settings = NetworkSettings::new(network, name, self.id());
        self.gossip
            .write(vec![body.draft(), settings.draft()])
            .await
            .expect("the record is written");
        self.addresses.share_new_network(network).await.expect("the record is written");
        network
    }

    pub(super) async fn take(
        &self,
        network: NetworkId,
        wanted: &[IpAddr],
    ) -> Result<Addresses, AddressError> {
        let name = None;
        self.addresses.take_addresses(&Claim { network, name, wanted }).await
    }

    /// Takes an address and writes the endpoint's record.
    pub(super) async fn attach(
        &self,
        network: NetworkId,
        wanted: &[IpAddr],
    ) -> Result<Ipv4Addr, AddressError> {
        let taken = self.take(network, wanted).await?;
        let body = endpoint(network, &taken);
        self.gossip.write(vec![body.draft()]).await.expect("the record is written");
        Ok(taken.ipv4.expect("an IPv4 network"))
    }

    /// Attaches and detaches `count` endpoints, one after the other.
    pub(super) async fn run_jobs(&self, network: NetworkId, count: u128) {
        for _ in 0..count {
            let address = self.attach(network, &[]).await.expect("free");
            // A failed allocation makes the allocator observe the current records.
            let observe = [IpAddr::from(Ipv4Addr::UNSPECIFIED)];
            self.take(network, &observe).await.expect_err("outside the subnet");
            let state = self.state();
            let job = state.endpoints.values().find(|job| job.body.ipv4 == Some(address));
            let tombstone = job.expect("its record").body.tombstone();
            self.gossip.write(vec![tombstone]).await.expect("the record is written");
        }
    }

    /// The number of its addresses on a network that no record uses.
    pub(super) fn free(&self, network: NetworkId) -> u128 {
        let state = self.state();
        let space = Rings::new(&state).space(RingId::Addresses4(network)).expect("a ring");
        let own = space.owners(&state).into_iter().find(|(owner, _)| *owner == self.id());
        own.map_or(0, |(_, free)| free)
    }

    /// Takes a virtual address and writes the service.
    pub(super) async fn serve(
        &self,
        network: NetworkId,
        name: &str,
        wanted: &[IpAddr],
    ) -> Result<(ServiceId, Ipv4Addr), AddressError> {
        let taken = self.addresses.take_vips(network, &[(name, wanted)], &Default::default()).await;
        let taken = taken.map_err(|(_, error)| error)?.remove(0);
        let vips = ServiceNetwork { vip4: taken.ipv4, ..ServiceNetwork::default() };
        let body = ServiceBody {
            id: ServiceId::from_bytes(rand::random()),
            revision: 1,
            requested_by: self.id(),
            spec: ServiceSpec::new(name),
            networks: [(network, vips)].into(),
            nodes: BTreeSet::new(),
            since: PriorClaims::default(),
            is_retained: false,
        };
        self.gossip.write(vec![body.draft()]).await.expect("the record is written");
        Ok((body.id, taken.ipv4.expect("an IPv4 network")))
    }

    /// The numbers of valid and invalid VIP claims on a network.
    pub(super) fn vips(&self, network: NetworkId) -> (usize, usize) {
        let state = self.state();
        let claims = vips_on(&state, &Rings::new(&state), &state.networks[&network]);
        let held = claims.values().filter(|claim_state| claim_state.is_valid()).count();
        (held, claims.len() - held)
    }

    /// The number of indices that this node owns in a ring, or 0 if it does not know the ring yet.
    pub(super) fn owned(&self, ring: RingId) -> u128 {
        let state = self.state();
        let Some(space) = Rings::new(&state).space(ring) else { return 0 };
        let holder = ipam::Holder(*self.id().as_bytes());
        space.ring.spans_of(holder).map(|segment| segment.span.count()).sum()
    }
}

pub(super) fn endpoint(network: NetworkId, taken: &Addresses) -> EndpointBody {
    EndpointBody {
        id: EndpointId::from_bytes(rand::random()),
        network,
        name: None,
        aliases: Vec::new(),
        mac: MacAddr(rand::random()),
        ipv4: taken.ipv4,
        ipv6: taken.ipv6,
        labels: Default::default(),
        service: None,
        ports: Vec::new(),
        container: None,
    }
}

pub(super) fn identity() -> Identity {
    let key = NodeKey::from_seed(rand::random());
    Identity { key, seal: SealKey::from_bytes(rand::random()) }
}

async fn serve(
    addresses: Arc<Allocator>,
    mut calls: mpsc::Receiver<RpcCall>,
    calls_to_drop: Arc<AtomicUsize>,
    refusals: watch::Sender<usize>,
) {
    while let Some(call) = calls.recv().await {
        if calls_to_drop.load(Ordering::Relaxed) > 0 {
            calls_to_drop.fetch_sub(1, Ordering::Relaxed);
            continue;
        }
        let (addresses, refusals) = (addresses.clone(), refusals.clone());
        tokio::spawn(async move {
            let answer = match Request::decode(&call.request) {
                Ok(Request::Space(wish)) => {
                    let answer = addresses.answer(call.from, &wish).await;
                    let is_refused = answer == Err(SpaceRefusal::NothingFree);
                    refusals.send_modify(|count| *count += usize::from(is_refused));
                    Response::Space(answer)
                }
                Ok(Request::Command(_)) | Err(_) => Response::Unknown,
            };
            let _ = call.reply.send(answer.encode());
        });
    }
}

/// Two managers and two workers.
pub(super) async fn cluster() -> [Node; 4] {
    let first = Node::first().await;
    let second = first.admit(1, Role::Manager).await;
    let workers = [first.admit(2, Role::Worker).await, first.admit(3, Role::Worker).await];
    let [third, fourth] = workers;
    let nodes = [first, second, third, fourth];
    for node in &nodes {
        let facts = |s: &ClusterState| s.nodes.values().filter(|n| n.facts.is_some()).count();
        node.sees("every member", |state| facts(state) == nodes.len()).await;
    }
    nodes
}

/// The deadline for a change to arrive by gossip.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
