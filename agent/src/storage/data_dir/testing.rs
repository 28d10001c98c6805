//! Test data: a cluster of one node.

use gossip::genesis::{self, GenesisParams};
use gossip::net::{Identity, Snapshot};
use gossip::{AdmissionChain, ClusterId, Draft, Hlc, Kind, LiveSet, Stamp};

/// A cluster that `identity` has created and written its facts in.
pub(crate) fn member(identity: &Identity) -> (ClusterId, AdmissionChain, Snapshot) {
    let key = &identity.key;
    let params = GenesisParams::new("lab", key.public(), [0; 32]);
    let (genesis, _) = genesis::create(params, key, Hlc(1)).expect("a short name");
    let facts = Draft { kind: Kind::NodeFacts as u16, key: Vec::new(), value: Some(vec![1]) };
    let stamp = Stamp { epoch: 1, version: 2, hlc: Hlc(2) };
    let facts = LiveSet::from_iter([&genesis]).sign(key, stamp, &facts).expect("short");
    let admission_chain = AdmissionChain(vec![genesis.clone()]);
    let cluster = admission_chain.verify().expect("valid").cluster;
    let addresses = [(key.id(), vec![[192, 0, 2, 1].into()])].into();
    (cluster, admission_chain, Snapshot { records: vec![genesis, facts], addresses })
}
