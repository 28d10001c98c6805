//! A running cluster: calls, restarts, address changes and removals.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gossip::net::{AdmitError, CallError, StartError, WriteError};
use gossip::{
    AdmissionMethod, Body, Lease, MemberState, Members, NetworkId, OwnLog, Participation,
    PrepareError, Role,
};

use crate::node::{Host, LONG, Node, until};

async fn pair(first: u8) -> (Node, Node) {
    let a = Host::new("a", first).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", first + 1).join(a.advertise, &token).await;
    let id = b.id();
    a.sees("b's facts", |state| state.nodes.get(&id).is_some_and(|n| n.facts.is_some())).await;
    (a, b)
}

#[tokio::test]
async fn calls_are_answered_both_ways() {
    let (a, b) = pair(31).await;
    for (from, to) in [(&a, &b), (&b, &a)] {
        let answer = from.handle.call(to.id(), Bytes::from_static(b"hello"), LONG).await;
        let expected = format!("{} hello", from.id());
        assert_eq!(&answer.expect("an answer")[..], expected.as_bytes());
    }
    let long = Bytes::from(vec![7; 1024 * 1024]);
    let answer = a.handle.call(b.id(), long.slice(..500_000), LONG).await.expect("an answer");
    assert!(answer.ends_with(&long[..500_000]));
    let too_long = a.handle.call(b.id(), Bytes::from(vec![7; 1024 * 1024 + 1]), LONG).await;
    assert!(matches!(too_long, Err(CallError::TooLong { .. })), "{too_long:?}");
}

#[tokio::test]
async fn calls_that_are_not_answered_say_why() {
    let (a, b) = pair(33).await;
    let silent = a.handle.call(b.id(), Bytes::from_static(b"be silent"), LONG).await;
    assert!(matches!(silent, Err(CallError::Lost { .. })), "{silent:?}");
    let soon = Duration::from_millis(300);
    let slow = a.handle.call(b.id(), Bytes::from_static(b"be slow"), soon).await;
    assert!(matches!(slow, Err(CallError::Deadline { .. })), "{slow:?}");
    // The connection is still good.
    a.handle.call(b.id(), Bytes::from_static(b"hello"), LONG).await.expect("an answer");

    let id = b.id();
    b.stop().await;
    let gone = a.handle.call(id, Bytes::from_static(b"hello"), LONG).await;
    assert!(
        matches!(gone, Err(CallError::Unreachable { .. } | CallError::Lost { .. })),
        "{gone:?}"
    );
}

#[tokio::test]
async fn a_restarted_node_knows_where_its_peers_are_before_it_meets_them() {
    let (a, b) = pair(61).await;
    let (id, address) = (a.id(), a.advertise.ip());
    let knows = |members: &Arc<Members>| {
        members.0.get(&id).and_then(|member| member.address) == Some(address)
    };
    b.sees_members("a's address", &knows).await;
    a.stop().await;
    let port = b.advertise.port();
    let (host, admission_chain) = b.stop().await;
    let socket = host.bind_again(port).await;
    let b = host.start(socket, admission_chain, vec![], vec![]).await;
    let first = b.handle.members().borrow().clone();
    assert!(knows(&first), "its tunnels would be taken down until a is met again");
}

#[tokio::test]
async fn a_member_is_reached_at_its_first_reachable_address() {
    let a = Host::new("a", 71).init().await;
    let token = a.mint(Role::Worker, None).await;
    let mut b = Host::new("b", 72);
    b.first = Some("127.0.0.99:9".parse().expect("an address"));
    let b = b.join(a.advertise, &token).await;
    let c = Host::new("c", 73).join(a.advertise, &token).await;
    let (id, address) = (b.id(), b.advertise.ip());
    for node in [&a, &c] {
        node.sees_members("b where it is", |members| {
            members.0.get(&id).and_then(|member| member.address) == Some(address)
        })
        .await;
        node.handle.call(id, Bytes::from_static(b"hello"), LONG).await.expect("an answer");
    }
    // A node without a connection to b also finds the reachable address.
    let (host, admission_chain) = c.stop().await;
    let socket = host.bind();
    let c = host.start(socket, admission_chain, vec![], vec![]).await;
    c.handle.call(id, Bytes::from_static(b"hello"), LONG).await.expect("an answer");
}

#[tokio::test]
async fn a_restarted_node_comes_back_from_its_disk_at_another_port() {
    let (a, b) = pair(35).await;
    let (id, before) = (b.id(), b.advertise);
    let known = b.state();
    let (host, admission_chain) = b.stop().await;
    let meanwhile = a.mint(Role::Worker, None).await.public();
    let socket = host.bind();
    // b needs no contacts, because its records contain a's address.
    let b = host.start(socket, admission_chain, vec![], vec![]).await;
    assert_ne!(b.advertise, before);
    assert!(b.state().tokens.len() >= known.tokens.len());
    assert_eq!(b.state().nodes.len(), 2);
    b.sees("what was written meanwhile", |s| s.tokens.contains_key(&meanwhile)).await;
    let now = b.advertise;
    a.sees("b's new address", |state| {
        state.nodes[&id].facts.as_ref().is_some_and(|facts| facts.advertise == now)
    })
    .await;
    a.sees_members("b alive", |members| {
        members.0.get(&id).is_some_and(|member| member.state == MemberState::Alive)
    })
    .await;
    a.handle.call(id, Bytes::from_static(b"hello"), LONG).await.expect("an answer");
}

#[tokio::test]
async fn a_killed_node_is_talked_to_again_as_soon_as_it_is_back() {
    let a = Host::new("a", 46).init().await;
    let token = a.mint(Role::Worker, None).await;
    // b has its own runtime, so that it can be killed without closing its connections.
    let runtime = tokio::runtime::Runtime::new().expect("threads");
    let b = runtime.spawn(Host::new("b", 47).join(a.advertise, &token));
    let b = b.await.expect("no panic");
    let (id, at) = (b.id(), b.advertise);
    a.sees("b's facts", |state| state.nodes.get(&id).is_some_and(|n| n.facts.is_some())).await;
    a.handle.call(id, Bytes::from_static(b"hello"), LONG).await.expect("an answer");

    let Node { host, admission_chain, handle, .. } = b;
    let killed = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(LONG));
    killed.await.expect("no panic");
    drop(handle);
    // Node `a` still has its connection to the killed process.
    let call = a.handle.call(id, Bytes::from_static(b"hello"), LONG);
    let back = async {
        let socket = host.bind_at(at.port());
        host.start(socket, admission_chain, vec![], vec![]).await
    };
    // The call is retried only if the connection is replaced. If the old connection reached its
    // idle timeout instead, the call would fail with `Lost`.
    let (answer, _b) = tokio::join!(call, back);
    assert!(answer.is_ok(), "{answer:?}");
}

#[tokio::test]
async fn nodes_that_all_moved_find_each_other_by_contacts() {
    let (a, b) = pair(37).await;
    let (a_host, a_chain) = a.stop().await;
    let (b_host, b_chain) = b.stop().await;
    let a_socket = a_host.bind();
    let a_at = a_socket.local_addr();
    let b_socket = b_host.bind();
    let b = b_host.start(b_socket, b_chain, vec![], vec![a_at]).await;
    let a = a_host.start(a_socket, a_chain, vec![], vec![]).await;
    for (node, other) in [(&a, &b), (&b, &a)] {
        let (id, at) = (other.id(), other.advertise);
        node.sees("where the other is now", |state| {
            state.nodes[&id].facts.as_ref().is_some_and(|facts| facts.advertise == at)
        })
        .await;
    }
}

#[tokio::test]
async fn a_removed_node_is_cut_off_and_told_by_whom() {
    let (a, b) = pair(39).await;
    let id = b.id();
    let state = a.handle.remove(id).await.expect("a good disk");
    assert!(state.removed.contains_key(&id) && !state.nodes.contains_key(&id));
    until(b.handle.removed(), "b learns it", |by| by.as_deref() == Some("a")).await;
    b.sees("its own removal", |state| state.removed.contains_key(&id)).await;
    let refused = b.handle.write(vec![]).await;
    assert!(matches!(refused, Err(WriteError::Removed)), "{refused:?}");
    let refused = b.handle.call(a.id(), Bytes::from_static(b"hello"), LONG).await;
    assert!(matches!(refused, Err(CallError::Unreachable { .. })), "{refused:?}");
    assert!(!a.handle.members().borrow().0.contains_key(&id));

    // After a restart, b reads its removal from disk.
    let b = b.restart().await;
    assert_eq!(b.handle.removed().borrow().as_deref(), Some("a"));
}

#[tokio::test]
async fn a_demoted_manager_lives_on_and_no_manager_promotes_it_again() {
    let (a, b) = pair(81).await;
    let (id, key) = (b.id(), b.state().nodes[&b.id()].key);
    a.handle.admit(key, Role::Manager, AdmissionMethod::Approval).await.expect("a worker");
    b.sees("that it is a manager", |state| state.is_manager(id)).await;
    let token = b.mint(Role::Worker, None).await;
    a.sees("its token", |state| state.tokens.contains_key(&token.public())).await;

    let state = a.handle.demote(id).await.expect("a good disk");
    assert_eq!(
        (state.nodes[&id].role, state.tokens.contains_key(&token.public())),
        (Role::Worker, false)
    );
    b.sees("that it is a worker", |state| !state.is_manager(id)).await;
    let refused = b.handle.admit(key, Role::Manager, AdmissionMethod::Approval).await;
    assert!(matches!(refused, Err(AdmitError::NotAManager)), "{refused:?}");
    let refused = a.handle.admit(key, Role::Manager, AdmissionMethod::Approval).await;
    assert!(matches!(refused, Err(AdmitError::Demoted)), "{refused:?}");

    let b = b.restart().await;
    assert!(b.handle.removed().borrow().is_none() && !b.state().is_manager(id));
    b.handle.call(a.id(), Bytes::from_static(b"hello"), LONG).await.expect("an answer");
}

#[tokio::test]
async fn a_node_removed_while_it_was_away_is_told_when_it_returns() {
    let (a, b) = pair(41).await;
    let id = b.id();
    let (host, admission_chain) = b.stop().await;
    a.handle.remove(id).await.expect("a good disk");
    let socket = host.bind();
    let b = host.start(socket, admission_chain, vec![], vec![]).await;
    until(b.handle.removed(), "b learns it", |by| by.as_deref() == Some("a")).await;
}

#[tokio::test]
async fn many_writes_at_once_are_all_kept() {
    let a = Host::new("a", 43).init().await;
    let writes = (0..200).map(|_| a.mint(Role::Worker, None));
    let tokens = futures_join(writes).await;
    let a = a.restart().await;
    let state = a.state();
    assert!(tokens.iter().all(|token| state.tokens.contains_key(&token.public())));
    assert_eq!(state.tokens.len(), 200);
}

#[tokio::test]
async fn a_disk_of_another_cluster_is_refused() {
    let a = Host::new("a", 44).init().await;
    let (host, _) = a.stop().await;
    let other = Host::new("other", 45).init().await;
    let token = other.mint(Role::Worker, None).await;
    let socket = host.bind();
    let how = gossip::net::JoinMethod::Token(token);
    let admitted = host.try_join(&socket, other.advertise, how).await.expect("a good token");
    let started = host.try_start(socket, admitted.admission_chain, admitted.records, vec![]).await;
    assert!(matches!(started, Err(StartError::Disk(_))));
}

async fn futures_join<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut pending: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|cx| {
        for (future, done) in pending.iter_mut().filter(|(_, done)| done.is_none()) {
            if let std::task::Poll::Ready(value) = future.as_mut().poll(cx) {
                *done = Some(value);
            }
        }
        if pending.iter().all(|(_, done)| done.is_some()) {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
    pending.into_iter().filter_map(|(_, done)| done).collect()
}

#[tokio::test]
async fn after_a_boot_nothing_is_written_before_a_peer_has_answered() {
    let (a, b) = pair(71).await;
    let b_port = b.advertise.port();
    let (b_host, b_chain) = b.stop().await;
    let (a_host, a_chain) = a.stop().await;
    a_host.boot();
    let socket = a_host.bind();
    let a = a_host.start(socket, a_chain, vec![], vec![]).await;
    assert_eq!(*a.handle.own_log().borrow(), OwnLog::Asking);
    let refused = a.handle.write(vec![]).await;
    assert!(
        matches!(refused, Err(WriteError::Prepare(PrepareError::Asking))),
        "its only peer is silent: {refused:?}"
    );

    let socket = b_host.bind_again(b_port).await;
    let _b = b_host.start(socket, b_chain, vec![], vec![a.advertise]).await;
    until(a.handle.own_log(), "b answers", |own| *own == OwnLog::Current).await;
    a.mint(Role::Worker, None).await;
    // The next start is a plain restart, not the first after a boot.
    let a = a.restart().await;
    assert_eq!(*a.handle.own_log().borrow(), OwnLog::Current);
}

#[tokio::test]
async fn provisional_records_stay_out_of_the_log_until_they_are_signed() {
    let (a, b) = pair(171).await;
    assert!(!a.handle.begin_provisional().await, "its log is confirmed");
    b.stop().await;
    let (host, admission_chain) = a.stop().await;
    host.boot();
    let socket = host.bind();
    let a = host.start(socket, admission_chain, vec![], vec![]).await;
    let draft = Participation { network: NetworkId::from_bytes([1; 16]) }.draft();
    let is_shown =
        |node: &Node| node.handle.state().borrow().nodes[&node.id()].participations.len() == 1;
    let is_stored = async |node: &Node| {
        let snapshot = node.handle.snapshot().await.expect("it runs");
        snapshot.records.iter().any(|record| record.kind == draft.kind)
    };
    assert!(a.handle.begin_provisional().await);
    a.handle.write(vec![draft.clone()]).await.expect("it describes only this host");
    assert!(a.handle.write(vec![Lease { seconds: 60 }.draft()]).await.is_err());
    let a = a.restart().await;
    assert!(is_shown(&a) && !is_stored(&a).await);

    a.handle.trust_disk().await.expect("it has its log");
    a.handle.sign_provisional().await.expect("a good disk");
    let a = a.restart().await;
    assert!(is_shown(&a) && is_stored(&a).await);
    assert!(!*a.handle.provisional().borrow());
}

#[tokio::test]
async fn removing_the_only_peer_ends_the_wait_for_it() {
    let (a, b) = pair(73).await;
    let id = b.id();
    b.stop().await;
    let (host, admission_chain) = a.stop().await;
    host.boot();
    let socket = host.bind();
    let a = host.start(socket, admission_chain, vec![], vec![]).await;
    let state = a.handle.remove(id).await.expect("the operator overrides the wait");
    assert_eq!((state.nodes.len(), state.nodes[&a.id()].epoch), (1, 2));
    a.mint(Role::Worker, None).await;
}
