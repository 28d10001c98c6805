//! Tests with peers that offer only a protocol level below the lowest.

use std::net::IpAddr;

use quinn::{Connection, ConnectionError};
use tokio::sync::mpsc;
use tokio::time::timeout;
use types::NodeId;

use super::{Member, SOON, bind, identity, member, start_member};
use crate::body::{AdmissionMethod, Role};
use crate::level::Level;
use crate::members::Members;
use crate::net::hello::{self, Hello, HelloReply, MemberHello};
use crate::net::join::{JoinHello, JoinMethod, join};
use crate::net::levels::OUTDATED;
use crate::net::tls::TlsConfig;
use crate::net::{Identity, frame};

/// Its admission would use up a token, for a cluster whose members this node then refuses.
#[tokio::test]
async fn a_node_does_not_join_through_a_peer_below_the_lowest_level() {
    let (a, old) = (member().await, identity());
    let admitted = a.handle.admit(old.key.public(), Role::Worker, AdmissionMethod::Approval).await;
    let admission_chain = admitted.expect("a manager").admission_chain;
    let own = MemberHello { admission_chain, seal: old.seal.public(), session: [0; 8] };
    let tls = TlsConfig::with_protocols(&old.key, vec![b"overlayd/5".to_vec()]).server;
    let server = quinn::Endpoint::server(tls, ([127, 0, 0, 1], 0).into()).expect("loopback");
    let at = server.local_addr().expect("bound");
    let is_asked_to_admit = async {
        let connection = server.accept().await.expect("open").await.expect("a handshake");
        let (_, mut reply) = hello::listen(&connection, a.handle.cluster()).await.expect("a hello");
        hello::answer(&mut reply, &HelloReply::Member(own)).await.expect("open");
        connection.accept_bi().await.is_ok()
    };
    let (socket, hello) = (bind(&identity()), JoinHello { name: "new".into() });
    let (progress, _steps) = mpsc::channel(8);
    let joining = join(&socket, at, JoinMethod::Approval, hello, progress);
    let (joined, is_asked_to_admit) = tokio::join!(joining, is_asked_to_admit);
    assert!(!is_asked_to_admit);
    let error = joined.expect_err("a refusal");
    assert_eq!(error.code(), codes::ErrorCode::UpgradeRequired);
    assert!(error.hint().is_some_and(|hint| hint.contains("every host")) && !error.is_final());
}

#[tokio::test]
async fn a_member_that_dials_in_below_the_lowest_level_is_refused_and_loses_its_address() {
    let (a, own) = (member().await, identity());
    let admitted = a.handle.admit(own.key.public(), Role::Worker, AdmissionMethod::Approval).await;
    let admission_chain = admitted.expect("a manager").admission_chain;
    let b = start_member("b", own.clone(), admission_chain.clone(), vec![a.at]).await;
    let (node, address, handle) = (b.handle.id(), b.at.ip(), b.handle.clone());
    wait_until_seen(&a, node, Some(address), None).await;
    drop(b);
    handle.stopped().await;

    let hello = MemberHello { admission_chain, seal: own.seal.public(), session: [0; 8] };
    let (connection, reply) = dial_at_level(Level(5), &own, &hello, &a).await;
    assert!(reply.is_none(), "{reply:?}");
    let closed = connection.closed().await;
    assert!(
        matches!(&closed, ConnectionError::ApplicationClosed(close) if close.error_code == OUTDATED),
        "{closed:?}"
    );
    wait_until_seen(&a, node, None, Some(Level(5))).await;

    let (_connection, reply) = dial_at_level(Level::LOWEST, &own, &hello, &a).await;
    assert!(matches!(reply, Some(HelloReply::Observed(..))), "{reply:?}");
    wait_until_seen(&a, node, Some(address), None).await;
}

/// Sends `hello` on a connection that offers only `level`. Returns the reply, if there is one.
async fn dial_at_level(
    level: Level,
    identity: &Identity,
    hello: &MemberHello,
    to: &Member,
) -> (Connection, Option<HelloReply>) {
    let protocols = vec![format!("overlayd/{level}").into_bytes()];
    let tls = TlsConfig::with_protocols(&identity.key, protocols).client;
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("loopback");
    let connecting = endpoint.connect_with(tls, to.at, "overlayd").expect("a good address");
    let connection = connecting.await.expect("a handshake");
    let (mut send, mut receive) = connection.open_bi().await.expect("open");
    frame::write(&mut send, &Hello::Member(hello.clone())).await.expect("open");
    let reply = frame::read::<HelloReply, 65_536>(&mut receive).await.ok();
    (connection, reply)
}

/// Waits until `observer` has this data-plane address and this refused level for `node`.
async fn wait_until_seen(
    observer: &Member,
    node: NodeId,
    address: Option<IpAddr>,
    outdated: Option<Level>,
) {
    let seen = |members: &Members| members.0.get(&node).map(|peer| (peer.address, peer.outdated));
    let expected = Some((address, outdated));
    let mut members = observer.handle.members();
    let _ = timeout(SOON, members.wait_for(|members| seen(members) == expected)).await;
    assert_eq!(seen(&members.borrow()), expected);
}
