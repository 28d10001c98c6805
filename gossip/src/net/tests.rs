//! Tests with peers that are slow or violate the protocol, on real connections over loopback.

mod levels;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, ReadExactError, RecvStream, SendStream};
use tempfile::TempDir;
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use types::{ClusterId, NodeId};

use super::frame::{self, FrameError};
use super::hello::{self, DIAL, DialOutcome, Hello, HelloRefusal, HelloReply, MemberHello};
use super::join::{JoinHello, JoinMethod, join};
use super::link::{self, Purpose};
use super::rpc::{self, Request, Response, RpcError, SpaceRequest};
use super::tls::TlsConfig;
use super::{CallError, Config, DialError, Handle, Identity, Socket, start};
use crate::body::{AdmissionMethod, Body, Removal, RingId, Role};
use crate::genesis::{self, GenesisParams};
use crate::hlc::Hlc;
use crate::keys::{NodeKey, SealKey};
use crate::record::{Draft, Record};
use crate::sync::{SyncReply, SyncRequest, encode_push};
use crate::trust::{AdmissionChain, JoinToken};

struct Member {
    handle: Handle,
    admission_chain: AdmissionChain,
    identity: Identity,
    at: SocketAddr,
    _dir: TempDir,
    _cancel: DropGuard,
}

fn identity() -> Identity {
    let seal = SealKey::from_bytes(rand::random());
    Identity { key: NodeKey::from_seed(rand::random()), seal }
}

fn bind(identity: &Identity) -> Socket {
    Socket::bind(([127, 0, 0, 1], 0).into(), identity).expect("loopback")
}

async fn member() -> Member {
    let identity = identity();
    let params = GenesisParams::new("test", identity.key.public(), rand::random());
    let (record, _) =
        genesis::create(params, &identity.key, Hlc::from_unix_ms(1)).expect("a short name");
    let admission_chain = AdmissionChain(vec![record]);
    start_member("a", identity, admission_chain, Vec::new()).await
}

async fn start_member(
    name: &str,
    identity: Identity,
    admission_chain: AdmissionChain,
    contacts: Vec<SocketAddr>,
) -> Member {
    let socket = bind(&identity);
    let (dir, at) = (tempfile::tempdir().expect("a temporary directory"), socket.local_addr());
    let cancel = CancellationToken::new();
    let config = Config {
        socket,
        identity: identity.clone(),
        admission_chain: admission_chain.clone(),
        records: admission_chain.0.clone(),
        disk: dir.path().join("cluster.redb"),
        witness: dir.path().join("own-log"),
        boot: Some([1; 16]),
        name: name.into(),
        advertise: at,
        others: Vec::new(),
        contacts,
        version: "0".into(),
        rpc: mpsc::channel(1).0,
    };
    let (handle, _) = start(config, cancel.clone()).await.expect("a good disk");
    Member { handle, admission_chain, identity, at, _dir: dir, _cancel: cancel.drop_guard() }
}

/// Completes the handshake, and sends `first` in place of a hello.
async fn say(
    socket: &Socket,
    to: SocketAddr,
    first: Bytes,
) -> (Connection, SendStream, RecvStream) {
    let connection = socket.connect(to).expect("a good address").await.expect("a handshake");
    let (mut send, receive) = connection.open_bi().await.expect("open");
    send.write_all(&first).await.expect("open");
    (connection, send, receive)
}

async fn still_lets_in(member: &Member) {
    let token = JoinToken::new(member.handle.cluster(), rand::random());
    let body = token.body(Role::Worker, u64::MAX, None);
    member.handle.write(vec![body.draft()]).await.expect("a good disk");
    let socket = bind(&identity());
    let (how, hello) = (JoinMethod::Token(token), JoinHello { name: "good".into() });
    let joined = join(&socket, member.at, how, hello, mpsc::channel(8).0).await;
    joined.expect("a good token");
}

fn refused(reply: Result<DialOutcome, DialError>) -> Option<HelloRefusal> {
    match reply {
        Err(DialError::Rejected { refusal, .. }) => Some(refusal),
        _ => None,
    }
}

#[tokio::test]
async fn an_invalid_hello_closes_only_its_connection() {
    let a = member().await;
    let socket = bind(&identity());
    let huge = Bytes::from_static(&[0xff; 64]);
    let garbage = Bytes::from_static(&[8, 0, 0, 0, 9, 9, 9, 9, 9, 9, 9, 9]);
    for first in [huge, garbage] {
        let (connection, _send, _receive) = say(&socket, a.at, first).await;
        let closed = timeout(SOON, connection.closed()).await.expect("closed soon");
        assert!(matches!(closed, ConnectionError::ApplicationClosed(_)), "{closed:?}");
    }
    let (connection, _send, _receive) = say(&socket, a.at, Bytes::from_static(&[1])).await;
    let closed = timeout(SOON, connection.closed()).await.expect("closed when its time is over");
    assert!(matches!(closed, ConnectionError::ApplicationClosed(_)), "{closed:?}");
    still_lets_in(&a).await;
}

#[tokio::test]
async fn a_late_hello_is_accepted() {
    let a = member().await;
    let socket = bind(&identity());
    let (_connection, mut send, mut receive) = say(&socket, a.at, Bytes::new()).await;
    tokio::time::sleep(OVERLOAD_DELAY).await;
    frame::write(&mut send, &Hello::Guest).await.expect("still open");
    let reply = frame::read::<HelloReply, 65_536>(&mut receive).await;
    assert!(matches!(reply, Ok(HelloReply::Member(_))), "{reply:?}");
}

#[tokio::test]
async fn a_range_request_reaches_an_overloaded_owner() {
    let a = member().await;
    let slow = identity();
    let admitted = a.handle.admit(slow.key.public(), Role::Worker, AdmissionMethod::Approval);
    let admission_chain = admitted.await.expect("a manager").admission_chain;
    let own = MemberHello { admission_chain, seal: slow.seal.public(), session: [0; 8] };
    let socket = bind(&slow);
    let mut receivers = socket.attach();
    // This connection gives `a` the address, and closes at once.
    hello::dial(&socket, a.at, &Hello::Member(own.clone()), DIAL).await.expect("welcome");
    let cluster = a.handle.cluster();
    tokio::spawn(async move {
        while let Some(incoming) = receivers.incoming.recv().await {
            tokio::spawn(answer_calls_late(incoming, cluster, own.clone()));
        }
    });
    let request =
        Request::Space(SpaceRequest { ring: RingId::Subnets4, want: None, known: vec![] });
    let answer = async {
        loop {
            match rpc::call(&a.handle, slow.key.public().id(), &request, SOON).await {
                // `a` used the first connection before it saw it close.
                Err(RpcError::Call(CallError::Lost { .. })) => tokio::task::yield_now().await,
                answer => break answer,
            }
        }
    };
    let answer = timeout(SOON * 2, answer).await.expect("a new connection");
    assert!(matches!(answer, Ok(Response::Space(Ok(_)))), "{answer:?}");
}

async fn answer_calls_late(
    incoming: quinn::Incoming,
    cluster: ClusterId,
    own: MemberHello,
) -> Option<()> {
    tokio::time::sleep(OVERLOAD_DELAY).await;
    let connection = incoming.await.ok()?;
    let (_, mut reply) = hello::listen(&connection, cluster).await.ok()?;
    hello::answer(&mut reply, &HelloReply::Member(own)).await.ok()?;
    loop {
        let (mut send, mut receive) = connection.accept_bi().await.ok()?;
        if link::purpose(&mut receive).await.ok()? == Some(Purpose::Call) {
            link::read_request(&mut receive, link::MAX_CALL).await.ok()?;
            let response = crate::wire::encode(&Response::Space(Ok(Vec::new())));
            link::answer(&mut send, response.into()).await.ok()?;
        }
    }
}

#[tokio::test]
async fn an_admission_chain_is_valid_only_for_its_key_and_cluster() {
    let (a, b) = (member().await, member().await);
    let thief = identity();
    let stolen = MemberHello {
        admission_chain: a.admission_chain.clone(),
        seal: thief.seal.public(),
        session: [0; 8],
    };
    let reply = hello::dial(&bind(&thief), a.at, &Hello::Member(stolen), DIAL).await;
    assert_eq!(refused(reply), Some(HelloRefusal::Invalid));

    let foreign = MemberHello {
        admission_chain: b.admission_chain.clone(),
        seal: b.identity.seal.public(),
        session: [0; 8],
    };
    let again = bind(&b.identity);
    let reply = hello::dial(&again, a.at, &Hello::Member(foreign), DIAL).await.err();
    let cluster = a.handle.cluster();
    assert!(
        matches!(reply, Some(DialError::OtherCluster { found, .. }) if found == cluster),
        "{reply:?}"
    );
    assert_eq!(a.handle.state().borrow().nodes.len(), 1);
}

#[tokio::test]
async fn a_guest_is_served_the_join_exchange_only() {
    let a = member().await;
    let socket = bind(&identity());
    for purpose in [Purpose::Sync, Purpose::Call, Purpose::RelayedJoin] {
        let dialled = hello::dial(&socket, a.at, &Hello::Guest, DIAL).await.expect("welcome");
        let DialOutcome::Peer(connection, ..) = dialled else {
            panic!("expected a peer, not a removal proof")
        };
        let (mut send, mut receive) = link::open(&connection, purpose).await.expect("open");
        let request = SyncRequest::Compare { digest: [0; 16] };
        frame::write_bytes(&mut send, request.encode().into()).await.expect("open");
        let answer = frame::read_bytes(&mut receive, 1024).await;
        assert!(matches!(answer, Err(FrameError::Lost(_))), "{purpose:?}: {answer:?}");
    }
    // A guest cannot open a push stream.
    let dialled = hello::dial(&socket, a.at, &Hello::Guest, DIAL).await.expect("welcome");
    let DialOutcome::Peer(connection, ..) = dialled else {
        panic!("expected a peer, not a removal proof")
    };
    let push = timeout(SOON, connection.open_uni()).await.expect("over soon");
    assert!(matches!(push, Err(ConnectionError::ApplicationClosed(_))), "{push:?}");
    still_lets_in(&a).await;
}

#[tokio::test]
async fn a_guest_that_reads_no_reply_loses_its_slot() {
    let a = member().await;
    let mut client = TlsConfig::new(&identity().key).client;
    let mut deaf = quinn::TransportConfig::default();
    deaf.stream_receive_window(0u32.into()).keep_alive_interval(Some(Duration::from_secs(1)));
    client.transport_config(Arc::new(deaf));
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("loopback");
    let connecting = endpoint.connect_with(client, a.at, "overlayd").expect("a good address");
    let connection = connecting.await.expect("a handshake");
    let (mut send, _receive) = connection.open_bi().await.expect("open");
    frame::write(&mut send, &Hello::Guest).await.expect("open");
    let closed = timeout(SOON, connection.closed()).await.expect("closed when its time is over");
    assert!(matches!(closed, ConnectionError::ApplicationClosed(_)), "{closed:?}");
    still_lets_in(&a).await;
}

#[tokio::test]
async fn a_member_that_sends_garbage_is_not_served_and_stays_a_member() {
    let a = member().await;
    let Puppet { node, connection, socket: _socket, .. } = admitted(&a).await;
    let mut push = connection.open_uni().await.expect("open");
    push.write_all(&[0xff; 4096]).await.expect("open");
    push.finish().expect("open");
    for bytes in [&[0][..], &[77, 1, 2, 3], &[1, 4, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]] {
        let (mut send, mut receive) = connection.open_bi().await.expect("open");
        send.write_all(bytes).await.expect("open");
        let _ = send.finish();
        let mut byte = [0];
        let answer = timeout(SOON, receive.read_exact(&mut byte)).await.expect("reset soon");
        assert!(
            matches!(answer, Err(ReadExactError::ReadError(_) | ReadExactError::FinishedEarly(_))),
            "{answer:?}"
        );
    }
    // A call without a handler is reset too.
    let (mut send, mut receive) = link::open(&connection, Purpose::Call).await.expect("open");
    frame::write_bytes(&mut send, Bytes::from_static(b"?")).await.expect("open");
    assert!(frame::read_bytes(&mut receive, 10).await.is_err());
    // A valid request is still served.
    let (mut send, mut receive) = link::open(&connection, Purpose::Sync).await.expect("open");
    let request = SyncRequest::Compare { digest: [0; 16] };
    frame::write_bytes(&mut send, request.encode().into()).await.expect("open");
    let reply = frame::read_bytes(&mut receive, link::MAX_ANSWER).await.expect("an answer");
    let (reply, _clock) = link::decode_answer(&reply).expect("well formed");
    assert!(matches!(reply, SyncReply::Summaries(_)), "{reply:?}");
    assert!(a.handle.state().borrow().nodes.contains_key(&node));
}

#[tokio::test]
async fn pushed_invalid_records_are_rejected() {
    let a = member().await;
    let Puppet { node, connection, socket: _socket, .. } = admitted(&a).await;
    let before = a.handle.state().borrow().clone();
    // Records that a non-member signed: the original, and a copy for each of the two members with
    // that member forged as the origin.
    let non_member = identity();
    let draft = Draft { kind: 34, key: vec![1], value: Some(vec![1]) };
    let stamp = crate::record::Stamp { epoch: 1, version: 2, hlc: Hlc::from_unix_ms(2) };
    let honest =
        crate::live::LiveSet::default().sign(&non_member.key, stamp, &draft).expect("short");
    let mut forged = vec![honest.clone()];
    for name in [node, a.handle.id()] {
        let mut bytes = honest.bytes().to_vec();
        bytes[1..17].copy_from_slice(name.as_bytes());
        forged.push(Record::parse(bytes.into()).expect("well formed"));
    }
    let mut push = connection.open_uni().await.expect("open");
    push.write_all(&encode_push(&forged)).await.expect("open");
    push.finish().expect("open");
    let mut state = a.handle.state();
    let named = state.wait_for(|state| state.refused.len() > before.refused.len());
    timeout(SOON, named).await.expect("named in the state").expect("running");
    let after = a.handle.state().borrow().clone();
    assert_eq!((&after.nodes, &after.networks), (&before.nodes, &before.networks));
}

#[tokio::test]
async fn a_removed_key_gets_the_proof_of_its_removal_and_nothing_more() {
    let a = member().await;
    let Puppet { node, hello, socket, connection, .. } = admitted(&a).await;
    a.handle.remove(node).await.expect("a good disk");
    let closed = timeout(SOON, connection.closed()).await.expect("cut off");
    assert!(
        matches!(&closed, ConnectionError::ApplicationClosed(c) if c.error_code == hello::REMOVED),
        "{closed:?}"
    );
    let dialled = hello::dial(&socket, a.at, &hello, DIAL).await.expect("an answer");
    let DialOutcome::Removed(_, records) = dialled else { panic!("it was removed") };
    let removal = records.last().expect("a proof");
    let admission_chain =
        AdmissionChain(records[..records.len() - 1].to_vec()).verify().expect("a manager's");
    assert!(removal.verify(&admission_chain.key) && admission_chain.role == Role::Manager);
    assert_eq!(Removal::decode(removal).expect("a removal").node, node);
}

#[tokio::test]
async fn a_removal_claimed_by_a_non_member_is_ignored() {
    let a = member().await;
    let (me, cluster) = (a.handle.id(), a.handle.cluster());
    let non_member = identity();
    let socket = bind(&non_member);
    let mut receivers = socket.attach();
    let removal = Removal { node: me, head: None, previous: None, tips: None }.draft();
    let stamp = crate::record::Stamp { epoch: 1, version: 1, hlc: Hlc::from_unix_ms(2) };
    let proof = crate::live::LiveSet::default().sign(&non_member.key, stamp, &removal);
    let reply = HelloReply::Removed(vec![proof.expect("short")]);
    let answering = async {
        let incoming = receivers.incoming.recv().await.expect("attached");
        let connection = incoming.await.expect("a handshake");
        let (_, mut send) = hello::listen(&connection, cluster).await.expect("a hello");
        hello::answer(&mut send, &reply).await.expect("open");
        connection.closed().await;
    };
    let dialling = a.handle.meet(socket.local_addr());
    let (dialled, ()) = tokio::join!(dialling, answering);
    assert!(matches!(dialled, Err(DialError::Unproved { .. })), "{dialled:?}");
    assert!(a.handle.removed().borrow().is_none());
    assert!(a.handle.state().borrow().removed.is_empty());
}

/// The member's runtime is paused during the push and the close, as on a busy host.
#[test]
fn a_departure_is_read_although_its_connection_has_closed() {
    let manager_runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let worker_runtime =
        Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let a = Arc::new(manager_runtime.block_on(member()));
    // Repeat, because `select!` picks a ready branch at random.
    for _ in 0..20 {
        let manager = a.clone();
        let joining = worker_runtime.spawn(async move { admitted(&manager).await });
        let worker = manager_runtime.block_on(joining).expect("admitted");
        let node = worker.node;
        let removal = Removal { node, head: None, previous: None, tips: Some(Vec::new()) }.draft();
        let stamp = crate::record::Stamp { epoch: 1, version: 1, hlc: Hlc::from_unix_ms(2) };
        let removal = crate::live::LiveSet::default().sign(&worker.key, stamp, &removal);
        let leaving =
            worker_runtime.spawn(push_and_close(worker.connection, removal.expect("short")));
        worker_runtime.block_on(leaving).expect("sent");

        let mut state = a.handle.state();
        let left = async { timeout(SOON, state.wait_for(|state| state.is_removed(node))).await };
        manager_runtime.block_on(left).expect("the removal arrives").expect("it runs");
    }
}

/// Returns when the push and the close have been sent, without waiting for an acknowledgement. It
/// must run on the connection's thread, so that nothing is sent between two of its steps.
async fn push_and_close(connection: Connection, record: Record) {
    let mut stream = connection.open_uni().await.expect("open");
    stream.write_all(&encode_push(&[record])).await.expect("open");
    stream.finish().expect("open");
    wait_for_increase(|| connection.stats().frame_tx.stream).await;
    connection.close(hello::DONE, b"");
    wait_for_increase(|| connection.stats().udp_tx.datagrams).await;
}

async fn wait_for_increase(counter: impl Fn() -> u64) {
    let before = counter();
    let increase = async {
        while counter() == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(SOON, increase).await.expect("the counter increases");
}

/// A member that the test controls, with its connection.
struct Puppet {
    node: NodeId,
    key: NodeKey,
    hello: Hello,
    socket: Socket,
    connection: Connection,
}

async fn admitted(a: &Member) -> Puppet {
    let own = identity();
    let admitted = a
        .handle
        .admit(own.key.public(), Role::Worker, AdmissionMethod::Approval)
        .await
        .expect("a manager");
    let socket = bind(&own);
    let hello = Hello::Member(MemberHello {
        admission_chain: admitted.admission_chain,
        seal: own.seal.public(),
        session: rand::random(),
    });
    let dialled = hello::dial(&socket, a.at, &hello, DIAL).await.expect("welcome");
    let DialOutcome::Peer(connection, peer, _) = dialled else {
        panic!("expected a peer, not a removal proof")
    };
    assert_eq!(peer.node(), a.handle.id());
    Puppet { node: own.key.id(), key: own.key, hello, socket, connection }
}

#[tokio::test]
async fn another_protocol_is_distinguished_from_a_timeout() {
    let own = identity();
    let other = TlsConfig::with_protocols(&own.key, vec![b"h3".to_vec()]).server;
    let server = quinn::Endpoint::server(other, ([127, 0, 0, 1], 0).into()).expect("loopback");
    let at = server.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Some(incoming) = server.accept().await {
            // The handshake is expected to fail.
            let _ = incoming.await;
        }
    });
    let reply = hello::dial(&bind(&own), at, &Hello::Guest, DIAL).await.err();
    assert!(matches!(reply, Some(DialError::NotOverlayd { .. })), "{reply:?}");
}

const SOON: Duration = Duration::from_secs(25);
/// How late an overloaded peer is. It exceeds [`DIAL`].
const OVERLOAD_DELAY: Duration = Duration::from_secs(5);
