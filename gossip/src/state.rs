//! [`ClusterState`]: an immutable snapshot of what the valid records say. `view` derives it.

mod backends;
mod deployments;
mod endpoints;
mod hub;
mod levels;
mod one_offs;
mod pool;
mod replicas;
mod retained;
mod services;
mod tags;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use imbl::OrdMap;
use types::{ClusterId, EndpointId, Hash, NetworkId, NodeId, PolicyId, ServiceId, Size};

use crate::body::{
    AdmissionMethod, Body as _, Deployment, EndpointBody, EndpointHealth, Genesis, HostNetworks,
    NetworkBody, NetworkSettings, NodeFacts, NodeLabels, PolicyBody, Project, RangeGrantBody,
    ReclaimPromise, Reports, Role, RunHistory, SignedRangeGrant, TokenBody,
};
use crate::hlc::Hlc;
use crate::keys::{PublicKey, SealPublicKey};
use crate::log::LogPosition;
use crate::record::{Draft, Record};
use crate::retired::Retired;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::trusted::TrustSetting;

pub use backends::{Backend, Ineligibility};
pub use endpoints::Endpoints;
pub use hub::Hub;
pub use levels::{Compatibility, LevelError, Unsupported};
pub use pool::SubnetPool;
pub use services::{ClaimStatus, ClaimSubject, PortOnNode, Service, VipClaim};
pub use tags::Tag;

/// The state derived from all of this node's records. Equal stores give equal states, in any
/// arrival order.
///
/// A clone, and the next state that is derived, share the unchanged parts. Comparing or
/// [diffing](types::Diff) an `OrdMap` then costs only the changes, and comparing an unchanged
/// [`Shared`] takes constant time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterState {
    /// The cluster.
    pub id: ClusterId,
    /// Its first record.
    pub genesis: Genesis,
    /// Members: admitted and not removed.
    pub nodes: OrdMap<NodeId, Node>,
    /// Removed nodes that are not retired, and who removed each. [`is_removed`](Self::is_removed)
    /// covers retired nodes too.
    pub removed: OrdMap<NodeId, RemovedNode>,
    /// The networks, services and workers that were removed long ago, and the ring bases.
    pub retired: Arc<Retired>,
    /// Members whose identity runs or ran on two machines. They neither grant nor allocate
    /// addresses until they open a higher epoch.
    pub forked: BTreeMap<NodeId, ForkPoint>,
    /// Networks that are not removed, also conflicted and `removing` ones.
    pub networks: Shared<BTreeMap<NetworkId, Network>>,
    /// Endpoints of members, on known networks.
    pub endpoints: Endpoints,
    /// The health of endpoints, as their own nodes report it. Endpoints without a report have no
    /// entry.
    pub health: OrdMap<EndpointId, EndpointHealth>,
    /// Services that are not removed, also conflicted ones.
    pub services: Shared<BTreeMap<ServiceId, Service>>,
    /// The restrictions that removed or moved services have left on their containers. Each has an
    /// id of its own, and holds no name, address or port.
    pub retained: Shared<BTreeMap<ServiceId, Service>>,
    /// The policies on known networks. Deleted ones are included, for their revisions.
    pub policies: Shared<BTreeMap<PolicyId, PolicyBody>>,
    /// The cluster-wide settings.
    pub settings: Settings,
    /// The ranges that [`is_trusted`](Self::is_trusted) follows.
    pub trust: TrustSetting,
    /// The hubs that the settings name, while at least one is a manager.
    pub hub: Shared<Option<Hub>>,
    /// Whether a pair of hosts may need WireGuard for every network, because the cluster has a hub,
    /// an address that is not [trusted](Self::is_trusted), or both private and public members, which
    /// NAT may separate.
    pub has_untrusted_paths: bool,
    /// The cluster's level, and the records that a newer build wrote.
    pub compatibility: Compatibility,
    /// Members whose endpoints get no new flows.
    pub drained: Shared<BTreeSet<NodeId>>,
    /// The revision of the winning drain record, for each member that has one.
    pub drain_revisions: Shared<BTreeMap<NodeId, u64>>,
    /// The winning label record of each member that has one.
    pub node_labels: Shared<BTreeMap<NodeId, NodeLabels>>,
    /// The winning deployment records, by [key](Deployment::key_of). They may name removed nodes.
    pub recorded_deployments: Shared<BTreeMap<Vec<u8>, Deployment>>,
    /// The same, with the current IDs of the containers that their nodes have recreated.
    pub deployments: Shared<BTreeMap<Vec<u8>, Deployment>>,
    /// The winning project records, by name.
    pub projects: Shared<BTreeMap<String, Project>>,
    /// The recent runs of each project.
    pub runs: Shared<BTreeMap<String, RunHistory>>,
    /// Every range grant with a valid signature, by id, from any log (also those of removed nodes).
    pub range_grants: OrdMap<Hash, RangeGrant>,
    /// The grants by which managers have reclaimed the ranges of removed nodes, by id.
    pub reclaimed: Shared<BTreeMap<Hash, RangeGrantBody>>,
    /// VNIs of the stored networks, removed ones too. Neither these nor the
    /// [retired](Retired::vnis) ones are used again.
    pub vnis: Shared<BTreeSet<u32>>,
    /// Tokens that were not revoked, with the number of nodes that each has admitted.
    pub tokens: Shared<BTreeMap<PublicKey, Token>>,
    /// Tokens that a manager has revoked.
    pub revoked: Shared<BTreeSet<PublicKey>>,
    /// Rejected records, with the reasons.
    pub refused: Shared<Vec<RejectedRecord>>,
}

/// A member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its key.
    pub key: PublicKey,
    /// Its role.
    pub role: Role,
    /// The epoch of its log, from 1.
    pub epoch: u64,
    /// The issuer and method of its admission; `None` for the first manager.
    pub admitted_by: Option<(NodeId, AdmissionMethod)>,
    /// When it was admitted, by its issuer's clock; zero for the first manager.
    pub admitted: Hlc,
    /// The managers that demoted it; empty if it was never demoted.
    pub demoted_by: BTreeSet<NodeId>,
    /// Its facts; `None` until it has published them.
    pub facts: Option<NodeFacts>,
    /// The routes and DNS resolvers that it reports for its host.
    pub host_networks: HostNetworks,
    /// Its WireGuard public key; `None` until it has published one.
    pub tunnel: Option<SealPublicKey>,
    /// The networks that it participates in. A removed network stays listed until the node deletes
    /// its participation record.
    pub participations: BTreeSet<NetworkId>,
    /// What it reports about uplinks, external backends and floating addresses.
    pub reports: Reports,
    /// Its latest reclaim promise, once its log is complete up to that record.
    pub promise: Option<ReclaimPromise>,
    /// The [digest](Retired::digest) of the retirements that it last acknowledged as a manager.
    pub acknowledged: Option<Hash>,
    /// The seconds without a reachable manager after which it leaves the cluster; `None` for a
    /// permanent member.
    pub lease: Option<u32>,
    /// The size of its live records.
    pub written: Size,
    /// Its quota.
    pub share: Size,
}

impl Node {
    /// Whether its log has reached twice its quota, which a correct node never does. No more of its
    /// records are accepted, and its facts are its only valid node-scope record.
    pub fn is_overfull(&self) -> bool {
        self.written.reaches(crate::size::tolerated(self.share))
    }
}

/// A node that was removed from the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedNode {
    /// Its key.
    pub key: Option<PublicKey>,
    /// Its last known name.
    pub name: Option<String>,
    /// The nodes that removed it (itself, if it left).
    pub by: BTreeSet<NodeId>,
    /// Whether all valid admissions that the removed node issued are stored. If so, any further
    /// admission that it signed is invalid.
    pub is_settled: bool,
}

/// The position at which a member's log forked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForkPoint {
    /// The highest position for which it signed two records.
    pub at: LogPosition,
    /// The latest time from which on it is known to have signed in both histories.
    pub signed: Hlc,
    /// The addresses at which the reporters saw the node.
    pub addresses: BTreeSet<IpAddr>,
}

/// A network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    /// Its id.
    pub id: NetworkId,
    /// Its immutable part.
    pub body: NetworkBody,
    /// Its name and settings.
    pub settings: NetworkSettings,
    /// When its name was claimed.
    pub claimed: (Hlc, NodeId),
    /// The other network that holds this network's name, if any.
    pub conflict: Option<NetworkId>,
    /// When its VNI and subnets were claimed. A change of its settings does not affect this.
    pub created: (Hlc, NodeId),
    /// The older network that has the same VNI, if any. This network is then
    /// [suspended](ClusterState::is_suspended). Only a manager with an old disk reuses a VNI.
    pub vni_conflict: Option<NetworkId>,
    /// Whether it was removed but still has endpoints or services. Existing endpoints keep working,
    /// and new ones are refused.
    pub removing: bool,
    /// Whether it has a [`NetworkEncryption`](crate::NetworkEncryption) record.
    pub encrypted_later: bool,
}

impl Network {
    /// The name that qualifies its DNS records, as in `web.NAME`. It is the id if another network
    /// holds the name, or if DNS cannot express the name, so that PTR and SRV records always have a
    /// target.
    pub fn dns_name(&self) -> String {
        let name = &self.settings.name;
        let is_label = |label: &str| (1..=63).contains(&label.len()) && !label.starts_with('-');
        if self.conflict.is_none() && name.len() <= 200 && name.split('.').all(is_label) {
            name.to_ascii_lowercase()
        } else {
            self.id.to_string()
        }
    }
}

/// An endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The node it is on.
    pub node: NodeId,
    /// Its record.
    pub body: Arc<EndpointBody>,
    /// The timestamp and origin of its record. The timestamp is never before its node's admission.
    pub claimed: (Hlc, NodeId),
    /// The managers that ruled that this endpoint claimed its name first.
    pub first_for: BTreeSet<NodeId>,
    /// The managers that gave its name to another endpoint because its host was unreachable.
    pub replaced_for: BTreeSet<NodeId>,
    /// The other endpoint that holds this endpoint's name, if any.
    pub conflict: Option<EndpointId>,
}

/// A range grant with a valid signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeGrant {
    /// The range grant.
    pub signed: SignedRangeGrant,
    /// The nodes whose logs hold it: the donor, and those that copied it.
    pub logs: BTreeSet<NodeId>,
}

/// A join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Its record.
    pub body: TokenBody,
    /// The manager that minted it.
    pub minted_by: NodeId,
    /// How many nodes it has admitted.
    pub used: u32,
}

/// A rejected record, with the reason.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RejectedRecord {
    /// The node that wrote it.
    pub origin: NodeId,
    /// Its version.
    pub version: u64,
    /// Its kind.
    pub kind: u16,
    /// The reason, for display.
    pub reason: String,
}

impl RejectedRecord {
    /// Refuses `record` because of `reason`.
    pub(crate) fn new(record: &Record, reason: String) -> Self {
        Self { origin: record.origin, version: record.version, kind: record.kind, reason }
    }
}

impl ClusterState {
    /// Whether two nodes both have the label `key`, with the same value.
    pub fn have_same_label(&self, key: &str, nodes: [NodeId; 2]) -> bool {
        let [one, other] = nodes.map(|node| self.node_labels.get(&node)?.labels.get(key));
        one.is_some() && one == other
    }

    /// The state of a cluster before any record is applied.
    pub fn empty(id: ClusterId, genesis: Genesis) -> Self {
        Self {
            id,
            genesis,
            nodes: Default::default(),
            removed: Default::default(),
            retired: Default::default(),
            forked: Default::default(),
            networks: Default::default(),
            endpoints: Default::default(),
            health: Default::default(),
            services: Default::default(),
            retained: Default::default(),
            policies: Default::default(),
            settings: Default::default(),
            trust: Default::default(),
            hub: Default::default(),
            has_untrusted_paths: false,
            compatibility: Default::default(),
            drained: Default::default(),
            drain_revisions: Default::default(),
            node_labels: Default::default(),
            projects: Default::default(),
            runs: Default::default(),
            recorded_deployments: Default::default(),
            deployments: Default::default(),
            range_grants: Default::default(),
            reclaimed: Default::default(),
            vnis: Default::default(),
            tokens: Default::default(),
            revoked: Default::default(),
            refused: Default::default(),
        }
    }

    /// The networks that hold their VNI. Use these to find the network of a kernel object.
    pub fn vni_holders(&self) -> impl Iterator<Item = &Network> {
        self.networks.values().filter(|network| network.vni_conflict.is_none())
    }

    /// The active policies between the endpoints of a network, in order of id.
    pub fn policies_on(&self, network: NetworkId) -> impl Iterator<Item = (PolicyId, &PolicyBody)> {
        let here = move |(_, policy): &(_, &PolicyBody)| {
            policy.holds && policy.network == network && !policy.is_list()
        };
        self.policies.iter().map(|(id, policy)| (*id, policy)).filter(here)
    }

    /// The network that holds this name, ignoring case.
    pub fn network_named(&self, name: &str) -> Option<&Network> {
        let mut holders = self.networks.values().filter(|network| network.conflict.is_none());
        holders.find(|network| network.settings.name.eq_ignore_ascii_case(name))
    }

    /// Finds a network by full id, by name (ignoring case and conflicted networks), or by a unique
    /// id prefix of at least four characters.
    pub fn find_network(&self, name_or_id: &str) -> Option<&Network> {
        let by_id = whole_id::<NetworkId>(name_or_id).and_then(|id| self.networks.get(&id));
        by_id.or_else(|| self.network_named(name_or_id)).or_else(|| {
            let mut found = self.networks.values().filter(|n| abbreviates(name_or_id, &n.id));
            found.next().filter(|_| found.next().is_none())
        })
    }

    /// A node's display name. The start of its id is added if a manager or an earlier member has
    /// the same name, so that a node cannot pose as one of those.
    pub fn node_name(&self, id: NodeId) -> String {
        let name_of = |n: &Node| n.facts.as_ref().map(|f| f.name.clone());
        let removed = |id| self.removed.get(id).and_then(|r| r.name.clone());
        let own = self.nodes.get(&id).and_then(name_of).or_else(|| removed(&id));
        let Some(own) = own else { return id.short() };
        let place = |node: &Node| (node.role != Role::Manager, node.admitted, node.id);
        let at = self.nodes.get(&id).map(place);
        let comes_first = |n: &Node| at.is_none_or(|at| place(n) < at);
        let named =
            |n: &&Node| n.id != id && n.facts.as_ref().is_some_and(|facts| facts.name == own);
        if self.nodes.values().filter(named).any(comes_first) {
            let start: String = id.to_string().chars().take(3).collect();
            return format!("{own}~{start}");
        }
        own
    }

    /// The display names of `nodes`, sorted.
    pub fn node_names(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let mut names: Vec<_> = nodes.into_iter().map(|node| self.node_name(node)).collect();
        names.sort();
        names
    }

    /// Finds members by full id, name (ignoring case) or id prefix. A duplicate name matches every
    /// member that has it, not only the one that [`node_name`](Self::node_name) shows without a
    /// suffix.
    pub fn find_nodes(&self, name_or_id: &str) -> Vec<NodeId> {
        if let Some(id) = whole_id(name_or_id).filter(|id: &NodeId| self.nodes.contains_key(id)) {
            return vec![id];
        }
        let is_named = |node: &&Node| {
            let own = node.facts.as_ref().map(|facts| &facts.name);
            own.is_some_and(|own| own.eq_ignore_ascii_case(name_or_id))
                || self.node_name(node.id).eq_ignore_ascii_case(name_or_id)
        };
        let named: Vec<_> = self.nodes.values().filter(is_named).map(|node| node.id).collect();
        if !named.is_empty() {
            return named;
        }
        self.nodes.keys().copied().filter(|id| abbreviates(name_or_id, id)).collect()
    }

    /// The record that updates a network's settings. It replaces the writer's earlier record, so it
    /// repeats the claim to the name, which also decides the network that carries published ports.
    pub fn network_update(&self, settings: &NetworkSettings) -> Draft {
        let prior_claim = self.networks.get(&settings.network).map(|network| network.claimed);
        NetworkSettings { prior_claim, ..settings.clone() }.draft()
    }

    /// Whether the endpoints of `node` may use this name. A name with a dot could shadow an
    /// external DNS name, so workers need a permission for it.
    pub fn may_name(&self, node: NodeId, name: &str) -> bool {
        !name.contains('.') || self.settings.workers_may.names || self.is_manager(node)
    }

    /// Whether the endpoints of `node` may be backends of a service that `requester` requested and that
    /// has no node list.
    pub fn may_serve(&self, node: NodeId, requester: NodeId) -> bool {
        node == requester || self.settings.workers_may.serve || self.is_manager(node)
    }

    /// Whether a node was removed, recently or long ago. Its key is never admitted again.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains_key(&node) || self.retired.nodes.contains(&node)
    }

    /// Whether a node was removed or demoted, so that its new admissions are invalid.
    pub fn is_silenced(&self, node: NodeId) -> bool {
        let is_demoted = |node: &Node| !node.demoted_by.is_empty();
        self.is_removed(node) || self.nodes.get(&node).is_some_and(is_demoted)
    }

    /// Whether a node is a current manager.
    pub fn is_manager(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.role == Role::Manager)
    }

    /// Managers, in order of id.
    pub fn managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|n| n.role == Role::Manager)
    }

    /// SHA-256 over the ids of the removed nodes, in order.
    pub fn removed_digest(&self) -> Hash {
        let ids: Vec<_> = self.removed.keys().map(|id| id.as_bytes().as_slice()).collect();
        Hash::of(&ids)
    }
}

/// Parses `text` as a full id. An id takes precedence over names, because a worker can name its
/// objects after the ids of others.
fn whole_id<I: FromStr>(text: &str) -> Option<I> {
    text.to_ascii_lowercase().parse().ok()
}

fn abbreviates(text: &str, id: &impl ToString) -> bool {
    text.len() >= MIN_ABBREVIATION && id.to_string().starts_with(&text.to_ascii_lowercase())
}

const MIN_ABBREVIATION: usize = 4;
