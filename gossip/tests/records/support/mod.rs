//! Honest and dishonest log writers for tests of the store and the view.
#![allow(dead_code, reason = "each test file uses its part")]

pub(crate) mod three;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use gossip::genesis::{self, GenesisParams};
use gossip::{
    Admission, AdmissionMethod, Body, ClusterId, Draft, EndpointBody, EndpointId, Hash, Hlc, Kind,
    LiveSet, MacAddr, NetworkBody, NetworkId, NetworkRemoval, NetworkSettings, NodeFacts, NodeId,
    NodeKey, RangeGrantBody, Record, Removal, Replica, ReplicaConfig, RingId, Role, SealKey,
    SealPublicKey, SignedRangeGrant, Stamp, Store,
};

/// A node and the log it writes.
pub(crate) struct Writer {
    pub(crate) key: NodeKey,
    pub(crate) live: LiveSet,
    pub(crate) version: u64,
    pub(crate) tip: Option<Hash>,
    pub(crate) records: Vec<Record>,
}

impl Writer {
    pub(crate) fn new(seed: u8) -> Self {
        let key = NodeKey::from_seed([seed; 32]);
        Self { key, live: LiveSet::default(), version: 0, tip: None, records: Vec::new() }
    }

    /// The first manager of a new cluster, which has written the genesis.
    pub(crate) fn founder(seed: u8) -> (Self, ClusterId) {
        let mut writer = Self::new(seed);
        let recovery = NodeKey::from_seed([0xee; 32]).public();
        let params = GenesisParams::new("lab", recovery, [seed; 32]);
        let (record, cluster) = genesis::create(params, &writer.key, Hlc(1)).expect("a short name");
        writer.live.apply(&record);
        writer.version = 1;
        writer.tip = Some(record.hash());
        writer.records.push(record);
        (writer, cluster)
    }

    pub(crate) fn id(&self) -> NodeId {
        self.key.id()
    }

    pub(crate) fn write(&mut self, hlc: u64, draft: &Draft) -> Record {
        self.version += 1;
        let stamp = Stamp { epoch: 1, version: self.version, hlc: Hlc(hlc) };
        let record = self.live.sign(&self.key, stamp, draft).expect("short");
        self.wrote(&record);
        record
    }

    /// Appends an already signed record to the log.
    pub(crate) fn wrote(&mut self, record: &Record) {
        self.live.apply(record);
        self.version = record.version;
        if is_chained(record) {
            self.tip = Some(record.hash());
        }
        self.records.push(record.clone());
    }

    pub(crate) fn admit(&mut self, hlc: u64, node: &Writer, role: Role) -> Record {
        self.admit_via(hlc, node, role, AdmissionMethod::Approval)
    }

    pub(crate) fn admit_via(
        &mut self,
        hlc: u64,
        node: &Writer,
        role: Role,
        via: AdmissionMethod,
    ) -> Record {
        let previous = self.tip;
        self.write(hlc, &Admission { key: node.key.public(), role, via, previous }.draft())
    }

    /// Removes `node` after seeing its first `seen` records, and keeps its cluster-scoped records.
    pub(crate) fn remove(&mut self, hlc: u64, node: &Writer, seen: usize) -> Record {
        self.end(Kind::Removal, hlc, node, seen)
    }

    /// Removes or demotes `node`, as [`remove`](Self::remove) does.
    pub(crate) fn end(&mut self, kind: Kind, hlc: u64, node: &Writer, seen: usize) -> Record {
        let seen = &node.records[..seen];
        let scope = seen.iter().filter(|record| record.is_cluster_scope());
        let standing: BTreeMap<_, _> = scope.map(|record| (record.record_key(), record)).collect();
        let (own, others) = (self.id(), standing.values().filter(|record| !record.tombstone));
        for record in others.filter(|record| record.origin != own) {
            let (key, value) = (record.hash().as_bytes().to_vec(), record.bytes().to_vec());
            self.write(hlc, &Draft { kind: Kind::Preserved as u16, key, value: Some(value) });
        }
        let head = seen.last().map(|record| (record.epoch, record.version, record.hash()));
        let tips = seen.iter().rfind(|record| is_chained(record)).map(Record::hash);
        let tips = Some(tips.into_iter().collect());
        let previous = self.tip;
        let removal = Removal { node: node.id(), head, previous, tips }.draft();
        self.write(hlc, &Draft { kind: kind as u16, ..removal })
    }

    /// Signs a record for any log position, even an occupied one.
    pub(crate) fn slip_in(&self, at: (u64, u64), hlc: u64, draft: &Draft) -> Record {
        let stamp = Stamp { epoch: at.0, version: at.1, hlc: Hlc(hlc) };
        self.live.clone().sign(&self.key, stamp, draft).expect("short")
    }

    pub(crate) fn facts(&mut self, hlc: u64, name: &str) -> Record {
        self.write(hlc, &facts(name, SealKey::from_bytes([1; 32]).public()))
    }

    pub(crate) fn network(&mut self, hlc: u64, body: &NetworkBody, name: &str) {
        self.write(hlc, &body.draft());
        self.settings(hlc, body.id(), 1, name);
    }

    pub(crate) fn settings(&mut self, hlc: u64, network: NetworkId, revision: u64, name: &str) {
        let settings =
            NetworkSettings { revision, ..NetworkSettings::new(network, name, self.id()) };
        self.write(hlc, &settings.draft());
    }

    pub(crate) fn remove_network(&mut self, hlc: u64, network: NetworkId) {
        self.write(hlc, &NetworkRemoval { network }.draft());
    }

    pub(crate) fn endpoint(&mut self, hlc: u64, body: &EndpointBody) -> Record {
        self.write(hlc, &body.draft())
    }

    /// This node's replica, started from the live records of `store`.
    pub(crate) fn replica(&self, store: &Store) -> Replica {
        let records = store.logs().flat_map(|(_, log)| log.live()).cloned().collect();
        let admission_chain = store.admission_chain_of(self.id()).expect("a member");
        let config = ReplicaConfig { key: self.key.clone(), admission_chain, booted: false };
        Replica::new(config, records, Instant::now(), 0, 0).expect("a genesis")
    }

    /// A range grant of a hundred addresses from this node.
    pub(crate) fn grant(&self, to: NodeId, serial: u64) -> SignedRangeGrant {
        let body = RangeGrantBody {
            ring: RingId::Vnis,
            first: 100,
            last: 199,
            from: self.id(),
            to,
            parent: None,
            epoch: 1,
            serial,
        };
        SignedRangeGrant::sign(body, &self.key)
    }
}

fn is_chained(record: &Record) -> bool {
    record.kind < 4 || record.kind == Kind::Demotion as u16
}

pub(crate) fn facts(name: &str, seal: SealPublicKey) -> Draft {
    let facts = NodeFacts {
        name: name.to_owned(),
        advertise: ([192, 0, 2, 1], 7947).into(),
        others: Vec::new(),
        seal,
        version: "0".to_owned(),
        level: Some(gossip::Level::CURRENT),
        hub_link: None,
    };
    facts.draft()
}

pub(crate) fn network(creator: &Writer, nonce: u8) -> NetworkBody {
    NetworkBody {
        creator: creator.id(),
        driver: "overlay".to_owned(),
        subnet4: Some("10.128.0.0/24".parse().expect("a prefix")),
        subnet6: None,
        vni: (1 << 20) + u32::from(nonce),
        encrypted: false,
        internal: false,
        nonce: [nonce; 16],
        plan: Default::default(),
        mode: String::new(),
    }
}

pub(crate) fn endpoint(id: u8, network: NetworkId, name: &str) -> EndpointBody {
    EndpointBody {
        id: EndpointId::from_bytes([id; 16]),
        network,
        name: Some(name.to_owned()),
        aliases: Vec::new(),
        mac: MacAddr([id; 6]),
        ipv4: Some(Ipv4Addr::new(10, 128, 0, id)),
        ipv6: None,
        labels: Default::default(),
        service: None,
        ports: Vec::new(),
        container: None,
    }
}

/// A store with all records of `writers`. The founder must be first.
pub(crate) fn store_of(writers: &[&Writer]) -> Store {
    let records: Vec<_> = writers.iter().flat_map(|writer| &writer.records).cloned().collect();
    fill(&records)
}

/// A store of these records, the genesis first.
pub(crate) fn fill(records: &[Record]) -> Store {
    let mut store = Store::new(records[0].clone()).expect("the genesis comes first");
    for record in records {
        let _ = store.insert(record.clone());
    }
    store
}

/// Two stores of `writers`: `records` arrive early and in reverse in one, and last in the other.
pub(crate) fn in_both_orders(writers: &[&Writer], records: &[Record]) -> [Store; 2] {
    let reversed = writers.iter().flat_map(|writer| records.iter().chain(&writer.records).rev());
    let early: Vec<_> = writers[0].records[..1].iter().chain(reversed).cloned().collect();
    let logs = writers.iter().flat_map(|writer| &writer.records);
    [fill(&early), fill(&Vec::from_iter(logs.chain(records).cloned()))]
}
