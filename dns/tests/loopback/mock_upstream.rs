//! Upstream DNS servers that follow a script, or that a test operates.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dns::server::{Forwarder, Sockets, Timers};
use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::support;
use crate::test_server::{TIMEOUT, TestServer, serve, zones};

pub(crate) const HOUR: Duration = Duration::from_secs(3600);
/// Timers that never expire, so that a stalled machine cannot change the result of a test.
pub(crate) const NEVER: Timers =
    Timers { retransmit_after: HOUR, head_start: HOUR, unresponsive_after: HOUR, timeout: HOUR };

/// Builds a mock upstream's reply. `None` drops the query.
pub(crate) type Script = fn(&Query, &mut Message) -> Option<()>;

/// A mock upstream on loopback, for UDP and TCP. It counts UDP queries.
pub(crate) struct Upstream {
    pub(crate) at: SocketAddr,
    pub(crate) asked: Arc<AtomicUsize>,
    tasks: [AbortHandle; 2],
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

pub(crate) async fn upstream(script: Script) -> Upstream {
    let (_, udp, tcp) = support::sockets();
    upstream_on(Sockets { udp, tcp }, script)
}

pub(crate) fn upstream_on(Sockets { udp, tcp }: Sockets, script: Script) -> Upstream {
    let at = udp.local_addr().unwrap();
    udp.set_nonblocking(true).unwrap();
    tcp.set_nonblocking(true).unwrap();
    let (udp, tcp) = (UdpSocket::from_std(udp).unwrap(), TcpListener::from_std(tcp).unwrap());
    let asked = Arc::new(AtomicUsize::new(0));
    let counter = asked.clone();
    let datagrams = tokio::spawn(async move {
        let mut buffer = [0; 4096];
        loop {
            let (len, from) = udp.recv_from(&mut buffer).await.unwrap();
            counter.fetch_add(1, Ordering::SeqCst);
            if let Some(mut reply) = scripted(&buffer[..len], script) {
                if reply.answers.len() > 20 {
                    reply.answers.clear();
                    reply.metadata.truncation = true;
                }
                udp.send_to(&reply.to_vec().unwrap(), from).await.unwrap();
            }
        }
    });
    let streams = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let (mut stream, _) = tcp.accept().await.unwrap();
            connections.spawn(async move {
                while let Ok(len) = stream.read_u16().await {
                    let mut packet = vec![0; usize::from(len)];
                    stream.read_exact(&mut packet).await.unwrap();
                    let Some(reply) = scripted(&packet, script) else { continue };
                    let reply = reply.to_vec().unwrap();
                    stream.write_u16(reply.len().try_into().unwrap()).await.unwrap();
                    stream.write_all(&reply).await.unwrap();
                }
            });
        }
    });
    Upstream { at, asked, tasks: [datagrams.abort_handle(), streams.abort_handle()] }
}

fn scripted(packet: &[u8], script: Script) -> Option<Message> {
    let asked = Message::from_vec(packet).unwrap();
    let mut reply = Message::response(asked.metadata.id, OpCode::Query);
    reply.metadata.recursion_available = true;
    reply.add_query(asked.queries[0].clone());
    script(&asked.queries[0], &mut reply)?;
    Some(reply)
}

pub(crate) fn address(question: &Query, reply: &mut Message) -> Option<()> {
    let data = RData::A(A::new(192, 0, 2, 7));
    reply.add_answer(Record::from_rdata(question.name().clone(), 300, data));
    Some(())
}

pub(crate) fn missing(_: &Query, reply: &mut Message) -> Option<()> {
    reply.metadata.response_code = ResponseCode::NXDomain;
    Some(())
}

pub(crate) fn refuses(_: &Query, reply: &mut Message) -> Option<()> {
    reply.metadata.response_code = ResponseCode::Refused;
    Some(())
}

/// Starts a server whose upstream is a socket that the test operates.
pub(crate) async fn serve_with_manual_upstream() -> (TestServer, UdpSocket) {
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    (serve(&zones(upstream.local_addr().ok()), Forwarder::with_timers(NEVER)), upstream)
}

pub(crate) async fn next_message(socket: &UdpSocket) -> (Message, SocketAddr) {
    let mut buffer = [0; 4096];
    let (len, from) = timeout(TIMEOUT, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
    (Message::from_vec(&buffer[..len]).unwrap(), from)
}

pub(crate) async fn send(socket: &UdpSocket, message: &Message, to: SocketAddr) {
    socket.send_to(&message.to_vec().unwrap(), to).await.unwrap();
}

pub(crate) fn answer_to(asked: &Message) -> Message {
    scripted(&asked.to_vec().unwrap(), address).unwrap()
}
