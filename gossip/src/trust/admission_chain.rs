//! The admission chain, by which a node proves its membership: the genesis record, then each
//! admission from the first manager down to the node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{ClusterId, NodeId};

use crate::body::{Genesis, Kind, Role};
use crate::genesis::{self, GenesisError};
use crate::keys::PublicKey;
use crate::record::Record;
use crate::state::ClusterState;
use crate::store::{Store, admission_in};

/// An admission chain: the genesis, then admissions, each signed by the node that the previous
/// record admits. It can be verified without other state. [`VerifiedChain::membership_status`]
/// checks whether one of its nodes was removed since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionChain(pub Vec<Record>);

/// What an admission chain proves about the node at its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedChain {
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster's first record.
    pub genesis: Genesis,
    /// The admitted key.
    pub key: PublicKey,
    /// Its role.
    pub role: Role,
    /// The issuers, from the first manager or the recovery key downward; empty for the first
    /// manager.
    pub issuers: Vec<NodeId>,
}

/// What the local records say about the node at the end of a valid admission chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipStatus {
    /// A member.
    Member,
    /// It was removed, and its key is refused permanently.
    Removed,
    /// The node is not a member in the local state, and one of its issuers was removed. The records
    /// that show whether the admission preceded that removal are missing.
    Doubtful,
    /// Admitted by a removed or demoted issuer, whose remover did not know of the admission.
    TooLate,
    /// Not known here yet, and no removal or demotion invalidates its chain.
    Newcomer,
}

/// Why an admission chain is invalid.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionChainError {
    /// No record at all.
    #[error("the admission chain is empty")]
    Empty,
    /// More admissions than a chain may have.
    #[error("the admission chain has {len} records; the limit is {}", AdmissionChain::MAX_RECORDS)]
    TooLong {
        /// Records found.
        len: usize,
    },
    /// The first record is not a valid genesis.
    #[error("the admission chain does not start with a valid genesis record")]
    Genesis(#[source] GenesisError),
    /// A record is not a well-formed admission.
    #[error("record {index} of the admission chain is not an admission")]
    NotAnAdmission {
        /// Its index in the chain.
        index: usize,
    },
    /// An admission is not signed by the previous node in the chain.
    #[error(
        "record {index} of the admission chain is not signed by the node that the previous record admits"
    )]
    Forged {
        /// Its index in the chain.
        index: usize,
    },
    /// An admission by a worker.
    #[error("record {index} of the admission chain was written by a worker")]
    IssuerIsWorker {
        /// Its index in the chain.
        index: usize,
    },
}

impl AdmissionChain {
    /// Most records of an admission chain, the genesis included.
    pub const MAX_RECORDS: usize = 64;

    /// Checks every link, with no other state.
    ///
    /// # Errors
    /// The chain is empty or too long, or a link is invalid.
    pub fn verify(&self) -> Result<VerifiedChain, AdmissionChainError> {
        let (first, admissions) = self.0.split_first().ok_or(AdmissionChainError::Empty)?;
        if self.0.len() > Self::MAX_RECORDS {
            return Err(AdmissionChainError::TooLong { len: self.0.len() });
        }
        let (cluster, genesis) = genesis::verify(first).map_err(AdmissionChainError::Genesis)?;
        let mut key = genesis.manager;
        let mut role = Role::Manager;
        let mut issuers = Vec::new();
        for (index, record) in (1..).zip(admissions) {
            let admission =
                admission_in(record).ok_or(AdmissionChainError::NotAnAdmission { index })?;
            if role != Role::Manager {
                return Err(AdmissionChainError::IssuerIsWorker { index });
            }
            if index == 1 && record.verify(&genesis.recovery) {
                key = genesis.recovery;
            } else if !record.verify(&key) {
                return Err(AdmissionChainError::Forged { index });
            }
            issuers.push(key.id());
            key = admission.key;
            role = admission.role;
        }
        Ok(VerifiedChain { cluster, genesis, key, role, issuers })
    }

    /// The genesis record, if there is any record.
    pub fn genesis(&self) -> Option<&Record> {
        self.0.first()
    }
}

impl VerifiedChain {
    /// The node.
    pub fn node(&self) -> NodeId {
        self.key.id()
    }

    /// The membership status of the chain's node in `state`.
    pub fn membership_status(&self, state: &ClusterState) -> MembershipStatus {
        let node = self.node();
        if state.is_removed(node) {
            MembershipStatus::Removed
        } else if state.nodes.contains_key(&node) {
            MembershipStatus::Member
        } else {
            // A current manager's admissions are valid however it became one, so only the issuers
            // after it matter.
            let manager = |node: &NodeId| {
                state.nodes.get(node).is_some_and(|node| node.role == Role::Manager)
            };
            let since = self.issuers.iter().rposition(manager).map_or(0, |at| at + 1);
            let mut silenced =
                self.issuers[since..].iter().filter(|node| state.is_silenced(**node));
            match silenced.next().map(|node| state.removed.get(node)) {
                None => MembershipStatus::Newcomer,
                Some(Some(removed)) if !removed.is_settled => MembershipStatus::Doubtful,
                Some(_) => MembershipStatus::TooLate,
            }
        }
    }
}

impl Store {
    /// The shortest stored admission chain of a node. For a node that was ever a manager, this is a
    /// chain that admits it as a manager.
    pub fn admission_chain_of(&self, node: NodeId) -> Option<AdmissionChain> {
        self.chain_to(node, Role::Manager).or_else(|| self.chain_to(node, Role::Worker))
    }

    fn chain_to(&self, node: NodeId, role: Role) -> Option<AdmissionChain> {
        let first = self.genesis().manager.id();
        let recovery = self.genesis().recovery.id();
        let mut geneses = self.log(first)?.of_kind(Kind::Genesis);
        let genesis = geneses.find(|record| genesis::cluster_of(record) == self.cluster())?;
        let root = vec![genesis.clone()];
        let mut chains = BTreeMap::from([(first, root.clone()), (recovery, root)]);
        let mut layer = vec![first, recovery];
        while !chains.contains_key(&node) && !layer.is_empty() {
            let mut next = Vec::new();
            for issuer in layer {
                let Some(log) = self.log(issuer) else { continue };
                for record in log.of_kind(Kind::Admission) {
                    let Some(admission) = admission_in(record) else { continue };
                    let admitted = admission.key.id();
                    let leads_on = admission.role == Role::Manager
                        || (admitted == node && admission.role == role);
                    if !leads_on || chains.contains_key(&admitted) {
                        continue;
                    }
                    let mut chain = chains[&issuer].clone();
                    chain.push(record.clone());
                    chains.insert(admitted, chain);
                    next.push(admitted);
                }
            }
            layer = next;
        }
        chains.remove(&node).filter(|_| node == first || node != recovery).map(AdmissionChain)
    }
}
