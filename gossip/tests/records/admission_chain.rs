//! Verification of admission chains and join tokens, including forged ones.

use crate::support::{Writer, store_of};
use gossip::trust::{AdmissionChainError, MembershipStatus, OfferError, TokenOffer, TokenRefusal};
use gossip::view::derive;
use gossip::{
    AdmissionChain, AdmissionMethod, Applicant, Body, JoinToken, Kind, NodeKey, Record, Role,
    SealKey, Store, TokenRevocation,
};

fn founder_and_two() -> (Writer, Writer, Writer) {
    let (mut founder, _) = Writer::founder(1);
    let (mut manager, worker) = (Writer::new(2), Writer::new(3));
    founder.admit(10, &manager, Role::Manager);
    manager.admit(11, &worker, Role::Worker);
    (founder, manager, worker)
}

fn chain(records: &[&Record]) -> AdmissionChain {
    AdmissionChain(records.iter().map(|record| (*record).clone()).collect())
}

#[test]
fn an_admission_chain_links_the_genesis_to_its_node() {
    let (founder, manager, worker) = founder_and_two();
    let store = store_of(&[&founder, &manager, &worker]);
    let admission_chain = store.admission_chain_of(worker.id()).expect("admitted");
    let verified = admission_chain.verify().expect("a good chain");
    assert_eq!(verified.key, worker.key.public());
    assert_eq!((verified.role, verified.cluster), (Role::Worker, store.cluster()));
    assert_eq!(verified.issuers, [founder.id(), manager.id()]);
    let first =
        store.admission_chain_of(founder.id()).expect("the founder").verify().expect("good");
    assert_eq!((first.role, first.issuers), (Role::Manager, vec![]));
    assert_eq!(store.admission_chain_of(Writer::new(9).id()), None);
}

#[test]
fn invalid_chains_are_refused() {
    let (founder, mut manager, mut worker) = founder_and_two();
    let [genesis, admits_manager] = &founder.records[..] else { panic!("two records") };
    let admits_worker = manager.records[0].clone();
    let (other, _) = Writer::founder(5);
    let accomplice = Writer::new(9);
    let by_worker = worker.admit(20, &accomplice, Role::Manager);
    let facts = manager.facts(21, "web");

    assert!(matches!(AdmissionChain(vec![]).verify(), Err(AdmissionChainError::Empty)));
    let cases = [
        ("no genesis", chain(&[admits_manager])),
        ("a link left out", chain(&[genesis, &admits_worker])),
        ("another cluster's genesis", chain(&[&other.records[0], admits_manager])),
        ("out of order", chain(&[genesis, &admits_worker, admits_manager])),
        ("issued by a worker", chain(&[genesis, admits_manager, &admits_worker, &by_worker])),
        ("not an admission", chain(&[genesis, admits_manager, &facts])),
        ("two geneses", chain(&[genesis, genesis])),
        ("endless", AdmissionChain(vec![genesis.clone(); AdmissionChain::MAX_RECORDS + 1])),
    ];
    for (what, admission_chain) in cases {
        assert!(admission_chain.verify().is_err(), "{what}");
    }
    assert!(chain(&[genesis, admits_manager, &admits_worker]).verify().is_ok());
}

#[test]
fn every_flipped_bit_of_an_admission_chain_is_detected() {
    let (founder, manager, worker) = founder_and_two();
    let store = store_of(&[&founder, &manager, &worker]);
    let admission_chain = store.admission_chain_of(worker.id()).expect("admitted");
    let good = admission_chain.verify().expect("a good chain");
    for (index, record) in admission_chain.0.iter().enumerate() {
        for bit in 0..record.bytes().len() * 8 {
            let mut bytes = record.bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let Ok(flipped) = Record::parse(bytes.into()) else { continue };
            let mut damaged = admission_chain.clone();
            damaged.0[index] = flipped;
            let same = damaged.verify().is_ok_and(|verified| verified == good);
            assert!(!same, "record {index}, bit {bit}");
        }
    }
}

#[test]
fn a_valid_chain_is_checked_against_removals() {
    let (mut founder, manager, worker) = founder_and_two();
    let store = store_of(&[&founder, &manager, &worker]);
    let admission_chain =
        store.admission_chain_of(worker.id()).expect("admitted").verify().expect("good");
    let by_manager =
        store.admission_chain_of(manager.id()).expect("admitted").verify().expect("good");
    let standing =
        |writers: &[&Writer]| admission_chain.membership_status(&derive(&store_of(writers)));
    assert_eq!(standing(&[&founder, &manager]), MembershipStatus::Member);
    assert_eq!(standing(&[&founder]), MembershipStatus::Newcomer);
    let tip = founder.version + 1;
    founder.remove(20, &manager, 1);
    let state = derive(&store_of(&[&founder]));
    assert_eq!(
        admission_chain.membership_status(&state),
        MembershipStatus::Doubtful,
        "its admission may be known"
    );
    founder.records.truncate(tip as usize - 1);
    founder.remove(20, &manager, 0);
    let state = derive(&store_of(&[&founder, &manager]));
    assert_eq!(admission_chain.membership_status(&state), MembershipStatus::TooLate);
    assert_eq!(by_manager.membership_status(&state), MembershipStatus::Removed);
    founder.remove(21, &worker, 0);
    assert_eq!(
        admission_chain.membership_status(&derive(&store_of(&[&founder]))),
        MembershipStatus::Removed
    );
}

#[test]
fn a_late_admission_by_a_demoted_manager_is_invalid() {
    let (mut founder, manager, worker) = founder_and_two();
    let store = store_of(&[&founder, &manager, &worker]);
    let admission_chain =
        store.admission_chain_of(worker.id()).expect("admitted").verify().expect("good");
    founder.end(Kind::Demotion, 20, &manager, 0);
    let state = derive(&store_of(&[&founder, &manager]));
    assert_eq!(admission_chain.membership_status(&state), MembershipStatus::TooLate);
}

struct Token {
    founder: Writer,
    token: JoinToken,
    offer: TokenOffer,
}

/// A cluster with a single-use worker token that expires at time 1,000.
fn with_token() -> Token {
    let (mut founder, cluster) = Writer::founder(1);
    let token = JoinToken::new(cluster, [7; 32]);
    let record = founder.write(10, &token.body(Role::Worker, 1_000, Some(1)).draft());
    let admission_chain = chain(&[&founder.records[0]]);
    let offer =
        TokenOffer { admission_chain: admission_chain.clone(), minter: admission_chain, record };
    Token { founder, token, offer }
}

fn applicant(key: &NodeKey) -> Applicant {
    Applicant::new(key, &SealKey::from_bytes([1; 32]), "web1").expect("a plain name")
}

#[test]
fn a_token_lets_its_holder_in() {
    let Token { mut founder, token, offer } = with_token();
    let body = offer.check(&token, &founder.key.public(), 500).expect("an honest offer");
    let joiner = Writer::new(3);
    let proof = token.sign_join(&joiner.key, applicant(&joiner.key), body.role, [1; 32]);
    let grant = proof.check(&derive(&store_of(&[&founder])), 500).expect("a good proof");
    assert_eq!((grant.role, grant.via), (Role::Worker, AdmissionMethod::Token(token.public())));
    founder.admit_via(20, &joiner, grant.role, grant.via);
    let state = derive(&store_of(&[&founder]));
    assert_eq!(proof.check(&state, 2_000), Ok(grant), "asked again: the answer was lost");
}

#[test]
fn offers_that_prove_nothing_are_refused() {
    let Token { founder, token, offer } = with_token();
    let peer = founder.key.public();
    let non_member = NodeKey::from_seed([9; 32]).public();
    assert!(matches!(offer.check(&token, &non_member, 0), Err(OfferError::NotThePeer)));
    assert!(matches!(offer.check(&token, &peer, 1_000), Err(OfferError::Expired { .. })));

    let other = JoinToken::new(token.cluster(), [8; 32]);
    assert!(matches!(offer.check(&other, &peer, 0), Err(OfferError::Record)));
    let (elsewhere, cluster) = Writer::founder(5);
    let foreign = JoinToken::new(cluster, [7; 32]);
    let refused = offer.check(&foreign, &peer, 0);
    assert!(matches!(refused, Err(OfferError::OtherCluster { .. })));

    let mut minted_elsewhere = offer.clone();
    minted_elsewhere.minter = chain(&[&elsewhere.records[0]]);
    assert!(minted_elsewhere.check(&token, &peer, 0).is_err());
    let mut forged = offer.clone();
    forged.record = Writer::new(9).write(10, &token.body(Role::Manager, 1_000, None).draft());
    assert!(matches!(forged.check(&token, &peer, 0), Err(OfferError::Record)));
}

#[test]
fn a_workers_token_record_convinces_no_joiner() {
    let Token { mut founder, token, mut offer } = with_token();
    let mut worker = Writer::new(3);
    founder.admit(20, &worker, Role::Worker);
    let admission_chain = store_of(&[&founder]).admission_chain_of(worker.id()).expect("admitted");
    offer.minter = admission_chain;
    offer.record = worker.write(21, &token.body(Role::Worker, 1_000, None).draft());
    let refused = offer.check(&token, &founder.key.public(), 0);
    assert!(matches!(refused, Err(OfferError::Record)));
}

#[test]
fn invalid_proofs_are_refused_with_the_reason() {
    let Token { mut founder, token, .. } = with_token();
    let key = NodeKey::from_seed([3; 32]);
    let state = |founder: &Writer| derive(&store_of(&[founder]));
    let proof = |role| token.sign_join(&key, applicant(&key), role, [1; 32]);
    let good = proof(Role::Worker);
    let now = state(&founder);
    assert_eq!(good.check(&now, 1_000), Err(TokenRefusal::Expired));
    assert_eq!(proof(Role::Manager).check(&now, 0), Err(TokenRefusal::OtherRole));

    let unknown = JoinToken::new(token.cluster(), [8; 32]);
    let unknown = unknown.sign_join(&key, applicant(&key), Role::Worker, [1; 32]);
    assert_eq!(unknown.check(&now, 0), Err(TokenRefusal::Unknown));
    let not_ours =
        token.sign_join(&NodeKey::from_seed([4; 32]), applicant(&key), Role::Worker, [1; 32]);
    assert_eq!(not_ours.check(&now, 0), Err(TokenRefusal::Invalid));
    let elsewhere = derive(&Store::new(Writer::founder(5).0.records.remove(0)).expect("genesis"));
    assert_eq!(good.check(&elsewhere, 0), Err(TokenRefusal::OtherCluster));

    founder.admit_via(20, &Writer::new(6), Role::Worker, AdmissionMethod::Token(token.public()));
    assert_eq!(good.check(&state(&founder), 0), Err(TokenRefusal::UsedUp { uses: 1 }));
    founder.write(21, &TokenRevocation { key: token.public() }.draft());
    assert_eq!(good.check(&state(&founder), 0), Err(TokenRefusal::Revoked));
    founder.remove(22, &Writer::new(3), 0);
    assert_eq!(good.check(&state(&founder), 0), Err(TokenRefusal::Removed));
}

#[test]
fn a_relay_that_alters_a_proof_gains_nothing() {
    let Token { founder, token, .. } = with_token();
    let state = derive(&store_of(&[&founder]));
    let key = NodeKey::from_seed([3; 32]);
    let proof = token.sign_join(&key, applicant(&key), Role::Worker, [1; 32]);
    let bytes = gossip::wire::encode(&proof);
    let good = proof.check(&state, 0).expect("a good proof");
    for bit in 0..bytes.len() * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let altered = gossip::wire::decode::<gossip::trust::TokenProof, 4_096>(&bytes);
        let granted = altered.ok().and_then(|altered| altered.check(&state, 0).ok());
        assert!(granted.is_none_or(|granted| granted == good), "bit {bit}");
    }
}
