//! Fuzz target: the messages on QUIC streams (sync, push, hello, join and RPC).
//!
//! A message is a type (one byte) and its encoding. Sync messages and pushes go on to a worker's
//! replica, as if its manager had sent them.

use std::sync::LazyLock;
use std::time::Instant;

use serde::Serialize;
use serde::de::DeserializeOwned;
use types::{Hash, NodeId, SealPublicKey};

use super::hello::{Hello, HelloRefusal, HelloReply};
use super::join::{FromJoiner, MAX_JOIN, ToJoiner};
use super::rpc;
use crate::body::{AdmissionMethod, Body, HostNetworks, Kind, NameHolders, RingId, Role};
use crate::genesis::{self, GenesisParams};
use crate::hlc::Hlc;
use crate::keys::NodeKey;
use crate::live::LiveSet;
use crate::record::{Draft, Record, Stamp};
use crate::replica::{Payload, Replica, ReplicaConfig};
use crate::sync::{SyncReply, SyncRequest, decode_push, encode_push};
use crate::trust::{AdmissionChain, ApprovalRefusal, Commitment, TokenRefusal};
use crate::wire;

/// Single messages of every type, and the replies of a whole sync round.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let origin = manager_id();
    let hash = Hash::of(&[]);
    let mut manager = replica(MANAGER, &LOG);
    let mut messages = Vec::new();
    for request in [
        SyncRequest::Compare { digest: [0; 16] },
        SyncRequest::Range { origin, above: (1, 1) },
        SyncRequest::Ranges { origin, above: (1, 2), further: [(origin, (1, 3))].into() },
        SyncRequest::Listing { origin, after: None },
        SyncRequest::Fetch { origin, keys: LOG.iter().map(Record::record_key).collect() },
    ] {
        messages.push(typed(REQUEST, &request));
        let reply = manager.handle_request(Instant::now(), key(WORKER).id(), request);
        messages.push(typed(REPLY, &reply));
    }
    let member = (0u32, admission_chain(), SealPublicKey([3; 32]), [4u8; 8]);
    let space = (0u32, RingId::Vnis, Some((1u128, 9u128)), vec![hash]);
    messages.extend([
        [vec![PUSH], encode_push(&LOG[2..])].concat(),
        typed(HELLO, &member),
        typed(HELLO, &Hello::Guest),
        typed(HELLO_REPLY, &member),
        typed(HELLO_REPLY, &HelloReply::Removed(LOG.clone())),
        typed(HELLO_REPLY, &HelloReply::Refused(HelloRefusal::Busy)),
        typed(ADMISSION_CHAIN, &admission_chain()),
        typed(FROM_JOINER, &FromJoiner::Token(key(WORKER).public())),
        typed(FROM_JOINER, &FromJoiner::Commitment(Commitment(hash))),
        typed(TO_JOINER, &ToJoiner::TokenRefused(TokenRefusal::Expired)),
        typed(TO_JOINER, &ToJoiner::ApprovalRefused(ApprovalRefusal::Rejected)),
        typed(RPC_REQUEST, &space),
        typed(RPC_RESPONSE, &rpc::Response::Command(b"{}".to_vec())),
    ]);
    let mut seeds: Vec<_> = messages.into_iter().map(|message| vec![message]).collect();
    seeds.push(sync_round(&mut manager));
    seeds
}

/// Decodes and handles the messages, and returns whether all are valid.
///
/// # Panics
/// A message changes when it is encoded and decoded again, or a record that the manager did not
/// sign is accepted.
pub fn run(messages: &[Vec<u8>]) -> bool {
    let mut worker = None;
    let is_valid = messages.iter().all(|message| handle(&mut worker, message).is_some());
    if let Some(worker) = &mut worker {
        for (_, log) in worker.store().logs() {
            assert!(
                log.live().chain(log.strays()).chain(log.head()).all(|record| LOG.contains(record))
            );
        }
        assert_eq!(worker.state().nodes.len(), 2);
    }
    is_valid
}

/// The replica is started on demand, because that verifies signatures and most mutated messages do
/// not decode.
fn handle(worker: &mut Option<Replica>, message: &[u8]) -> Option<()> {
    let (&kind, bytes) = message.split_first()?;
    match kind {
        REQUEST => {
            let request = SyncRequest::decode(bytes).ok()?;
            assert_eq!(SyncRequest::decode(&request.encode()).ok().as_ref(), Some(&request));
            let worker = worker.get_or_insert_with(syncing_worker);
            let reply = worker.handle_request(Instant::now(), manager_id(), request);
            assert_eq!(SyncReply::decode(&reply.encode()).ok(), Some(reply));
        }
        REPLY => {
            let reply = SyncReply::decode(bytes).ok()?;
            assert_eq!(SyncReply::decode(&reply.encode()).ok().as_ref(), Some(&reply));
            let worker = worker.get_or_insert_with(syncing_worker);
            worker.handle_reply(Instant::now(), UNIX_MS, manager_id(), reply);
        }
        PUSH => {
            let records = decode_push(bytes).ok()?;
            assert_eq!(decode_push(&encode_push(&records)).ok().as_ref(), Some(&records));
            let worker = worker.get_or_insert_with(syncing_worker);
            worker.handle_push(Instant::now(), UNIX_MS, manager_id(), records);
        }
        ADMISSION_CHAIN => {
            let chain = round_trip::<AdmissionChain>(bytes)?;
            chain.verify().ok()?;
            assert!(chain.0.iter().all(|record| LOG.contains(record)));
        }
        HELLO => drop(round_trip::<Hello>(bytes)?),
        HELLO_REPLY => drop(round_trip::<HelloReply>(bytes)?),
        FROM_JOINER => drop(round_trip::<FromJoiner>(bytes)?),
        TO_JOINER => drop(round_trip::<ToJoiner>(bytes)?),
        RPC_REQUEST => drop(round_trip::<rpc::Request>(bytes)?),
        RPC_RESPONSE => drop(round_trip::<rpc::Response>(bytes)?),
        _ => return None,
    }
    Some(())
}

fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let encoded = wire::encode(&wire::decode::<T, MAX_JOIN>(bytes).ok()?);
    let again = wire::decode::<T, MAX_JOIN>(&encoded).expect("an encoded message decodes");
    assert_eq!(wire::encode(&again), encoded);
    Some(again)
}

fn typed(kind: u8, message: &impl Serialize) -> Vec<u8> {
    [vec![kind], wire::encode(message)].concat()
}

/// The replies that bring the worker up to date.
fn sync_round(manager: &mut Replica) -> Vec<Vec<u8>> {
    let mut worker = syncing_worker();
    let mut replies = Vec::new();
    while let Some(transmit) = worker.poll_transmit() {
        if let Payload::Request(request) = transmit.what {
            let reply = manager.handle_request(Instant::now(), worker.node(), request);
            replies.push(typed(REPLY, &reply));
            worker.handle_reply(Instant::now(), UNIX_MS, manager_id(), reply);
        }
    }
    let head = worker.store().log(manager_id()).and_then(|log| log.head());
    assert_eq!(head, LOG.last(), "the round is complete");
    replies
}

/// A worker that holds only its admission chain and waits for the manager's reply.
fn syncing_worker() -> Replica {
    let mut worker = replica(WORKER, &[]);
    worker.sync_with(Instant::now(), manager_id());
    worker
}

fn replica(node: u8, records: &[Record]) -> Replica {
    let config =
        ReplicaConfig { key: key(node), admission_chain: admission_chain(), booted: false };
    Replica::new(config, records.to_vec(), Instant::now(), UNIX_MS, 0).expect("a valid chain")
}

fn admission_chain() -> AdmissionChain {
    AdmissionChain(LOG[..2].to_vec())
}

fn manager_id() -> NodeId {
    LOG[0].origin
}

fn key(node: u8) -> NodeKey {
    NodeKey::from_seed([node; 32])
}

/// The manager's log: the genesis, the worker's admission, and records of which one is superseded.
static LOG: LazyLock<Vec<Record>> = LazyLock::new(|| {
    let manager = key(MANAGER);
    let params = GenesisParams::new("lab", key(9).public(), [2; 32]);
    let (genesis, _) = genesis::create(params, &manager, Hlc(1)).expect("a valid name");
    let worker = key(WORKER).public();
    let admission = Draft {
        kind: Kind::Admission as u16,
        key: worker.id().as_bytes().to_vec(),
        value: Some(wire::encode(&(
            worker,
            Role::Worker,
            AdmissionMethod::Approval,
            Some(genesis.hash()),
        ))),
    };
    let host_networks = HostNetworks::default().draft();
    let drafts = [admission, host_networks.clone(), NameHolders::default().draft(), host_networks];
    let mut live = LiveSet::default();
    live.apply(&genesis);
    let mut log = vec![genesis];
    for (version, draft) in (2..).zip(&drafts) {
        let stamp = Stamp { epoch: 1, version, hlc: Hlc(version) };
        let record = live.sign(&manager, stamp, draft).expect("the value fits");
        live.apply(&record);
        log.push(record);
    }
    log
});

const MANAGER: u8 = 1;
const WORKER: u8 = 2;
const UNIX_MS: u64 = 1_700_000_000_000;

const REQUEST: u8 = 0;
const REPLY: u8 = 1;
const PUSH: u8 = 2;
const ADMISSION_CHAIN: u8 = 3;
const HELLO: u8 = 4;
const HELLO_REPLY: u8 = 5;
const FROM_JOINER: u8 = 6;
const TO_JOINER: u8 = 7;
const RPC_REQUEST: u8 = 8;
const RPC_RESPONSE: u8 = 9;
