//! `overlayd test --throughput`: one TCP connection between two test sandboxes, measured by the
//! receiver.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use api::error::Failure;
use api::types::TransportResult;
use gossip::{NetworkId, NodeId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep, timeout};

use super::runner::{DISCARD_PORT, TestSandbox, sandbox_address, socket_failure};
use super::verdict;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;

/// Runs [`send`] on another node.
pub(crate) const SEND: Call<(NetworkId, NodeId), ()> = Call::new("throughput_send");
/// Runs [`receive`] on another node.
pub(crate) const RECEIVE: Call<NetworkId, f64> = Call::new("throughput_receive");

/// Measures the first [`MAX_PATHS`] paths, one at a time so that they do not compete for links and
/// CPUs.
pub(super) async fn measure(
    joined: &Joined,
    network: NetworkId,
    paths: Vec<((NodeId, NodeId), &mut TransportResult)>,
) {
    let deadline = Instant::now() + BUDGET;
    for ((from, to), result) in paths.into_iter().take(MAX_PATHS) {
        if Instant::now() > deadline {
            break;
        }
        let sending = async {
            if from == joined.id {
                send(joined, network, to).await
            } else {
                SEND.ask(joined, from, &(network, to)).await
            }
        };
        let receiving = async {
            if to == joined.id {
                receive(joined, network).await
            } else {
                RECEIVE.ask(joined, to, &network).await
            }
        };
        let (sent, received) = tokio::join!(sending, receiving);
        let state = joined.state();
        match (sent, received) {
            (_, Ok(mbps)) if mbps > 0.0 => result.throughput_mbps = Some(mbps),
            (Err(failure), _) => result.wrong = Some(verdict::of_host(&state, from, &failure)),
            (_, Err(failure)) => result.wrong = Some(verdict::of_host(&state, to, &failure)),
            _ => {
                let port = result.port;
                result.wrong =
                    Some(format!("the tunnel on udp/{port} passes UDP, but no TCP data"));
            }
        }
    }
}

/// Sends to a peer's test sandbox until the peer closes the connection, or [`TIMEOUT`] has passed.
///
/// # Errors
/// One of the two hosts has no test sandbox on the network, or a socket cannot be opened.
pub(crate) async fn send(joined: &Joined, network: NetworkId, to: NodeId) -> Result<(), Failure> {
    let sandbox = TestSandbox::open(joined, network)?;
    let address = sandbox_address(&joined.state(), network, to)
        .ok_or_else(|| socket_failure(io::Error::other("the peer has no test sandbox")))?;
    let sending = async {
        let mut stream = loop {
            match sandbox.enter(TcpSocket::new_v4).await?.connect(address).await {
                Ok(stream) => break stream,
                // Retry, because the receiver may not be listening yet.
                Err(_) => sleep(RETRY).await,
            }
        };
        let data = vec![0; BUFFER];
        while stream.write_all(&data).await.is_ok() {}
        io::Result::Ok(())
    };
    timeout(TIMEOUT, sending).await.unwrap_or(Ok(())).map_err(socket_failure)
}

/// Accepts one connection in the test sandbox, and reads it for [`DURATION`]. Returns Mbit/s, or 0
/// if nothing arrived.
///
/// # Errors
/// This host has no test sandbox on the network, or the socket cannot be opened.
pub(crate) async fn receive(joined: &Joined, network: NetworkId) -> Result<f64, Failure> {
    let sandbox = TestSandbox::open(joined, network)?;
    let receiving = async {
        let socket = sandbox.enter(TcpSocket::new_v4).await?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::UNSPECIFIED, DISCARD_PORT).into())?;
        let listener = socket.listen(1)?;
        let Ok(accepted) = timeout(TIMEOUT - DURATION, listener.accept()).await else {
            return Ok(0.0);
        };
        let (mut stream, _) = accepted?;
        let (begun, mut data, mut bytes) = (Instant::now(), vec![0; BUFFER], 0);
        let reading = async {
            while let Ok(len @ 1..) = stream.read(&mut data).await {
                bytes += len;
            }
        };
        // The measurement normally ends with this timeout.
        let _ = timeout(DURATION, reading).await;
        io::Result::Ok(bytes as f64 * 8.0 / 1e6 / begun.elapsed().as_secs_f64())
    };
    receiving.await.map_err(socket_failure)
}

/// The most paths measured per transport. It covers all paths between four hosts.
const MAX_PATHS: usize = 12;
/// The time budget per transport. No measurement starts after it.
const BUDGET: Duration = Duration::from_secs(20);
const DURATION: Duration = Duration::from_secs(1);
/// The timeout of one measurement, including the connection setup. It is shorter than the timeout
/// of an RPC.
const TIMEOUT: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_millis(20);
const BUFFER: usize = 128 * 1024;
