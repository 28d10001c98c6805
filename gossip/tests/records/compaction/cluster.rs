//! Replicas that synchronise only when a test says so, and short-lived workers that are just a key
//! and a log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use gossip::genesis::{self, GenesisParams};
use gossip::service::{ServiceBody, ServiceRemoval};
use gossip::trust::MembershipStatus;
use gossip::*;

use crate::support::three::service;

pub(super) type Disk = BTreeMap<(NodeId, RecordKey), Record>;

pub(super) struct Host {
    pub(super) key: NodeKey,
    pub(super) admission_chain: AdmissionChain,
    pub(super) disk: Disk,
    pub(super) replica: Replica,
}

pub(crate) struct Cluster {
    pub(super) hosts: Vec<Host>,
    /// Every record that was ever written.
    pub(super) written: Vec<Record>,
    /// The admission chains of the short-lived workers.
    pub(super) departed: Vec<AdmissionChain>,
    pub(super) via: AdmissionMethod,
    pub(super) now: Instant,
    counter: u64,
}

pub(super) fn recovery_key() -> NodeKey {
    NodeKey::from_seed([0xee; 32])
}

impl Cluster {
    /// A cluster in which host 0 has admitted one host for each of `roles`.
    pub(crate) fn new(roles: &[Role]) -> Self {
        let (hosts, written, departed) = Default::default();
        let (via, now) = (AdmissionMethod::Approval, Instant::now());
        let mut cluster = Self { hosts, written, departed, via, now, counter: 0 };
        let key = cluster.key();
        let params = GenesisParams::new("lab", recovery_key().public(), [1; 32]);
        let (record, _) = genesis::create(params, &key, Hlc(1)).expect("a short name");
        cluster.written.push(record.clone());
        cluster.add(key, AdmissionChain(vec![record]), Disk::new());
        for role in roles {
            cluster.join(0, *role);
        }
        cluster.settle_all();
        cluster
    }

    /// Host `by` admits a new host, which starts with a copy of `by`'s disk.
    pub(super) fn join(&mut self, by: usize, role: Role) -> usize {
        self.join_with(by, role, self.hosts[by].disk.clone())
    }

    /// Host `by` admits a new host, which starts with `disk` and its admission chain.
    pub(super) fn join_with(&mut self, by: usize, role: Role, disk: Disk) -> usize {
        let (key, via) = (self.key(), AdmissionMethod::Approval);
        self.write(by, vec![self.hosts[by].replica.admission(key.public(), role, via)]);
        let admission_chain = self.store(by).admission_chain_of(key.id()).expect("just admitted");
        self.add(key, admission_chain, disk)
    }

    fn add(&mut self, key: NodeKey, admission_chain: AdmissionChain, mut disk: Disk) -> usize {
        persist(&mut disk, admission_chain.0.clone());
        let replica = self.replica(&key, &admission_chain, &disk, false);
        self.hosts.push(Host { key, admission_chain, disk, replica });
        let host = self.hosts.len() - 1;
        self.write(host, vec![facts()]);
        host
    }

    fn replica(&self, key: &NodeKey, chain: &AdmissionChain, disk: &Disk, booted: bool) -> Replica {
        let config = ReplicaConfig { key: key.clone(), admission_chain: chain.clone(), booted };
        let records = disk.values().cloned().collect();
        Replica::new(config, records, self.now, self.counter, 1).expect("a valid chain")
    }

    /// Starts a host again from `disk`.
    pub(super) fn restart(&mut self, host: usize, disk: Disk, booted: bool) {
        let Host { key, admission_chain, .. } = &self.hosts[host];
        let replica = self.replica(key, admission_chain, &disk, booted);
        (self.hosts[host].replica, self.hosts[host].disk) = (replica, disk);
        self.drain(host);
    }

    pub(super) fn tick(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn key(&mut self) -> NodeKey {
        NodeKey::from_seed(*Hash::of(&[&self.tick().to_le_bytes()]).as_bytes())
    }

    pub(crate) fn id(&self, host: usize) -> NodeId {
        self.hosts[host].key.id()
    }

    pub(super) fn store(&self, host: usize) -> &Store {
        self.hosts[host].replica.store()
    }

    pub(crate) fn state(&mut self, host: usize) -> std::sync::Arc<ClusterState> {
        self.hosts[host].replica.state()
    }

    pub(crate) fn write(&mut self, host: usize, drafts: Vec<Draft>) -> Vec<Record> {
        let unix_ms = self.tick();
        self.state(host);
        let Host { replica, disk, .. } = &mut self.hosts[host];
        let records = replica.prepare(unix_ms, drafts).expect("it may write");
        persist(disk, records.clone());
        replica.commit(self.now, records.clone());
        self.written.extend(records.clone());
        self.drain(host);
        records
    }

    /// Applies a host's events to its disk, and returns what it wants to send.
    fn drain(&mut self, host: usize) -> Vec<Transmit> {
        let Host { replica, disk, .. } = &mut self.hosts[host];
        while let Some(event) = replica.poll_event() {
            match event {
                ReplicaEvent::Persist(records) => persist(disk, records),
                ReplicaEvent::Forget(keys) => keys.iter().for_each(|key| drop(disk.remove(key))),
                _ => {}
            }
        }
        std::iter::from_fn(|| replica.poll_transmit()).collect()
    }

    pub(super) fn push(&mut self, from: NodeId, to: usize, records: Vec<Record>) {
        self.hosts[to].replica.handle_push(self.now, self.counter, from, records);
        self.drain(to);
    }

    /// What `host` answers to a handshake with this admission chain.
    pub(super) fn status(&mut self, host: usize, chain: &AdmissionChain) -> MembershipStatus {
        chain.verify().expect("a valid chain").membership_status(&self.state(host))
    }

    /// One round of anti-entropy, in which `host` fetches from `peer`.
    pub(super) fn pull(&mut self, host: usize, peer: usize) {
        let (now, unix_ms, ids) = (self.now, self.counter, [self.id(host), self.id(peer)]);
        for (to, from) in [(host, peer), (peer, host)] {
            if !self.hosts[to].replica.is_peer(self.hosts[from].key.id()) {
                let chain = self.hosts[from].admission_chain.clone();
                self.hosts[to].replica.learn(now, unix_ms, chain);
                self.drain(to);
            }
        }
        self.hosts[host].replica.accepted(ids[1]);
        self.hosts[host].replica.sync_with(now, ids[1]);
        let mut queue = self.drain(host);
        while let Some(Transmit { to, what }) = queue.pop() {
            match what {
                Payload::Request(request) if to == ids[1] => {
                    let reply = self.hosts[peer].replica.handle_request(now, ids[0], request);
                    let reply = SyncReply::decode(&reply.encode()).expect("a reply within bounds");
                    self.hosts[host].replica.handle_reply(now, unix_ms, to, reply);
                    queue.extend(self.drain(host));
                }
                Payload::Request(_) => self.hosts[host].replica.handle_failed(now, to),
                Payload::Push(records) if to == ids[1] => self.push(ids[0], peer, records),
                _ => {}
            }
        }
        assert_eq!(self.hosts[host].replica.faults(), &BTreeMap::new());
    }

    /// Writes the records that the driver and the allocator write automatically. Returns whether
    /// there were any.
    pub(super) fn upkeep(&mut self, host: usize) -> bool {
        let state = self.state(host);
        let replica = &mut self.hosts[host].replica;
        let Some(node) = state.nodes.get(&replica.node()) else { return false };
        if replica.own_log() == OwnLog::Asking {
            return false;
        }
        let mut drafts = replica.due(|_| Vec::new());
        drafts.extend(replica.level_due());
        drafts.extend(replica.must_write().then(facts));
        let successor = state.managers().next().map_or(node.id, |manager| manager.id);
        let promise = ReclaimPromise { removed: state.removed_digest(), successor };
        if !state.removed.is_empty() && node.promise.as_ref() != Some(&promise) {
            drafts.push(promise.draft());
        }
        !drafts.is_empty() && !self.write(host, drafts).is_empty()
    }

    /// Lets `hosts` write and synchronise until they store the same records and have nothing more
    /// to write.
    #[track_caller]
    pub(super) fn settle(&mut self, hosts: &[usize]) {
        for _ in 0..500 {
            let mut is_busy = false;
            for host in hosts {
                hosts.iter().filter(|peer| *peer != host).for_each(|peer| self.pull(*host, *peer));
                is_busy |= self.upkeep(*host);
            }
            let digests: BTreeSet<_> =
                hosts.iter().map(|host| self.store(*host).digest()).collect();
            if !is_busy && digests.len() == 1 {
                return;
            }
        }
        panic!("hosts {hosts:?} do not converge");
    }

    #[track_caller]
    pub(crate) fn settle_all(&mut self) {
        self.settle(&(0..self.hosts.len()).collect::<Vec<_>>());
    }

    pub(super) fn remove(&mut self, by: usize, node: NodeId) {
        self.state(by);
        self.write(by, self.hosts[by].replica.removal(node));
    }

    /// The id of a new network of manager `by`, and the drafts that create it with a service and a
    /// policy.
    pub(super) fn network(&mut self, by: usize) -> (NetworkId, ServiceId, Vec<Draft>) {
        let (number, creator) = (self.tick(), self.id(by));
        let body = NetworkBody {
            creator,
            vni: u32::try_from(number).expect("few ticks"),
            ..crate::support::network(&crate::support::Writer::new(1), 0)
        };
        let (network, name) = (body.id(), format!("n{number}"));
        let id = ServiceId::from_bytes(*network.as_bytes());
        let service = ServiceBody { id, ..service(0, &name, network) };
        let (from, to, ports) = (Party::Everyone, Party::Everyone, BTreeSet::new());
        let policy = PolicyBody::new(network, from, to, ports);
        let settings = NetworkSettings::new(network, name, creator);
        (network, id, vec![body.draft(), settings.draft(), service.draft(), policy.draft()])
    }

    /// Manager `by` creates `count` networks and grants a range of each to `user`. Then `remover`
    /// removes them.
    pub(super) fn churn_networks(&mut self, [by, user, remover]: [usize; 3], count: usize) {
        let (mut created, mut copies, mut removals) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..count {
            let (network, service, drafts) = self.network(by);
            let grant = self.grant(by, self.id(user), RingId::Addresses4(network), (2, 9), None);
            created.extend(drafts.into_iter().chain([grant.draft()]));
            copies.push(grant.draft());
            removals
                .extend([ServiceRemoval { service }.draft(), NetworkRemoval { network }.draft()]);
        }
        self.write(by, created);
        self.write(user, copies);
        if remover != by {
            self.pull(remover, by);
        }
        self.write(remover, removals);
    }

    pub(super) fn grant(
        &mut self,
        from: usize,
        to: NodeId,
        ring: RingId,
        (first, last): (u128, u128),
        parent: Option<Hash>,
    ) -> SignedRangeGrant {
        let (serial, key) = (self.tick(), &self.hosts[from].key);
        let from = key.id();
        let grant = RangeGrantBody { ring, first, last, from, to, parent, epoch: 1, serial };
        SignedRangeGrant::sign(grant, key)
    }

    /// Manager `by` admits `count` workers, each of which writes its facts. Every second one
    /// leaves, and `by` removes the others.
    pub(super) fn churn_workers(&mut self, by: usize, count: usize) -> Vec<NodeId> {
        let keys: Vec<_> = (0..count).map(|_| self.key()).collect();
        let replica = &self.hosts[by].replica;
        let drafts = keys.iter().map(|key| replica.admission(key.public(), Role::Worker, self.via));
        let drafts = drafts.collect();
        let admissions = self.write(by, drafts);
        let (mut records, mut removals) = (Vec::new(), Vec::new());
        for (n, (key, admission)) in keys.iter().zip(admissions).enumerate() {
            let mut chain = self.hosts[by].admission_chain.clone();
            chain.0.push(admission);
            self.departed.push(chain);
            let (mut live, hlc) = (LiveSet::default(), Hlc::from_unix_ms(self.tick()));
            let mut sign = |version, draft: &Draft| {
                live.sign(key, Stamp { epoch: 1, version, hlc }, draft).expect("short")
            };
            let facts = sign(1, &facts());
            let (head, tips) = (Some((1, 1, facts.hash())), Some(Vec::new()));
            records.push(facts);
            let removal = Removal { node: key.id(), head, previous: None, tips };
            if n % 2 == 0 {
                records.push(sign(2, &removal.draft()));
            } else {
                removals.push(removal);
            }
        }
        self.written.extend(records.clone());
        self.push(keys[0].id(), by, records);
        let previous = self.store(by).authority_tip(self.id(by));
        self.write(
            by,
            removals.into_iter().map(|removal| Removal { previous, ..removal }.draft()).collect(),
        );
        keys.iter().map(NodeKey::id).collect()
    }

    /// The records and bytes on a host's disk.
    pub(super) fn size(&self, host: usize) -> Size {
        let mut size = Size::default();
        self.hosts[host].disk.values().for_each(|record| size += record);
        size
    }

    /// Checks that `hosts` derive the same state, also from scratch and after a restart, and reject
    /// every departed worker.
    #[track_caller]
    pub(super) fn check(&mut self, hosts: &[usize]) {
        let expected = self.state(hosts[0]);
        assert!(expected.refused.is_empty(), "{:?}", expected.refused);
        assert!(expected.removed.values().all(|removed| removed.is_settled));
        for host in hosts.iter().copied() {
            assert!(self.state(host) == expected, "the state of host {host}");
            assert!(view::derive(self.store(host)) == *expected, "from scratch on host {host}");
            let digest = self.store(host).digest();
            self.restart(host, self.hosts[host].disk.clone(), false);
            assert_eq!(self.store(host).digest(), digest, "the disk of host {host}");
        }
        for chain in self.departed.clone() {
            let node = Admission::decode(&chain.0[chain.0.len() - 1]).expect("an admission").key;
            assert!(expected.is_removed(node.id()) && !expected.nodes.contains_key(&node.id()));
        }
        if let Some(chain) = self.departed.first().cloned() {
            assert_eq!(self.status(hosts[0], &chain), MembershipStatus::Removed);
        }
    }
}

fn persist(disk: &mut Disk, records: Vec<Record>) {
    disk.extend(records.into_iter().map(|record| ((record.origin, record.record_key()), record)));
}

pub(super) fn facts() -> Draft {
    crate::support::facts("host", SealPublicKey([1; 32]))
}
