//! The probe sockets in the namespaces of this host's networks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv6Addr;
use std::path::Path;

use gossip::{EndpointId, MacAddr, NetworkId, NodeId};
use keeper::FileId;
use overlay::NetnsKey;
use overlay::kernel::netns::Netns;
use overlay::kernel::{Kernel, TrafficReader};
use tracing::{debug, info};

use super::echo::EchoSocket;
use super::exited::{LivenessReply, LivenessSocket};
use crate::cluster::probe_history::Sample;

/// A reply from a peer.
pub(super) enum ProbeReply {
    /// Its kernel replied to an echo request.
    Alive(NodeId, Option<Sample>),
    /// Its keeper reported which endpoints have exited.
    Ended(LivenessReply),
}

/// The probe sockets of each network on this host. An open socket keeps its namespace alive, so it
/// is closed with its network.
#[derive(Default)]
pub(super) struct ProbeSockets {
    sockets: BTreeMap<NetworkId, NetworkSockets>,
    failed: BTreeSet<NetworkId>,
}

/// The sockets of one network, tied to the bridge that existed when they were opened.
struct NetworkSockets {
    echo: EchoSocket,
    questions: LivenessSocket,
    traffic: TrafficReader,
    netns: FileId,
    /// Whether a send has failed. The sockets are then reopened, because the bridge may have been
    /// recreated with a new index.
    failed: bool,
}

impl NetworkSockets {
    fn open(path: &Path) -> io::Result<Self> {
        let echo = EchoSocket::open(path)?;
        let questions = LivenessSocket::open(path)?;
        let traffic = TrafficReader::open(&Netns::open(path).map_err(io::Error::other)?)?;
        Ok(Self { echo, questions, traffic, netns: FileId::of(path)?, failed: false })
    }
}

impl ProbeSockets {
    /// Opens and closes sockets to match `here`. A network that is not programmed yet is retried at
    /// the next call.
    pub(super) fn keep(&mut self, kernel: &Kernel, here: &BTreeMap<NetworkId, u32>) {
        self.sockets.retain(|network, _| here.contains_key(network));
        self.failed.retain(|network| here.contains_key(network));
        for (network, vni) in here {
            let Ok(path) = kernel.mounts().path(&NetnsKey::Network(*vni)) else { continue };
            let stand = |sockets: &NetworkSockets| {
                !sockets.failed && FileId::of(&path).is_ok_and(|netns| netns == sockets.netns)
            };
            if self.sockets.get(network).is_some_and(stand) {
                continue;
            }
            self.sockets.remove(network);
            match NetworkSockets::open(&path) {
                Ok(sockets) => {
                    self.failed.remove(network);
                    self.sockets.insert(*network, sockets);
                }
                Err(error) => {
                    if self.failed.insert(*network) {
                        info!(network = %network.short(), %error, "cannot probe peers on this network yet");
                    }
                }
            }
        }
    }

    /// Whether the sockets of a network are open, which means that its namespace and bridge exist.
    pub(super) fn is_open(&self, network: NetworkId) -> bool {
        self.sockets.contains_key(&network)
    }

    /// Sends an echo request, and returns whether that was possible.
    pub(super) fn ask(&mut self, network: NetworkId, router: Ipv6Addr, peer: NodeId) -> bool {
        let Some(sockets) = self.sockets.get_mut(&network) else { return false };
        let sent = sockets.echo.ask(router, peer);
        if let Err(error) = &sent {
            debug!(%router, %error, "cannot send a probe");
            sockets.failed = true;
        }
        sent.is_ok()
    }

    /// Asks a peer's keeper which of `endpoints` have exited.
    pub(super) fn ask_ended(
        &mut self,
        network: NetworkId,
        router: Ipv6Addr,
        peer: NodeId,
        endpoints: &[EndpointId],
    ) {
        if let Some(NetworkSockets { questions, .. }) = self.sockets.get_mut(&network) {
            questions.ask(peer, router, endpoints);
        }
    }

    /// The remote MACs that each network's bridge has recently exchanged traffic with.
    pub(super) fn recent_macs(&mut self) -> impl Iterator<Item = (NetworkId, MacAddr)> {
        self.sockets.iter_mut().flat_map(|(network, sockets)| {
            let macs = sockets.traffic.recent_macs().unwrap_or_else(|error| {
                debug!(network = %network.short(), %error, "cannot read the bridge's recent traffic");
                Vec::new()
            });
            macs.into_iter().map(|mac| (*network, mac))
        })
    }

    /// Waits for the next reply on any network.
    pub(super) async fn answer(&mut self) -> (ProbeReply, NetworkId) {
        let waits = self.sockets.iter_mut().map(|(network, sockets)| {
            Box::pin(async move {
                let answer = tokio::select! {
                    // cancel-safe: an unread reply stays in its socket
                    (peer, sample) = sockets.echo.answer() => ProbeReply::Alive(peer, sample),
                    exits = sockets.questions.answer() => ProbeReply::Ended(exits),
                };
                (answer, *network)
            })
        });
        let waits: Vec<_> = waits.collect();
        if waits.is_empty() {
            return std::future::pending().await;
        }
        futures_util::future::select_all(waits).await.0
    }
}
