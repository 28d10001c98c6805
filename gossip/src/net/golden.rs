//! A sample of every message between nodes; see [`crate::golden`].

use std::collections::VecDeque;
use std::time::Instant;

use foca::{Header, Member, Message, State};
use types::{ClusterId, Hash, NodeId};

use super::hello::{Hello, HelloRefusal, HelloReply, MemberHello};
use super::join::{FromJoiner, ToJoiner};
use super::link::encode_answer;
use super::rpc::{Request, Response, SpaceRefusal, SpaceRequest};
use crate::golden::{check, genesis, key, variants};
use crate::node::JoinBundle;
use crate::swim::SwimId;
use crate::sync::message::{ListingEntry, LogPart, Summary};
use crate::trust::{
    ApprovalRefusal, Challenge, Commitment, Reveal, RevealAccepted, TokenOffer, TokenRefusal,
};
use crate::*;

const NODE: NodeId = NodeId::from_bytes([0x22; 16]);
const HASH: Hash = Hash::from_bytes([0x44; 32]);
const CLUSTER: ClusterId = ClusterId::from_bytes([5; 32]);

fn admission_chain() -> AdmissionChain {
    AdmissionChain(vec![genesis()])
}

fn sealer(n: u8) -> Sealer {
    let (id, key) = (|n| NodeId::from_bytes([n; 16]), |n| SealKey::from_bytes([n; 32]));
    let mut sealer = Sealer::new(CLUSTER, id(n), key(n), [n; 32]);
    sealer.set_peer(id(3 - n), key(3 - n).public());
    sealer
}

#[test]
fn hellos_keep_their_bytes() {
    let seal = SealKey::from_bytes([6; 32]).public();
    let member =
        MemberHello { admission_chain: admission_chain(), seal, session: sealer(1).session() };
    variants("hello", &[Hello::Member(member.clone()), Hello::Guest]);
    let refused = HelloReply::Refused(Busy);
    let removed = HelloReply::Removed(vec![genesis()]);
    let observed = HelloReply::Observed(member.clone(), [192, 0, 2, 1].into());
    variants("hello-reply", &[HelloReply::Member(member), removed, refused, observed]);
    use HelloRefusal::*;
    variants("hello-refusal", &[OtherCluster(CLUSTER), Invalid, Doubtful, Busy]);
}

#[test]
fn the_join_exchange_keeps_its_bytes() {
    let applicant = Applicant::new(&key(), &SealKey::from_bytes([6; 32]), "h2").unwrap();
    let (token, signature) = (JoinToken::new(CLUSTER, [7; 32]), key().sign(b"sample"));
    let (role, nonce) = (Role::Worker, [8; 32]);
    let from_joiner = [
        FromJoiner::Token(token.public()),
        FromJoiner::Proof(Box::new(token.sign_join(&key(), applicant.clone(), role, nonce))),
        FromJoiner::Commitment(Commitment(HASH)),
        FromJoiner::Reveal(Box::new(Reveal { applicant, role, nonce, signature })),
    ];
    variants("from-joiner", &from_joiner);
    let offer = TokenOffer {
        admission_chain: admission_chain(),
        minter: admission_chain(),
        record: genesis(),
    };
    let admitted =
        JoinBundle { admission_chain: admission_chain(), records: vec![genesis()], manager: NODE };
    let to_joiner = [
        ToJoiner::Offer(Box::new(offer)),
        ToJoiner::TokenRefused(TokenRefusal::Expired),
        ToJoiner::Challenge(Box::new(Challenge {
            admission_chain: admission_chain(),
            nonce,
            signature,
        })),
        ToJoiner::Pending { accepted: RevealAccepted { signature }, manager: "h1".into() },
        ToJoiner::Waiting,
        ToJoiner::ApprovalRefused(Rejected),
        ToJoiner::NoManager,
        ToJoiner::Admitted(Box::new(admitted)),
    ];
    variants("to-joiner", &to_joiner);
    {
        use TokenRefusal::*;
        let used_up = UsedUp { uses: 3 };
        let all = [OtherCluster, Invalid, Unknown, Expired, used_up, OtherRole, Removed, Revoked];
        variants("token-refusal", &all);
    }
    use ApprovalRefusal::*;
    variants("approval-refusal", &[TooMany, NotOpen, Invalid, Removed, Rejected, TimedOut]);
}

#[test]
fn anti_entropy_keeps_its_bytes() {
    let (origin, above, key) = (NODE, (1, 300), (18, vec![1, 2]));
    let requests = [
        SyncRequest::Compare { digest: [1; 16] },
        SyncRequest::Range { origin, above },
        SyncRequest::Listing { origin, after: Some(key.clone()) },
        SyncRequest::Fetch { origin, keys: vec![key.clone()] },
        SyncRequest::Ranges { origin, above, further: [(origin, (3, 4))].into() },
        SyncRequest::CompareBuckets { digest: [1; 16], buckets: vec![[2; 16], [3; 16]] },
    ];
    variants("sync-request", &requests);
    {
        use sync::message::DigestDatagram::*;
        variants("digest-datagram", &[Request([1; 16]), Reply([2; 16])]);
    }
    let part = LogPart { origin, head: Some(genesis()), records: vec![genesis()], more: true };
    let summary = Summary { origin, complete: above, head: (1, 301), root: [2; 16] };
    let entries = vec![ListingEntry { key, version: 5, hash: HASH }];
    let replies = [
        SyncReply::Equal,
        SyncReply::Summaries(vec![summary]),
        SyncReply::Range(part.clone()),
        SyncReply::Listing { origin, head: genesis(), entries, more: false },
        SyncReply::Records { origin, complete: above, records: vec![genesis()] },
        SyncReply::Unavailable,
        SyncReply::Ranges { first: part.clone(), further: vec![part] },
    ];
    variants("sync-reply", &replies);
    check("sync-answer", &encode_answer(1_700_000_000_000, &SyncReply::Equal));
    check("push", &sync::encode_push(&[genesis()]));
}

#[test]
fn requests_keep_their_bytes() {
    let ring = RingId::Vnis;
    let space = SpaceRequest { ring, want: Some((1, 1 << 70)), known: vec![HASH] };
    variants("request", &[Request::Space(space), Request::Command(b"{}".to_vec())]);
    let (from, to) = (key().id(), NODE);
    let grant =
        RangeGrantBody { ring, first: 1, last: 9, from, to, parent: None, epoch: 1, serial: 2 };
    let space = Response::Space(Ok(vec![SignedRangeGrant::sign(grant, &key())]));
    variants("response", &[space, Response::Command(b"{}".to_vec()), Response::Unknown]);
    use SpaceRefusal::*;
    variants("space-refusal", &[NothingFree, UnknownRing, NotAManager, NotWritten, Fenced]);
}

/// foca defines these types, so this also catches an update of foca that changes them.
#[test]
fn swim_packets_keep_their_bytes() {
    let id = |generation| SwimId { node: NODE, generation };
    let (other, probe_number) = (id(3), 9);
    let messages = [
        Message::Ping(probe_number),
        Message::Ack(probe_number),
        Message::PingReq { target: other, probe_number },
        Message::IndirectPing { origin: other, probe_number },
        Message::IndirectAck { target: other, probe_number },
        Message::ForwardedAck { origin: other, probe_number },
        Message::Announce,
        Message::Feed,
        Message::Gossip,
        Message::Broadcast,
        Message::TurnUndead,
    ];
    variants("swim-message", &messages);
    variants("swim-state", &[State::Alive, State::Suspect, State::Down]);
    let header = Header { src: id(1), src_incarnation: 4, dst: id(2), message: Message::Gossip };
    check("swim-header", &wire::encode(&header));
    check("swim-member", &wire::encode(&Member::new(other, 5, State::Suspect)));
}

#[test]
fn encrypted_datagrams_keep_their_bytes() {
    let (now, mut ends, payload) = (Instant::now(), [sealer(1), sealer(2)], [7; 64]);
    let first = ends[0].seal(NodeId::from_bytes([2; 16]), &payload).unwrap();
    let (mut in_flight, mut sent, mut received) = (VecDeque::from([(1, first)]), 0, Vec::new());
    while let Some((to, datagram)) = in_flight.pop_front() {
        check(&format!("datagram.{sent}"), &datagram);
        sent += 1;
        match ends[to].open(now, ([192, 0, 2, 1], 7947).into(), &datagram) {
            OpenOutcome::Swim { payload, .. } => received.push(payload),
            OpenOutcome::Reply(replies) => {
                in_flight.extend(replies.into_iter().map(|r| (1 - to, r)))
            }
            OpenOutcome::Nothing => {}
        }
    }
    assert_eq!(received, [payload]);
}
