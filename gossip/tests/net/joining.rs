//! Joining by token and by approval.

use gossip::net::{ApproveError, DialError, JoinError, JoinMethod, WriteError, unix_ms};
use gossip::trust::{ApprovalRefusal, TokenRefusal};
use gossip::{AdmissionMethod, Body, ClusterId, JoinToken, OwnLog, Role, TokenRevocation};

use crate::node::{Host, until};

#[tokio::test]
async fn a_token_admits_a_node_and_records_flow_both_ways() {
    let a = Host::new("a", 1).init().await;
    let token = a.mint(Role::Manager, Some(1)).await;
    let b = Host::new("b", 2).join(a.advertise, &token).await;
    for (node, other) in [(&a, &b), (&b, &a)] {
        let id = other.id();
        node.sees("both members and their facts", |state| {
            let named = |name: &str| {
                state.nodes.values().any(|n| n.facts.as_ref().is_some_and(|f| f.name == name))
            };
            state.nodes.len() == 2 && named("a") && named("b")
        })
        .await;
        let address = other.advertise.ip();
        node.sees_members("the other, alive, at a proved address, with equal records", |members| {
            let member = members.0.get(&id);
            member.is_some_and(|member| {
                member.state == gossip::MemberState::Alive
                    && member.address == Some(address)
                    && member.equal == Some(true)
                    && member.last_heard.is_some()
            })
        })
        .await;
    }
    assert_eq!(
        a.state().nodes[&b.id()].admitted_by,
        Some((a.id(), AdmissionMethod::Token(token.public())))
    );
    let by_a = a.mint(Role::Worker, None).await.public();
    b.sees("a's record", |state| state.tokens.contains_key(&by_a)).await;
    let by_b = b.mint(Role::Worker, None).await.public();
    a.sees("b's record", |state| state.tokens.contains_key(&by_b)).await;
    assert_eq!(a.state(), b.state());

    // On a busy host, a SWIM suspicion may also wake the member watchers. The test therefore passes
    // as soon as one record arrives without waking them.
    let mut members = b.handle.members();
    for attempt in 0.. {
        assert!(attempt < 20, "every record woke the watchers of the members");
        members.borrow_and_update();
        let token = a.mint(Role::Worker, None).await.public();
        b.sees("another record", |state| state.tokens.contains_key(&token)).await;
        b.sees_members("equal records", |members| members.all_equal()).await;
        if !members.has_changed().expect("gossip runs") {
            break;
        }
    }
}

#[tokio::test]
async fn a_worker_passes_a_token_join_on_to_a_manager() {
    let a = Host::new("a", 3).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", 4).join(a.advertise, &token).await;
    b.sees("the token", |state| state.tokens.contains_key(&token.public())).await;
    let c = Host::new("c", 5).join(b.advertise, &token).await;
    for node in [&a, &b, &c] {
        node.sees("three members with facts", |state| {
            state.nodes.values().filter(|node| node.facts.is_some()).count() == 3
        })
        .await;
    }
    assert_eq!(c.state().nodes[&c.id()].role, Role::Worker);
    assert_eq!(c.state().nodes[&c.id()].admitted_by.map(|(by, _)| by), Some(a.id()));
}

#[tokio::test]
async fn without_a_manager_in_reach_a_worker_says_so() {
    let a = Host::new("a", 6).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", 7).join(a.advertise, &token).await;
    b.sees("the token", |state| state.tokens.contains_key(&token.public())).await;
    a.stop().await;
    let c = Host::new("c", 8);
    for how in [JoinMethod::Token(token), JoinMethod::Approval] {
        let refused = c.try_join(&c.bind(), b.advertise, how).await;
        assert!(matches!(refused, Err(JoinError::NoManager)), "{refused:?}");
    }
}

#[tokio::test]
async fn an_operator_admits_a_node_by_its_code() {
    let a = Host::new("a", 9).init().await;
    let (code, manager, joining) = Host::new("b", 10).ask(a.advertise).await;
    assert_eq!(manager, "a");
    let pending = a.handle.pending_joins();
    assert_eq!(pending.len(), 1);
    assert_eq!(pending[0].name, "b");
    let wrong = if code == "AAAAAA" { "BBBBBB" } else { "AAAAAA" };
    let unknown = a.handle.approve(wrong, Role::Worker).await;
    assert!(matches!(unknown, Err(ApproveError::Decide(_))), "{unknown:?}");

    let approved = a.handle.approve(&code.to_lowercase(), Role::Manager).await;
    assert_eq!(approved.expect("the code shown").name, "b");
    let b = joining.await.expect("no panic").expect("approved");
    assert_eq!(b.state().nodes[&b.id()].role, Role::Manager);
    assert!(a.handle.pending_joins().is_empty());
    let again = a.handle.approve(&code, Role::Worker).await;
    assert!(matches!(again, Err(ApproveError::Decide(_))), "{again:?}");

    // If the reply was lost, b can repeat its join without a second approval.
    let (b, admission_chain) = b.stop().await;
    let again = b.try_join(&b.bind(), a.advertise, JoinMethod::Approval).await;
    assert_eq!(again.expect("a member").admission_chain, admission_chain);
}

#[tokio::test]
async fn an_approval_is_passed_on_by_a_worker_and_may_be_denied() {
    let a = Host::new("a", 11).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", 12).join(a.advertise, &token).await;
    let (code, manager, joining) = Host::new("c", 13).ask(b.advertise).await;
    assert_eq!(manager, "a");
    assert!(b.handle.pending_joins().is_empty(), "b only passes it on");
    a.handle.reject(&code).await.expect("the code shown");
    let rejected = joining.await.expect("no panic").err();
    assert!(
        matches!(rejected, Some(JoinError::Approval(ApprovalRefusal::Rejected))),
        "{rejected:?}"
    );

    let (code, _, joining) = Host::new("c", 13).ask(b.advertise).await;
    a.handle.approve(&code, Role::Worker).await.expect("the code shown");
    let c = joining.await.expect("no panic").expect("approved");
    assert_eq!(c.state().nodes[&c.id()].admitted_by, Some((a.id(), AdmissionMethod::Approval)));
}

#[tokio::test]
async fn an_abandoned_join_cannot_be_approved() {
    let a = Host::new("a", 14).init().await;
    let (code, _, joining) = Host::new("b", 15).ask(a.advertise).await;
    joining.abort();
    let gone = async {
        while !a.handle.pending_joins().is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    // The deadline is below QUIC's idle timeout of 30 s, which would close the connection anyway.
    tokio::time::timeout(std::time::Duration::from_secs(25), gone).await.expect("noticed");
    let approved = a.handle.approve(&code, Role::Worker).await;
    assert!(approved.is_err(), "{approved:?}");
    assert_eq!(a.state().nodes.len(), 1);
}

#[tokio::test]
async fn refused_tokens_report_the_reason() {
    let a = Host::new("a", 16).init().await;
    let b = Host::new("b", 17);
    let refusal = async |token: JoinToken| {
        let refused = b.try_join(&b.bind(), a.advertise, JoinMethod::Token(token)).await;
        refused.expect_err("no good token")
    };
    let cluster = a.handle.cluster();

    let other = JoinToken::new(ClusterId::from_bytes([9; 32]), rand::random());
    let error = refusal(other).await;
    assert!(
        matches!(error, JoinError::OtherCluster { found, .. } if found == cluster),
        "{error:?}"
    );
    assert_eq!(error.code(), "wrong_cluster");

    let error = refusal(JoinToken::new(cluster, rand::random())).await;
    assert!(matches!(error, JoinError::Token(TokenRefusal::Unknown)), "{error:?}");

    let error = refusal(a.mint_until(Role::Worker, None, unix_ms() - 1).await).await;
    assert_eq!(error.code(), "token_expired", "{error:?}");

    let revoked = a.mint(Role::Worker, None).await;
    let revocation = TokenRevocation { key: revoked.public() };
    a.handle.write(vec![revocation.draft()]).await.expect("a good disk");
    let error = refusal(revoked).await;
    assert!(matches!(error, JoinError::Token(TokenRefusal::Revoked)), "{error:?}");
    assert_eq!(error.code(), "token_revoked");

    let once = a.mint(Role::Worker, Some(1)).await;
    let c = Host::new("c", 18).join(a.advertise, &once).await;
    let error = refusal(once.clone()).await;
    assert!(matches!(error, JoinError::Token(TokenRefusal::UsedUp { uses: 1 })), "{error:?}");
    assert!([error].iter().all(JoinError::is_final));

    // If the reply was lost, c can repeat its join although the token is used up.
    let (c, admission_chain) = c.stop().await;
    let again = c.try_join(&c.bind(), a.advertise, JoinMethod::Token(once)).await;
    assert_eq!(again.expect("a member").admission_chain, admission_chain);
}

#[tokio::test]
async fn peers_that_cannot_admit_report_the_reason() {
    let a = Host::new("a", 19);
    let b = Host::new("b", 20);
    let idle = b.bind();
    let refused = a.try_join(&a.bind(), idle.local_addr(), JoinMethod::Approval).await;
    assert!(matches!(refused, Err(JoinError::Peer(DialError::NotInCluster { .. }))), "{refused:?}");
    let deaf = std::net::UdpSocket::bind("127.0.0.20:0").expect("loopback");
    let deaf = deaf.local_addr().expect("bound");
    let error = a
        .try_join(&a.bind(), deaf, JoinMethod::Approval)
        .await
        .expect_err("no agent listens there");
    assert!(matches!(error, JoinError::Peer(DialError::Unreachable { .. })), "{error:?}");
    assert_eq!((error.code().as_str(), error.is_final()), ("peer_unreachable", false));
}

#[tokio::test]
async fn a_removed_node_is_not_admitted_again() {
    let a = Host::new("a", 21).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", 22).join(a.advertise, &token).await;
    a.handle.remove(b.id()).await.expect("a good disk");
    let (b, _) = b.stop().await;
    let error = b.try_join(&b.bind(), a.advertise, JoinMethod::Token(token)).await;
    let error = error.expect_err("a removed key");
    assert_eq!(error.code(), "removed", "{error:?}");

    let error = b.try_join(&b.bind(), a.advertise, JoinMethod::Approval).await;
    let error = error.expect_err("a removed key");
    assert_eq!(error.code(), "removed", "{error:?}");
}

#[tokio::test]
async fn a_node_that_left_is_alone_and_told_so() {
    let a = Host::new("a", 23).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", 24).join(a.advertise, &token).await;
    until(b.handle.own_log(), "b may write", |own| *own == OwnLog::Current).await;
    b.handle.leave().await.expect("a is there");
    let id = b.id();
    a.sees("that b left", |state| state.removed.contains_key(&id)).await;
    assert_eq!(a.state().nodes.len(), 1);
    let refused = b.handle.write(vec![]).await;
    assert!(matches!(refused, Err(WriteError::Removed)), "{refused:?}");
    assert_eq!(b.handle.removed().borrow().as_deref(), Some("its own request"));
}

/// The records fill many packets, so the short removal could overtake them.
#[tokio::test]
async fn the_last_records_of_a_node_that_leaves_arrive() {
    let a = Host::new("a", 27).init().await;
    let token = a.mint(Role::Manager, None).await;
    let b = Host::new("b", 28).join(a.advertise, &token).await;
    until(b.handle.own_log(), "b may write", |own| *own == OwnLog::Current).await;
    let revoke = |_| {
        let key = JoinToken::new(a.handle.cluster(), rand::random()).public();
        TokenRevocation { key }.draft()
    };
    b.handle.write((0..500).map(revoke).collect()).await.expect("a good disk");
    b.handle.leave().await.expect("a is there");
    a.sees("that b left", |state| state.is_removed(b.id())).await;
    assert_eq!(a.state().revoked.len(), 500);
}

#[tokio::test]
async fn joins_above_the_rate_limit_are_delayed_and_not_refused() {
    let a = Host::new("a", 25).init().await;
    let token = a.mint_until(Role::Worker, None, unix_ms() + 3_600_000).await;
    let b = Host::new("b", 26);
    let socket = b.bind();
    for _ in 0..28 {
        let how = JoinMethod::Token(token.clone());
        b.try_join(&socket, a.advertise, how).await.expect("a good token");
    }
}
