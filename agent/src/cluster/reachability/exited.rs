//! Asks the keeper of a host whose agent is down which of its endpoints have exited.
//! `keeper::ended` defines the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::time::Duration;

use gossip::{EndpointId, NodeId};
use keeper::ended::{BUFFER, LivenessMessage, MAX_IDS, PORT};
use overlay::kernel::netns::Netns;
use rustix::net::netdevice::name_to_index;
use tokio::net::UdpSocket;

/// A UDP socket in one network's namespace, and its outstanding queries.
#[derive(Debug)]
pub(super) struct LivenessSocket {
    socket: UdpSocket,
    bridge: u32,
    asked: BTreeMap<[u8; 16], (NodeId, Ipv6Addr, Vec<EndpointId>)>,
}

/// Which of the queried endpoints of a node have exited.
#[derive(Debug)]
pub(super) struct LivenessReply {
    pub(super) node: NodeId,
    pub(super) ended: BTreeSet<EndpointId>,
    pub(super) live: BTreeSet<EndpointId>,
}

impl LivenessSocket {
    /// Opens a socket inside the namespace mounted at `path`.
    ///
    /// # Errors
    /// The namespace or its bridge does not exist, or the process is not root.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let netns = Netns::open(path).map_err(io::Error::other)?;
        let (socket, bridge) = netns.run(|| {
            let socket = std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
            socket.set_nonblocking(true)?;
            let bridge = name_to_index(&socket, "br0")?;
            Ok::<_, io::Error>((socket, bridge))
        })??;
        Ok(Self { socket: UdpSocket::from_std(socket)?, bridge, asked: BTreeMap::new() })
    }

    /// Queries a host about its endpoints. Replies to earlier queries are then ignored.
    pub(super) fn ask(&mut self, node: NodeId, router: Ipv6Addr, endpoints: &[EndpointId]) {
        self.asked.retain(|_, (asked, ..)| *asked != node);
        for endpoints in endpoints.chunks(MAX_IDS) {
            let question = LivenessMessage { nonce: rand::random(), endpoints: endpoints.to_vec() };
            let to = SocketAddr::from(SocketAddrV6::new(router, PORT, 0, self.bridge));
            if let Err(error) = self.socket.try_send_to(&question.encode(), to) {
                tracing::debug!(%router, %error, "cannot send a liveness query");
                continue;
            }
            self.asked.insert(question.nonce, (node, router, question.endpoints));
        }
    }

    /// Waits for the next valid reply.
    pub(super) async fn answer(&self) -> LivenessReply {
        let mut buffer = [0; BUFFER];
        loop {
            match self.socket.recv_from(&mut buffer).await {
                Ok((length, from)) => {
                    if let Some(answer) = self.parse_reply(&buffer[..length], from) {
                        return answer;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read a liveness reply");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    fn parse_reply(&self, bytes: &[u8], from: SocketAddr) -> Option<LivenessReply> {
        let answer = LivenessMessage::decode(bytes)?;
        let (node, router, asked) = self.asked.get(&answer.nonce)?;
        if from.ip() != *router {
            return None;
        }
        let reported: BTreeSet<_> = answer.endpoints.into_iter().collect();
        let (ended, live) = asked.iter().copied().partition(|id| reported.contains(id));
        Some(LivenessReply { node: *node, ended, live })
    }
}

/// The delay after a receive error, which may repeat at once.
const PAUSE: Duration = Duration::from_millis(100);
