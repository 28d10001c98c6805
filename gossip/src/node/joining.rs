//! Collects the records that a joining node needs: the offer for its token, and its first records
//! once it is admitted.

use types::NodeId;

use super::Node;
use super::interface::JoinBundle;
use crate::body::Kind;
use crate::keys::PublicKey;
use crate::record::Record;
use crate::trust::TokenOffer;

impl Node {
    /// What a new member needs to start: its admission chain, and the chains and facts of the
    /// managers.
    pub(super) fn admitted(&mut self, node: NodeId) -> Option<JoinBundle> {
        let state = self.replica.state();
        let store = self.replica.store();
        let admission_chain = store.admission_chain_of(node)?;
        let mut records: Vec<Record> = Vec::new();
        for manager in state.managers().take(MAX_MANAGERS_SENT) {
            let chain =
                store.admission_chain_of(manager.id).map(|admission_chain| admission_chain.0);
            let facts = store.log(manager.id).map(|log| log.of_kind(Kind::NodeFacts));
            for record in chain.into_iter().flatten().chain(facts.into_iter().flatten().cloned()) {
                if !records.contains(&record) {
                    records.push(record);
                }
            }
        }
        Some(JoinBundle { admission_chain, records, manager: self.replica.node() })
    }

    /// The proof that `token` is valid in this cluster, for a node that wants to join with it.
    pub fn offer(&mut self, token: PublicKey) -> Option<Box<TokenOffer>> {
        let state = self.replica.state();
        let minter = state.tokens.get(&token)?.minted_by;
        let store = self.replica.store();
        let key = (Kind::Token as u16, token.0.to_vec());
        Some(Box::new(TokenOffer {
            admission_chain: store.admission_chain_of(self.replica.node())?,
            minter: store.admission_chain_of(minter)?,
            record: store.log(minter)?.get(&key)?.clone(),
        }))
    }
}

/// Most managers whose records a new member gets.
const MAX_MANAGERS_SENT: usize = 16;
