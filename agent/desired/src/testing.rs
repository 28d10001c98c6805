//! Builds cluster states for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use gossip::service::{
    ClaimStatus, EndpointHealth, Health, HealthCheck, PriorClaims, Probe, PublishedPort, Service,
    ServiceBody, ServiceNetwork, ServiceSpec, VipClaim,
};
use gossip::{
    ClusterId, ClusterState, Endpoint, EndpointBody, EndpointId, Endpoints, Family, Genesis, Hash,
    Hlc, HostNetworks, MacAddr, Member, MemberState, Network, NetworkBody, NetworkId,
    NetworkSettings, Node, NodeFacts, NodeId, NodeKey, RangeGrant, RangeGrantBody, RemovedNode,
    RingId, Role, SealKey, ServiceId, SignedRangeGrant, Size,
};
use imbl::OrdMap;
use ipnet::IpNet;

use crate::inputs::Inputs;
use crate::local::LocalNode;

/// Changes every value of a map.
pub fn edit_all<K: Clone + Ord, V: Clone>(map: &mut OrdMap<K, V>, mut edit: impl FnMut(&mut V)) {
    for key in map.clone().keys() {
        edit(&mut map[key]);
    }
}

/// A member in the given state, with placeholders in all other fields.
pub fn member(state: MemberState) -> Member {
    Member {
        state,
        last_heard: None,
        equal: None,
        address: None,
        others: Vec::new(),
        direct: None,
        seen_as: None,
        clock_ahead_ms: None,
        outdated: None,
    }
}

/// A cluster whose first node is its first manager; node `n` is called `host<n>` and is at
/// `192.0.2.<n + 1>`.
pub struct Cluster {
    /// The cluster state, which tests may modify.
    pub state: ClusterState,
    /// The keys of its nodes, in their order.
    pub keys: Vec<NodeKey>,
    made: u64,
}

impl Cluster {
    /// A cluster of `nodes` nodes, without networks.
    pub fn new(nodes: u8) -> Self {
        let keys: Vec<_> = (0..nodes).map(|n| NodeKey::from_seed([n + 1; 32])).collect();
        let genesis = Genesis {
            name: "test".into(),
            manager: keys[0].public(),
            recovery: NodeKey::from_seed([0xff; 32]).public(),
            underlay: Family::V4,
            vxlan_port: 7948,
            wireguard_port: 7949,
            encrypted_port: 7950,
            pool4: "10.128.0.0/9".parse().expect("a pool"),
            pool4_prefix: 24,
            ula: "fd12:3456:789a::/48".parse().expect("a prefix"),
            vni_offset: 0x20_0000,
            nonce: [0; 16],
        };
        let mut state = ClusterState::empty(ClusterId::from_bytes([1; 32]), genesis);
        for (n, key) in keys.iter().enumerate() {
            let facts = NodeFacts {
                name: format!("host{n}"),
                advertise: format!("192.0.2.{}:7947", n + 1).parse().expect("an address"),
                others: Vec::new(),
                seal: SealKey::from_bytes([n as u8; 32]).public(),
                version: "0.1.0".into(),
                level: Some(gossip::Level::CURRENT),
                hub_link: None,
            };
            let node = Node {
                id: key.id(),
                key: key.public(),
                role: if n < 2 { Role::Manager } else { Role::Worker },
                epoch: 1,
                admitted_by: None,
                admitted: Hlc(n as u64),
                demoted_by: BTreeSet::new(),
                facts: Some(facts),
                host_networks: HostNetworks::default(),
                tunnel: None,
                lease: None,
                participations: BTreeSet::new(),
                reports: Default::default(),
                promise: None,
                acknowledged: None,
                written: Size::default(),
                share: Role::Worker.share(),
            };
            state.nodes.insert(key.id(), node);
        }
        Self { state, keys, made: 0 }
    }

    /// The id of node `n`.
    pub fn node(&self, n: usize) -> NodeId {
        self.keys[n].id()
    }

    /// The host-local state of node 0, without networks or endpoints.
    pub fn local_node(&self) -> LocalNode {
        LocalNode {
            id: self.node(0),
            underlay: [192, 0, 2, 1].into(),
            by_route: false,
            vpn_peers: BTreeMap::new(),
            trusted_peers: Default::default(),
            listening: Default::default(),
            gossip: 7947,
            tunnel: overlay::Secret([7; 32]),
            hub_key: overlay::Secret([8; 32]),
            wireguard_in_kernel: false,
            underlay_mtu: 1500,
            paths: Arc::default(),
            persisted: Default::default(),
            interfaces: BTreeMap::new(),
            parents: BTreeMap::new(),
            ipv6: true,
            forwarding: Default::default(),
            routing: Default::default(),
            dns_ttl: 5,
            counts_flows: false,
            fast_path: false,
            dns_upstreams: Vec::new(),
            dns_listen: None,
        }
    }

    /// A network with these subnets, separated by commas, created by node `creator`.
    pub fn network(&mut self, creator: usize, name: &str, subnets: &str) -> NetworkId {
        let subnets: Vec<IpNet> =
            subnets.split(',').map(|s| s.parse().expect("a subnet")).collect();
        let vni = 0x20_0000 + self.next() as u32;
        let body = NetworkBody {
            creator: self.node(creator),
            driver: "overlay".into(),
            subnet4: subnets
                .iter()
                .find_map(|s| if let IpNet::V4(s) = s { Some(*s) } else { None }),
            subnet6: subnets
                .iter()
                .find_map(|s| if let IpNet::V6(s) = s { Some(*s) } else { None }),
            vni,
            encrypted: false,
            internal: false,
            nonce: [0; 16],
            plan: Default::default(),
            mode: String::new(),
        };
        let id = body.id();
        let settings = NetworkSettings::new(id, name, self.node(creator));
        let claimed = (Hlc(self.next()), self.node(creator));
        let network = Network {
            id,
            body,
            settings,
            claimed,
            conflict: None,
            created: claimed,
            vni_conflict: None,
            encrypted_later: false,
            removing: false,
        };
        self.state.networks.insert(id, network);
        self.state.vnis.insert(vni);
        id
    }

    /// Mutable access to an endpoint.
    pub fn edit(&mut self, id: EndpointId) -> Edit<'_, Endpoint> {
        let part = self.state.endpoints[&id].clone();
        Edit { all: &mut self.state.endpoints, id, part, put: |endpoint, new| *endpoint = new }
    }

    /// Mutable access to an endpoint's record.
    pub fn body(&mut self, id: EndpointId) -> Edit<'_, EndpointBody> {
        let part = (*self.state.endpoints[&id].body).clone();
        Edit { all: &mut self.state.endpoints, id, part, put: |e, body| e.body = body.into() }
    }

    /// The inputs of a host that has no verified peer addresses and no unreachable peers.
    pub fn inputs(&self, local: LocalNode) -> Inputs {
        let state = Arc::new(self.state.clone());
        Inputs {
            state,
            peers: crate::Peers::new(),
            direct: Default::default(),
            plain: Default::default(),
            through_nat: Default::default(),
            unreachable: Arc::default(),
            local,
        }
    }

    /// An endpoint with these addresses, separated by commas, on node `n`, which takes part in the
    /// network from then on.
    pub fn endpoint(
        &mut self,
        n: usize,
        network: NetworkId,
        name: &str,
        addresses: &str,
    ) -> EndpointId {
        let made = self.next();
        let mut ipv4 = None;
        let mut ipv6 = None;
        for address in addresses.split(',') {
            match address.parse().expect("an address") {
                IpAddr::V4(address) => ipv4 = Some(address),
                IpAddr::V6(address) => ipv6 = Some(address),
            }
        }
        let id = EndpointId::from_bytes([made as u8; 16]);
        let body = EndpointBody {
            id,
            network,
            name: Some(name.into()),
            aliases: Vec::new(),
            mac: MacAddr([2, 0, 0, 0, 0, made as u8]),
            ipv4,
            ipv6,
            labels: BTreeMap::new(),
            service: None,
            ports: Vec::new(),
            container: None,
        };
        let node = self.node(n);
        let endpoint = Endpoint {
            node,
            body: body.into(),
            claimed: (Hlc(made), node),
            first_for: BTreeSet::new(),
            replaced_for: BTreeSet::new(),
            conflict: None,
        };
        self.state.endpoints.insert(endpoint);
        let member = self.state.nodes.get_mut(&node).expect("one of ours");
        member.participations.insert(network);
        id
    }

    /// A service with these virtual addresses, separated by commas, written by node `n`.
    pub fn service(&mut self, n: usize, network: NetworkId, name: &str, vips: &str) -> ServiceId {
        let made = self.next();
        let id = ServiceId::from_bytes([made as u8; 16]);
        let node = self.node(n);
        let claimed = (Hlc(made), node);
        let body = ServiceBody {
            id,
            revision: 1,
            requested_by: node,
            spec: ServiceSpec::new(name),
            networks: [(network, ServiceNetwork::default())].into(),
            nodes: BTreeSet::new(),
            since: PriorClaims::default(),
            is_retained: false,
        };
        let service = Service {
            id,
            body,
            written_by: node,
            by_manager: true,
            pin: None,
            claimed,
            checked: claimed,
            conflict: None,
            names: BTreeMap::new(),
            ports: Vec::new(),
            vips: Vec::new(),
            overruled: Default::default(),
            shares_name_on: Default::default(),
            records: Vec::new(),
        };
        self.state.services.insert(id, service);
        for vip in vips.split(',') {
            self.state_vip(n, id, network, vip);
        }
        id
    }

    /// The deployment of the service `web` in the project `shop`, which is empty at first.
    pub fn deployment(&mut self) -> &mut gossip::Deployment {
        let project = "shop".to_owned();
        let service = "web".to_owned();
        let entry = self.state.deployments.entry(gossip::Deployment::key_of(&project, &service));
        entry.or_insert(gossip::Deployment { project, service, ..Default::default() })
    }

    /// Labels an endpoint as a container that `overlayd up` started for that deployment.
    pub fn label_as_deployed(&mut self, id: EndpointId) {
        use api::compose::{PROJECT, SERVICE, STARTED_BY_UP};
        for (key, value) in [(PROJECT, "shop"), (SERVICE, "Web"), (STARTED_BY_UP, "true")] {
            self.body(id).labels.insert(key.into(), value.into());
        }
    }

    /// Publishes these ports for a service, without conflicts.
    pub fn publish(&mut self, service: ServiceId, ports: Vec<PublishedPort>) {
        let service = self.state.services.get_mut(&service).expect("made before");
        let at = service.claimed;
        service.ports = ports.iter().map(|_| ClaimStatus { at, conflict: None }).collect();
        service.body.spec.ports = ports;
    }

    /// Adds a claim by node `n` to a service's VIP.
    pub fn state_vip(&mut self, n: usize, service: ServiceId, network: NetworkId, vip: &str) {
        let at = (Hlc(self.next()), self.node(n));
        let address: IpAddr = vip.parse().expect("an address");
        let service = self.state.services.get_mut(&service).expect("made");
        let on = service.body.networks.get_mut(&network).expect("made");
        match address {
            IpAddr::V4(address) => on.vip4 = Some(address),
            IpAddr::V6(address) => on.vip6 = Some(address),
        }
        service.vips.push(VipClaim { network, address, at });
    }

    /// Adds a grant of IPv4 addresses from the ring's root range.
    pub fn grant(
        &mut self,
        from: usize,
        to: usize,
        network: NetworkId,
        span: (u128, u128),
    ) -> Hash {
        self.grant_in_ring(RingId::Addresses4(network), from, to, span, None)
    }

    /// Adds a grant that its recipient has copied. Without `parent`, it comes from the ring's root
    /// range.
    pub fn grant_in_ring(
        &mut self,
        ring: RingId,
        from: usize,
        to: usize,
        (first, last): (u128, u128),
        parent: Option<Hash>,
    ) -> Hash {
        let id = self.sign_grant(ring, from, to, (first, last), parent);
        let signed = self.state.range_grants[&id].signed.clone();
        self.hold(to, signed)
    }

    /// Adds a grant that its recipient has not copied yet.
    pub fn sign_grant(
        &mut self,
        ring: RingId,
        from: usize,
        to: usize,
        (first, last): (u128, u128),
        parent: Option<Hash>,
    ) -> Hash {
        let serial = self.next();
        let to = self.node(to);
        let from_id = self.node(from);
        let grant =
            RangeGrantBody { ring, first, last, from: from_id, to, parent, epoch: 1, serial };
        self.hold(from, SignedRangeGrant::sign(grant, &self.keys[from]))
    }

    /// Removes a node and its endpoints.
    pub fn remove(&mut self, n: usize) {
        let id = self.node(n);
        let node = self.state.nodes.remove(&id).expect("a member");
        let own = self.state.endpoints.values().filter(|endpoint| endpoint.node == id);
        for endpoint in own.map(|endpoint| endpoint.body.id).collect::<Vec<_>>() {
            self.state.endpoints.remove(&endpoint);
        }
        let name = node.facts.map(|facts| facts.name);
        let by = self.state.managers().map(|manager| manager.id).take(1).collect();
        let removed = RemovedNode { key: Some(node.key), name, by, is_settled: true };
        self.state.removed.insert(id, removed);
    }

    /// Adds a grant to the log of node `n`.
    pub fn hold(&mut self, n: usize, signed: SignedRangeGrant) -> Hash {
        let id = signed.id();
        let node = self.node(n);
        let grant = RangeGrant { signed, logs: BTreeSet::new() };
        self.state.range_grants.entry(id).or_insert(grant).logs.insert(node);
        id
    }

    fn next(&mut self) -> u64 {
        self.made += 1;
        self.made
    }
}

/// Some part of an endpoint, which is written back when this is dropped.
pub struct Edit<'a, T: Clone> {
    all: &'a mut Endpoints,
    id: EndpointId,
    part: T,
    put: fn(&mut Endpoint, T),
}

impl<T: Clone> Deref for Edit<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.part
    }
}

impl<T: Clone> DerefMut for Edit<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.part
    }
}

impl<T: Clone> Drop for Edit<'_, T> {
    fn drop(&mut self) {
        let mut endpoint = self.all.remove(&self.id).expect("made before");
        (self.put)(&mut endpoint, self.part.clone());
        self.all.insert(endpoint);
    }
}

/// A check that runs every second, and fails after three attempts.
pub fn health_check(probe: Probe) -> HealthCheck {
    HealthCheck {
        probe,
        interval_ms: 1_000,
        timeout_ms: 1_000,
        retries: 3,
        start_period_ms: 0,
        start_interval_ms: 1_000,
    }
}

/// The health record of an endpoint that is not draining.
pub fn health_record(endpoint: EndpointId, health: Health) -> EndpointHealth {
    EndpointHealth {
        endpoint,
        health,
        draining: false,
        since_unix_ms: 1,
        output: String::new(),
        never_passed: false,
    }
}
