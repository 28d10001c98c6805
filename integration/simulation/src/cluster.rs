//! Builds the records of a converged cluster, so that a run need not start with thousands of joins.

use std::net::Ipv4Addr;
use std::time::Instant;

use gossip::genesis::{self, GenesisParams};
use gossip::{
    AdmissionChain, AdmissionMethod, Body, ClusterLevel, Draft, EndpointBody, EndpointId, Hlc,
    Level, LiveSet, MacAddr, NetworkBody, NetworkId, NetworkSettings, NodeFacts, NodeId, NodeKey,
    Participation, Record, Replica, ReplicaConfig, Role, SealKey, Stamp,
};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::network::{HostId, address_of};
use crate::settings::Settings;

/// A host's keys, and the build that it runs.
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) key: NodeKey,
    pub(crate) seal: SealKey,
    /// Empty until the host is admitted.
    pub(crate) chain: AdmissionChain,
    pub(crate) level: Level,
}

/// The two networks of a simulated cluster.
#[derive(Clone, Copy)]
pub(crate) struct Networks {
    /// A /16, in which all hosts participate.
    pub(crate) large: NetworkId,
    /// A /26, for whose ranges the hosts compete.
    pub(crate) small: NetworkId,
}

pub(crate) struct Cluster {
    pub(crate) identities: Vec<Identity>,
    pub(crate) networks: Networks,
    /// The cluster's records, starting with the genesis record.
    pub(crate) records: Vec<Record>,
}

impl Identity {
    pub(crate) fn new(rng: &mut StdRng, level: Level) -> Self {
        let (key, seal) = (NodeKey::from_seed(rng.random()), SealKey::from_bytes(rng.random()));
        Self { node: key.id(), key, seal, chain: AdmissionChain(Vec::new()), level }
    }

    pub(crate) fn facts(&self, host: HostId) -> NodeFacts {
        NodeFacts {
            name: format!("host{host}"),
            advertise: address_of(host),
            others: Vec::new(),
            seal: self.seal.public(),
            version: "0.0.0".to_owned(),
            level: Some(self.level),
            hub_link: None,
        }
    }
}

impl Cluster {
    pub(crate) fn new(settings: &Settings, now: Instant, rng: &mut StdRng) -> Self {
        let level = |host| {
            if (1..=settings.old_nodes).contains(&host) { Level::LOWEST } else { Level::CURRENT }
        };
        let mut identities: Vec<_> =
            (0..settings.nodes).map(|host| Identity::new(rng, level(host))).collect();
        let founder = &identities[0];
        let params =
            GenesisParams::new("sim", NodeKey::from_seed(rng.random()).public(), rng.random());
        let (genesis, _) = genesis::create(params, &founder.key, Hlc::from_unix_ms(FOUNDED_MS))
            .expect("valid parameters");
        let [large, small] =
            [(0, "10.0.0.0/16"), (1, "10.1.0.0/26")].map(|(n, subnet)| NetworkBody {
                subnet4: Some(subnet.parse().expect("a subnet")),
                ..network(rng, founder.node, 0x10_0000 + n)
            });
        let networks = Networks { large: large.id(), small: small.id() };
        let mut own_drafts = |host: HostId| {
            let participation = Participation { network: networks.large };
            let mut drafts = vec![identities[host].facts(host).draft(), participation.draft()];
            if host < MANAGERS {
                let level = if settings.old_nodes == 0 { Level::CURRENT } else { Level::LOWEST };
                drafts.push(ClusterLevel { level }.draft());
            }
            if settings.burst.is_none() {
                drafts.push(endpoint(rng, networks.large, fixed_address(host)).draft());
            }
            drafts
        };

        // Write the founder's log through a `Replica`, which links the admission records.
        let admission_chain = AdmissionChain(vec![genesis.clone()]);
        let config = ReplicaConfig { key: founder.key.clone(), admission_chain, booted: false };
        let mut replica = Replica::new(config, Vec::new(), now, FOUNDED_MS, 0).expect("a genesis");
        let mut drafts = Vec::new();
        for (host, identity) in identities.iter().enumerate().skip(1) {
            let role = if host < MANAGERS { Role::Manager } else { Role::Worker };
            drafts.push(replica.admission(identity.key.public(), role, AdmissionMethod::Approval));
        }
        for (name, network) in [("large", large), ("small", small)] {
            drafts.push(NetworkSettings::new(network.id(), name, founder.node).draft());
            drafts.push(network.draft());
        }
        drafts.extend(own_drafts(0));
        let mut records = vec![genesis.clone()];
        records.extend(replica.prepare(FOUNDED_MS, drafts).expect("within the founder's quota"));
        for (host, identity) in identities.iter().enumerate().skip(1) {
            records.extend(sign_log(&identity.key, &own_drafts(host)));
        }
        for (host, identity) in identities.iter_mut().enumerate() {
            identity.chain.0.push(genesis.clone());
            identity.chain.0.extend((host > 0).then(|| records[host].clone()));
        }
        Self { identities, networks, records }
    }
}

/// A network with a random ID and no subnet.
pub(crate) fn network(rng: &mut StdRng, creator: NodeId, vni: u32) -> NetworkBody {
    NetworkBody {
        creator,
        driver: "overlay".to_owned(),
        subnet4: None,
        subnet6: None,
        vni,
        encrypted: false,
        internal: false,
        nonce: rng.random(),
        plan: Default::default(),
        mode: String::new(),
    }
}

/// An endpoint with a random ID, and a name derived from that ID.
pub(crate) fn endpoint(rng: &mut StdRng, network: NetworkId, address: Ipv4Addr) -> EndpointBody {
    let id = EndpointId::from_bytes(rng.random());
    EndpointBody {
        id,
        network,
        name: Some(format!("e{id}")),
        aliases: Vec::new(),
        mac: MacAddr(rng.random()),
        ipv4: Some(address),
        ipv6: None,
        labels: Default::default(),
        service: None,
        ports: Vec::new(),
        container: None,
    }
}

/// The nth address of the large network, for runs without the allocator.
pub(crate) fn fixed_address(n: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 2).to_bits() + (n % 65_000) as u32)
}

fn sign_log(key: &NodeKey, drafts: &[Draft]) -> Vec<Record> {
    let mut live = LiveSet::default();
    let sign = |(version, draft)| {
        let stamp =
            Stamp { epoch: 1, version, hlc: Hlc::from_unix_ms(FOUNDED_MS + 1000 + version) };
        live.sign(key, stamp, draft).expect("a short record")
    };
    (1..).zip(drafts).map(sign).collect()
}

/// The number of managers. They are the first hosts.
pub(crate) const MANAGERS: usize = 3;
/// The managers that admit and remove hosts and networks, and are never removed themselves.
pub(crate) const PERMANENT_MANAGERS: usize = MANAGERS - 1;
/// The wall clock at the start of a run, in Unix milliseconds.
pub(crate) const START_MS: u64 = FOUNDED_MS + 3_600_000;
const FOUNDED_MS: u64 = 1_700_000_000_000;
