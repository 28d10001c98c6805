//! Derives membership, and which records of removed nodes stay valid. A pure function of the
//! authority records.
//!
//! Managers are processed in order of *rank*: the recovery key, the first manager, then by shortest
//! admission chain, then by earliest admission. The removals that a manager writes are valid, but
//! it cannot remove a higher-ranked manager that has already removed it. If a manager was removed
//! by one processed earlier, only the records that its remover knew are valid. Clocks are not used.
//! A removed node is never admitted again, and the recovery key cannot be removed.
//!
//! A removal identifies the known records by hash (see [`chain`](crate::chain)): it names the
//! removed node's last authority records, and so all earlier ones. The holder of the removed key
//! cannot add a valid record at any log position. Removers that outrank the node take precedence,
//! then other managers, then the node itself if it left. While some named records are missing,
//! admissions below the head that the removers knew are provisionally valid, so that records in
//! transit disconnect no node. Removals are never provisionally valid.
//!
//! A removed manager's cluster-scope records are no longer valid; its remover has copied them (see
//! [`preserved`](super::preserved)). Removals in the older format name only a log position, and
//! records at or below it stay valid.
//!
//! A *demotion* is evaluated like a removal, but the node stays as a worker. It can still write,
//! and could rewrite its log without its earlier decisions. So the demoting manager first repeats
//! those decisions in its own log. A demotion is valid once all the repeated decisions, or all the
//! records that the demotion names, are stored; nothing is provisional after that. Only the
//! recovery key can promote the node again, and a manager that the recovery key appointed cannot be
//! demoted.
//!
//! A [`Retirement`] removes the workers that it lists. Its writer may then drop their admissions
//! and removals, which leaves gaps in its chain, so a later removal of that writer names the known
//! records in a [`Manifest`]. A listed node that is also admitted as a manager is removed by rank,
//! like any other manager.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::{Hash, NodeId};

use crate::body::{Admission, AdmissionMethod, Body, Kind, Manifest, Removal, Retirement, Role};
use crate::chain::{Chain, MAX_TIPS};
use crate::genesis;
use crate::hlc::Hlc;
use crate::keys::PublicKey;
use crate::log::{Log, LogPosition};
use crate::record::Record;
use crate::retired::{Retired, Source};
use crate::state::RejectedRecord;
use crate::store::{Store, admission_in};

/// The members, the removed and demoted nodes, and the rejected authority records.
pub(super) struct Authority {
    /// Admitted and not removed.
    pub(super) members: BTreeMap<NodeId, Membership>,
    /// Every removed node that is not retired, including nodes that were never admitted.
    pub(super) removed: BTreeMap<NodeId, Removals>,
    pub(super) retired: Arc<Retired>,
    /// Members that were managers.
    demoted: BTreeMap<NodeId, Removals>,
    /// The rejected authority records.
    pub(super) refused: BTreeSet<RejectedRecord>,
    /// The nodes with a valid admission, including removed ones, and the recovery key.
    admitted: BTreeMap<NodeId, Membership>,
    /// The records of each removed or demoted node that stay valid.
    words: BTreeMap<NodeId, ValidHistory>,
}

/// The key, role and admission of a node.
#[derive(Clone)]
pub(super) struct Membership {
    pub(super) key: PublicKey,
    pub(super) role: Role,
    pub(super) admitted_by: Option<(NodeId, AdmissionMethod)>,
    pub(super) admitted: Hlc,
}

/// The valid removals and demotions of one node.
#[derive(Clone, Default)]
pub(super) struct Removals(Vec<ValidRemoval>);

/// One valid removal or demotion.
#[derive(Clone)]
struct ValidRemoval {
    by: NodeId,
    /// Whether it is a demotion.
    demotes: bool,
    weight: RemoverPrecedence,
    /// The last record of the removed node that the remover knew, if any.
    head: Option<Head>,
    /// The tips of the node's hash chain that the remover knew; `None` in the older format.
    tips: Option<Vec<Hash>>,
}

/// Epoch, version and hash of a record.
type Head = (u64, u64, Hash);

/// The records of a removed node that stay valid.
struct ValidHistory {
    /// The highest position in its log that its removers knew.
    head: LogPosition,
    /// The hashes of the valid authority records.
    known: BTreeSet<Hash>,
    /// All authority records up to this position are valid. Set if no remover names tips.
    below: Option<LogPosition>,
    /// Admissions up to this position are provisionally valid. Set while some named records are
    /// missing.
    pending: Option<LogPosition>,
    /// Cluster-scope records up to this position are valid.
    scope: Option<LogPosition>,
    /// Whether all the authority records that stay valid are stored.
    is_settled: bool,
}

/// The authority records that a removal names.
struct NamedRecords {
    hashes: BTreeSet<Hash>,
    /// Whether `hashes` lists all named records.
    is_exact: bool,
    /// Whether all named records are also stored.
    is_stored: bool,
}

/// The class of removers that decides which records of a removed node stay valid. The first class
/// that has a remover applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RemoverPrecedence {
    /// A manager that outranks the removed node.
    Outranking,
    /// Another manager.
    Other,
    /// The node itself, which left: it knows its own log.
    Itself,
}

/// The order in which managers are processed: by length of admission chain, then lexicographically.
/// Each link is the admission's version in its issuer's log, and its hash.
type Rank = (usize, Vec<(u64, Hash)>);

impl Authority {
    pub(super) fn judge(store: &Store) -> Self {
        let all = removals(store);
        let words = all
            .iter()
            .map(|(id, removed)| (*id, removed.valid_history(store, &chain_of(store, *id))));
        let words = words.collect();
        let (demoted, removed): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.into_iter().partition(|(_, removed)| removed.stays());
        let admitted = admissions(store, &words);
        let recovery = store.genesis().recovery;
        let first = store.genesis().manager;
        let is_node = |id: &NodeId| *id != recovery.id() || recovery == first;
        let members = admitted
            .iter()
            .filter(|(id, _)| !removed.contains_key(id) && is_node(id))
            .map(|(id, member)| {
                let role = if demoted.contains_key(id) { Role::Worker } else { member.role };
                (*id, Membership { role, ..member.clone() })
            })
            .collect();
        let (refused, retired) = Default::default();
        let mut authority = Self { members, removed, retired, demoted, refused, admitted, words };
        authority.retire(store);
        authority.refused = authority.refuse(store);
        authority
    }

    /// Merges the valid retirements, and forgets the workers that they list.
    fn retire(&mut self, store: &Store) {
        let managers =
            self.admitted.iter().filter(|(_, admission)| admission.role == Role::Manager);
        let managers: BTreeSet<_> = managers.map(|(id, _)| *id).collect();
        let logs = managers.iter().filter_map(|manager| store.log(*manager));
        let records =
            logs.flat_map(|log| Kind::COPIED.into_iter().flat_map(|kind| log.of_kind(kind)));
        let sources: Vec<_> = records
            .filter(|record| self.check_cluster_scope(record).is_ok())
            .map(|record| Source { record, of_manager: !self.is_silenced(record.origin) })
            .collect();
        self.retired = if store.retired().is_built_from(&sources, &managers) {
            store.retired().clone()
        } else {
            Arc::new(Retired::new(&sources, &managers))
        };
        let nodes = &self.retired.nodes;
        if !nodes.is_empty() {
            self.members.retain(|id, _| !nodes.contains(id));
            self.admitted.retain(|id, _| !nodes.contains(id));
            self.removed.retain(|id, _| !nodes.contains(id));
        }
    }

    /// Checks that a cluster-scope record is valid in its origin's log. Copies are not considered.
    pub(super) fn check_cluster_scope(&self, record: &Record) -> Result<(), &'static str> {
        self.check_manager(record.origin)?;
        match self.words.get(&record.origin) {
            Some(word) if word.scope.is_none_or(|scope| record.at() > scope) => {
                Err(self.unknown(record.origin))
            }
            _ => Ok(()),
        }
    }

    /// Whether a node was removed or demoted.
    pub(super) fn is_silenced(&self, node: NodeId) -> bool {
        self.words.contains_key(&node) || self.retired.nodes.contains(&node)
    }

    /// The managers that demoted a member.
    pub(super) fn demoted_by(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.demoted.get(&node).map(Removals::by).unwrap_or_default()
    }

    /// Checks that `node` has a valid admission as a manager, even if it was removed or demoted
    /// since.
    pub(super) fn check_manager(&self, node: NodeId) -> Result<(), &'static str> {
        match self.admitted.get(&node).map(|member| member.role) {
            None => Err("the admission of its origin is not valid"),
            Some(Role::Worker) => Err("a worker cannot write cluster-scope records"),
            Some(Role::Manager) => Ok(()),
        }
    }

    /// Whether a node is a manager, or was one when it was removed or demoted.
    pub(super) fn has_been_manager(&self, node: NodeId) -> bool {
        self.admitted.get(&node).is_some_and(|member| member.role == Role::Manager)
    }

    /// The reason to report for a non-member's record: its origin's admission is invalid, or the
    /// record is above the head that the remover knew. `None` if the record is only ignored.
    pub(super) fn refuses_own(&self, record: &Record) -> Option<&'static str> {
        if !self.admitted.contains_key(&record.origin) {
            return Some("the admission of its origin is not valid");
        }
        let removed = self.removed.get(&record.origin);
        let was_demoted = removed.is_some_and(|removed| removed.0.iter().any(|c| c.demotes));
        if was_demoted && !record.is_cluster_scope() {
            // The recorded head may be that of the demotion, which does not cover the node's later
            // records as a worker.
            return None;
        }
        let word = self.words.get(&record.origin);
        word.is_some_and(|word| record.at() > word.head).then(|| self.unknown(record.origin))
    }

    /// The rejection reason for a record that the node's remover or demoter did not know.
    fn unknown(&self, node: NodeId) -> &'static str {
        if self.demoted.contains_key(&node) { UNKNOWN_TO_DEMOTER } else { UNKNOWN }
    }

    /// Whether all valid authority records of a removed node are stored.
    pub(super) fn is_settled(&self, removed: NodeId) -> bool {
        self.words.get(&removed).is_none_or(|word| word.is_settled)
    }

    /// When a node was admitted, by its issuer's clock. Zero for the first manager, and the maximum
    /// for a node that was never admitted.
    pub(super) fn admitted(&self, node: NodeId) -> Hlc {
        self.admitted.get(&node).map_or(Hlc(u64::MAX), |member| member.admitted)
    }

    /// How each node was admitted, including removed ones.
    pub(super) fn admitted_via(&self) -> impl Iterator<Item = AdmissionMethod> {
        self.admitted.values().filter_map(|member| member.admitted_by).map(|(_, via)| via)
    }

    /// The head and tips that a further removal of `node` must name. They come from the deciding
    /// removals, and so exclude anything that the node has signed since. `None` if it is neither
    /// removed nor demoted.
    pub(super) fn known(&self, node: NodeId) -> Option<(Option<Head>, Option<Vec<Hash>>)> {
        let removed = self.removed.get(&node).or_else(|| self.demoted.get(&node));
        let deciding = || removed.into_iter().flat_map(Removals::deciding);
        let head = deciding().map(|counted| counted.head).max()?;
        let tips = deciding().filter_map(|counted| match counted.weight {
            RemoverPrecedence::Itself => {
                let (_, _, leaving) = counted.head?;
                Some(counted.tips.iter().flatten().copied().chain([leaving]).collect())
            }
            _ => counted.tips.clone(),
        });
        let tips: Vec<_> = tips.collect();
        let known: BTreeSet<_> = tips.iter().flatten().copied().collect();
        Some((head, (!tips.is_empty()).then(|| known.into_iter().take(MAX_TIPS).collect())))
    }

    /// The rejected authority records, with the reasons.
    fn refuse(&self, store: &Store) -> BTreeSet<RejectedRecord> {
        let mut refused = BTreeSet::new();
        for (origin, log) in store.logs() {
            let word = self.words.get(&origin);
            for record in log.of_kind(Kind::Genesis) {
                if genesis::cluster_of(record) != store.cluster() {
                    refused.insert(RejectedRecord::new(
                        record,
                        "not the genesis record of this cluster".to_owned(),
                    ));
                }
            }
            let is_alive = |record: &&Record| !self.retired.is_dead(record);
            for record in log.of_kind(Kind::Admission).filter(is_alive) {
                let reason = match admission_in(record) {
                    None => Err("malformed admission"),
                    Some(_) if word.is_some_and(|word| !word.admits(record)) => {
                        Err(self.unknown(origin))
                    }
                    Some(_) => self.check_manager(origin),
                };
                refused.extend(reason.err().map(|r| RejectedRecord::new(record, r.to_owned())));
            }
            let removals = log.of_kind(Kind::Removal).filter(is_alive);
            for record in removals.chain(log.of_kind(Kind::Demotion)) {
                let reason = match removal_in(record) {
                    None => Err("malformed removal"),
                    Some(removal) if self.is_counted(record, removal.node) => Ok(()),
                    // The node left and was removed concurrently.
                    Some(removal)
                        if removal.node == origin
                            && !demotes(record)
                            && self.removed.contains_key(&origin) =>
                    {
                        Ok(())
                    }
                    // The recovery key has overruled the demotion.
                    Some(removal) if demotes(record) && store.is_recovered(removal.node) => Ok(()),
                    Some(removal) => self.check_manager(origin).and(Err(match word {
                        Some(word) if !word.admits(record) => self.unknown(origin),
                        Some(word) if !word.removes(record) => PENDING,
                        _ if !is_held(store, &chain_of(store, origin), record, removal) => PENDING,
                        _ => OUTRANKED,
                    })),
                };
                refused.extend(reason.err().map(|r| RejectedRecord::new(record, r.to_owned())));
            }
        }
        refused
    }

    /// Whether a removal or demotion of `node` is valid.
    fn is_counted(&self, record: &Record, node: NodeId) -> bool {
        let removed = self.removed.get(&node).or_else(|| self.demoted.get(&node));
        let is_it = |c: &ValidRemoval| c.by == record.origin && c.demotes == demotes(record);
        removed.is_some_and(|removed| removed.0.iter().any(is_it))
    }
}

impl Removals {
    /// The writers of the valid removals or, if there are none, of the valid demotions.
    pub(super) fn by(&self) -> BTreeSet<NodeId> {
        let stays = self.stays();
        self.0.iter().filter(|c| c.demotes == stays).map(|counted| counted.by).collect()
    }

    /// Whether the node was only demoted, and is still a member.
    fn stays(&self) -> bool {
        self.0.iter().all(|counted| counted.demotes)
    }

    /// The removals and demotions with the highest precedence.
    fn deciding(&self) -> impl Iterator<Item = &ValidRemoval> {
        let weight = self.0.iter().map(|counted| counted.weight).min();
        self.0.iter().filter(move |counted| Some(counted.weight) == weight)
    }

    /// The records of the removed node that stay valid: those that the deciding removers knew.
    /// `chain` holds its authority records.
    fn valid_history(&self, store: &Store, chain: &Chain) -> ValidHistory {
        let weight = self.0.iter().map(|counted| counted.weight).min();
        let head = self.deciding().map(ValidRemoval::at).max().unwrap_or_default();
        let named: Vec<_> =
            self.deciding().filter_map(|c| Some((c.at(), c.tips.as_ref()?))).collect();
        if named.is_empty() {
            let known = BTreeSet::new();
            let at = Some(head);
            return ValidHistory {
                head,
                known,
                below: at,
                pending: None,
                scope: at,
                is_settled: true,
            };
        }
        // A demoter first repeats the node's decisions, so nothing is provisional after a demotion.
        let is_demoted = self.0.iter().any(|counted| counted.demotes);
        let mut known = BTreeSet::new();
        let mut is_exact = is_demoted;
        let mut is_settled = is_demoted;
        for (_, tips) in &named {
            let found = named_by(store, chain, tips);
            known.extend(found.hashes);
            is_exact |= found.is_exact;
            is_settled |= found.is_stored;
        }
        let pending = named.iter().map(|(head, _)| *head).max().filter(|_| !is_exact);
        let scope = (weight == Some(RemoverPrecedence::Itself)).then_some(head);
        ValidHistory { head, known, below: None, pending, scope, is_settled }
    }
}

impl ValidRemoval {
    /// The position of `head`; zeros if the remover knew no record.
    fn at(&self) -> LogPosition {
        self.head.map_or((0, 0), |(epoch, version, _)| (epoch, version))
    }
}

impl ValidHistory {
    fn removes(&self, record: &Record) -> bool {
        self.below.is_some_and(|at| record.at() <= at) || self.known.contains(&record.hash())
    }

    fn admits(&self, record: &Record) -> bool {
        self.pending.is_some_and(|at| record.at() <= at) || self.removes(record)
    }
}

/// Resolves the `tips` of a removal. Each is a record of `chain`, which names its predecessors too,
/// or a manifest.
fn named_by(store: &Store, chain: &Chain, tips: &[Hash]) -> NamedRecords {
    let (linked, others): (Vec<Hash>, Vec<Hash>) = tips.iter().partition(|tip| chain.holds(tip));
    let (mut hashes, mut is_exact) = chain.up_to(&linked);
    for id in &others {
        match store.manifest(id).and_then(Manifest::read) {
            Some(manifest) => hashes.extend(&manifest.records),
            None => is_exact = false,
        }
    }
    let is_stored = is_exact && (others.is_empty() || hashes.iter().all(|hash| chain.holds(hash)));
    NamedRecords { hashes, is_exact, is_stored }
}

/// All valid removals and demotions, by target node.
fn removals(store: &Store) -> BTreeMap<NodeId, Removals> {
    let mut removed: BTreeMap<NodeId, Removals> = BTreeMap::new();
    let recovery = store.genesis().recovery.id();
    let first = store.genesis().manager.id();
    let first_rank = (1, vec![(0, Hash::from_bytes([0; 32]))]);
    let mut queue = BTreeSet::from([(Rank::default(), recovery), (first_rank, first)]);
    let mut done = BTreeSet::new();
    let managers = LazyCell::new(|| store.managers().collect::<Vec<_>>());
    while let Some(((depth, path), manager)) = queue.pop_first() {
        if !done.insert(manager) {
            continue;
        }
        let Some(log) = store.log(manager) else { continue };
        let senior = removed.get(&manager).cloned().unwrap_or_default();
        let chain = chain_of(store, manager);
        let mut words = Vec::new();
        if !senior.0.is_empty() {
            words.push(senior.valid_history(store, &chain));
        }
        if let Some(left) = leaving(manager, log, words.first()) {
            words.push(Removals(vec![left]).valid_history(store, &chain));
        }
        for record in log.of_kind(Kind::Admission) {
            if let Some(admission) = admission_in(record).filter(|a| a.role == Role::Manager)
                && words.iter().all(|word| word.admits(record))
            {
                let step = (record.version, record.hash());
                let path = path.iter().copied().chain([step]).collect();
                queue.insert(((depth + 1, path), admission.key.id()));
            }
        }
        let may_remove = |node: NodeId| {
            ![manager, recovery].contains(&node) && senior.0.iter().all(|link| link.by != node)
        };
        let weight = |node: NodeId| {
            if done.contains(&node) {
                RemoverPrecedence::Other
            } else {
                RemoverPrecedence::Outranking
            }
        };
        let is_valid = |record: &&Record| words.iter().all(|word| word.scope >= Some(record.at()));
        for list in log.of_kind(Kind::Retirement).filter(is_valid).filter_map(Retirement::read) {
            for node in
                managers.iter().copied().filter(|node| list.lists(*node) && may_remove(*node))
            {
                let weight = weight(node);
                let tips = Some(Vec::new());
                let counted =
                    ValidRemoval { by: manager, demotes: false, weight, head: None, tips };
                removed.entry(node).or_default().0.push(counted);
            }
        }
        for record in log.of_kind(Kind::Removal).chain(log.of_kind(Kind::Demotion)) {
            let Some(removal) = removal_in(record) else { continue };
            let node = removal.node;
            let demotes = demotes(record);
            let may = may_remove(node)
                && !(demotes && store.is_recovered(node))
                && is_held(store, &chain, record, removal);
            if may && words.iter().all(|word| word.removes(record)) {
                let weight = weight(node);
                let Removal { head, tips, .. } = removal.clone();
                let counted = ValidRemoval { by: manager, demotes, weight, head, tips };
                removed.entry(node).or_default().0.push(counted);
            }
        }
    }
    for (node, log) in store.logs().filter(|(node, _)| *node != recovery) {
        // A demoted node may leave like any other worker.
        let removed_by_others = removed.get(&node).filter(|removed| !removed.stays());
        let word =
            removed_by_others.map(|removed| removed.valid_history(store, &chain_of(store, node)));
        if let Some(left) = leaving(node, log, word.as_ref()) {
            removed.entry(node).or_default().0.push(left);
        }
    }
    removed
}

/// The first record by which a node removes itself. If other nodes removed it too, the record must
/// be valid under `word`.
fn leaving(node: NodeId, log: &Log, word: Option<&ValidHistory>) -> Option<ValidRemoval> {
    let removals = log.of_kind(Kind::Removal).filter_map(|r| Some((r, removal_in(r)?)));
    let of_itself = removals.filter(|(record, removal)| {
        removal.node == node && word.is_none_or(|word| word.removes(record))
    });
    let (record, removal) = of_itself.min_by_key(|(record, _)| record.at())?;
    let tips = removal.tips.iter().flatten().copied().chain(removal.previous).collect();
    let head = Some((record.epoch, record.version, record.hash()));
    Some(ValidRemoval {
        by: node,
        demotes: false,
        weight: RemoverPrecedence::Itself,
        head,
        tips: Some(tips),
    })
}

/// Whether the records that a demotion depends on are stored: either its predecessors in the
/// writer's `chain`, or the demoted node's records that it names. Always true for a removal.
fn is_held(store: &Store, chain: &Chain, record: &Record, removal: &Removal) -> bool {
    let tips = removal.tips.as_deref().unwrap_or_default();
    let is_known = || named_by(store, &chain_of(store, removal.node), tips).is_exact;
    !demotes(record) || chain.up_to(&[record.hash()]).1 || is_known()
}

/// All nodes that valid admissions link to the first manager or the recovery key, including removed
/// ones.
fn admissions(
    store: &Store,
    words: &BTreeMap<NodeId, ValidHistory>,
) -> BTreeMap<NodeId, Membership> {
    let roots = [store.genesis().manager, store.genesis().recovery];
    let root = |key: PublicKey| Membership {
        key,
        role: Role::Manager,
        admitted_by: None,
        admitted: Hlc(0),
    };
    let mut admitted: BTreeMap<_, _> = roots.into_iter().map(|key| (key.id(), root(key))).collect();
    let mut admitting = roots.map(|key| key.id()).to_vec();
    let mut found: BTreeMap<NodeId, Vec<(&Record, &Admission)>> = BTreeMap::new();
    while let Some(issuer) = admitting.pop() {
        let Some(log) = store.log(issuer) else { continue };
        let word = words.get(&issuer);
        for record in log.of_kind(Kind::Admission) {
            let Some(admission) = admission_in(record) else { continue };
            let node = admission.key.id();
            if roots.contains(&admission.key) || word.is_some_and(|word| !word.admits(record)) {
                continue;
            }
            let admissions = found.entry(node).or_default();
            let was_manager = admissions.iter().any(|(_, a)| a.role == Role::Manager);
            if admission.role == Role::Manager && !was_manager {
                admitting.push(node);
            }
            admissions.push((record, admission));
        }
    }
    for (node, mut admissions) in found {
        admissions.sort_by_key(|(record, _)| (record.hlc, record.origin, record.at()));
        let role = admissions.iter().map(|(_, admission)| admission.role).min();
        let (record, admission) = &admissions[0];
        admitted.insert(
            node,
            Membership {
                key: admission.key,
                role: role.unwrap_or(admission.role),
                admitted_by: Some((record.origin, admission.via)),
                admitted: record.hlc,
            },
        );
    }
    admitted
}

fn chain_of(store: &Store, node: NodeId) -> Chain {
    store.log(node).map(Chain::of).unwrap_or_default()
}

fn removal_in(record: &Record) -> Option<&Removal> {
    Removal::read(record).filter(|removal| removal.key() == record.key()).map(|r| &**r)
}

fn demotes(record: &Record) -> bool {
    record.kind == Kind::Demotion as u16
}

const UNKNOWN: &str = "written by a removed node, and unknown to the manager that removed it";
const UNKNOWN_TO_DEMOTER: &str =
    "written by a demoted manager, and unknown to the manager that demoted it";
const OUTRANKED: &str = "its target outranks its writer, and removed or demoted it";
const PENDING: &str = "pending: the preceding authority record has not arrived";
