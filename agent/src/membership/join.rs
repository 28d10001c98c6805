//! `overlayd join`: asks peers to admit this host, by token or by approval, and reports progress.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use api::types::{JoinProgress, JoinRequest};
use codes::ErrorCode;
use config::AdvertiseHost;
use gossip::JoinToken;
use gossip::net::{self, DialError, JoinError, JoinHello, JoinMethod, JoinStep};
use gossip::trust::ParseTokenError;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::join_path::{JoinPath, check_family, route_source};
use super::lease;
use super::phase::{Joining, require_unjoined};
use super::start::{MemberSetup, enter, node_name};
use super::underlay::{self, AdvertisedAddresses, identity, reached_at, wanted_advertise};
use crate::cluster::joined::Joined;
use crate::cluster::{nodes, reconnect};
use crate::diagnostics::status;
use crate::docker_plugin;
use crate::host::resolve;
use crate::state::Agent;

/// Joins a cluster and reports each step, ending with `joined` or `failed`. It gives up if the
/// client disconnects before the host is admitted.
pub(crate) async fn join_reporting(
    agent: Arc<Agent>,
    request: JoinRequest,
    progress: mpsc::Sender<JoinProgress>,
) {
    let outcome = async {
        let joined = join(&agent, &request, &progress).await?;
        if let Some(seconds) = request.ephemeral_seconds {
            lease::take(&joined, seconds).await?;
        }
        Ok::<_, Failure>(joined)
    };
    let outcome = outcome.await;
    let last = match outcome {
        Ok(joined) => {
            has_caught_up(&joined).await;
            docker_plugin::wait_for_networks(&agent, &joined).await;
            let state = joined.state();
            let members = joined.members();
            let node = nodes::describe(&joined, joined.id, &state, &members);
            JoinProgress::Joined { cluster: status::cluster(&state), node }
        }
        Err(refusal) => JoinProgress::Failed { error: refusal },
    };
    // The join has taken effect even if the client is gone.
    let _ = progress.send(last).await;
}

/// Waits until this host has the records of the node that admitted it, so that the next command
/// sees the whole cluster.
async fn has_caught_up(joined: &Joined) {
    let own = joined.state().nodes.get(&joined.id).and_then(|node| node.admitted_by);
    let Some((issuer, _)) = own else { return };
    if timeout(CATCHING_UP, joined.gossip.caught_up_with(issuer, None)).await.is_err() {
        warn!(
            "this host has not caught up with the cluster yet; overlayd wait --converged waits for that"
        );
    }
}

/// Joins a cluster through any of the peers. A host that is already a member reconnects through
/// them instead.
///
/// # Errors
/// The host belongs to another cluster, the request is invalid, or no peer admits it in time.
pub(crate) async fn join(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<Arc<Joined>, Failure> {
    if let Ok(joined) = agent.joined() {
        return reconnect::at_peers(joined, request, progress).await;
    }
    require_unjoined(agent)?;
    let _exclusive = agent.membership_lock.write().await;
    require_unjoined(agent)?;
    let how = match &request.token {
        Some(token) => JoinMethod::Token(parse_token(token)?),
        None => JoinMethod::Approval,
    };
    if request.peers.is_empty() {
        return Err(Failure::bad_request(
            ErrorCode::BadRequest,
            "specify at least one member to join",
        ));
    }
    let _joining = Joining::begin(agent);
    let entry = tokio::select! {
        entry = request_admission(agent, request, &how, progress) => entry?,
        // cancel-safe: nothing has been stored yet
        () = progress.closed() => {
            return Err(Failure::unavailable(ErrorCode::GivenUp, "the client cancelled the join"));
        }
    };
    // Cancelling from here on would leave a partial membership, so the join no longer depends on
    // the client. If the client's channel is full, this progress line is dropped.
    let _ = progress.try_send(JoinProgress::Syncing);
    enter(agent, entry).await
}

/// Why an attempt at one address failed.
enum JoinFailure {
    /// Another address or a later attempt may succeed.
    Again(Failure),
    /// Only another address may succeed.
    Unusable(Failure),
    /// Retrying cannot help.
    Final(Failure),
}

/// What last kept each peer from admitting this host, by the peer's position in the request and its
/// address. A name that has not resolved has no address.
type Obstacles = BTreeMap<(usize, Option<SocketAddr>), Failure>;

/// Tries the peers in turn until one admits this host.
async fn request_admission(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    how: &JoinMethod,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<MemberSetup, Failure> {
    let seconds = match how {
        JoinMethod::Token(_) => JOIN_SECONDS,
        JoinMethod::Approval => APPROVAL_SECONDS,
    };
    let seconds = request.timeout_seconds.unwrap_or(seconds).min(MAX_JOIN_SECONDS);
    let mut attempts = Attempts { agent, request, how, progress, obstacles: Obstacles::new() };
    if let Ok(outcome) = timeout(Duration::from_secs(seconds), attempts.repeat()).await {
        return outcome;
    }
    let message = format!("timed out joining through {}", request.peers.join(", "));
    Err(caused_by(Failure::unavailable(ErrorCode::Timeout, message), &attempts.obstacles))
}

/// The failure that ends a join once every peer has been tried, or `None` if the join continues.
///
/// `retryable` has the positions of the peers with a temporary fault. An outdated peer cannot
/// succeed even then, because a name's address in the other IP family never responds.
fn final_failure(peers: &[String], obstacles: &Obstacles, retryable: &[usize]) -> Option<Failure> {
    let outdated: Vec<_> = obstacles
        .iter()
        .filter(|(_, obstacle)| obstacle.code == ErrorCode::UpgradeRequired)
        .map(|((position, _), _)| *position)
        .collect();
    let may_succeed = retryable.iter().any(|position| !outdated.contains(position));
    if may_succeed {
        return None;
    }
    let message = format!("cannot join through {}", peers.join(", "));
    let failure = if outdated.is_empty() {
        Failure::bad_request(ErrorCode::NoAddress, message)
    } else {
        Failure::conflict(ErrorCode::UpgradeRequired, message)
    };
    Some(caused_by(failure, obstacles))
}

/// Adds every obstacle as a cause of `failure`, and gives it their hints.
fn caused_by(mut failure: Failure, obstacles: &Obstacles) -> Failure {
    let mut hints = Vec::new();
    for obstacle in obstacles.values() {
        failure = failure.because(obstacle);
        if let Some(hint) = obstacle.hint.as_deref().filter(|hint| !hints.contains(hint)) {
            hints.push(hint);
        }
    }
    if hints.is_empty() { failure } else { failure.hint(hints.join("; ")) }
}

/// The attempts of one join. The timeout can cancel them at any point, so `obstacles` always holds
/// what to report.
struct Attempts<'a> {
    agent: &'a Arc<Agent>,
    request: &'a JoinRequest,
    how: &'a JoinMethod,
    progress: &'a mpsc::Sender<JoinProgress>,
    obstacles: Obstacles,
}

impl Attempts<'_> {
    async fn repeat(&mut self) -> Result<MemberSetup, Failure> {
        let peers = &self.request.peers;
        loop {
            let mut retryable = Vec::new();
            for (position, peer) in peers.iter().enumerate() {
                report(self.progress, JoinProgress::Contacting { peer: peer.clone() }).await;
                let addresses = self.resolve(position).await;
                let mut is_retryable = addresses.is_empty();
                for address in addresses {
                    let obstacle = match self.ask(position, address).await {
                        Ok(entry) => return Ok(entry),
                        Err(JoinFailure::Final(failure)) => return Err(failure),
                        Err(JoinFailure::Unusable(failure)) => failure,
                        Err(JoinFailure::Again(failure)) => {
                            is_retryable = true;
                            failure
                        }
                    };
                    self.obstacles.insert((position, Some(address)), obstacle);
                }
                if is_retryable {
                    retryable.push(position);
                }
                let own = self.obstacles.range((position, None)..(position + 1, None));
                let error = Vec::from_iter(own.map(|(_, failure)| failure.to_string())).join("; ");
                report(self.progress, JoinProgress::PeerFailed { peer: peer.clone(), error }).await;
            }
            if let Some(failure) = final_failure(peers, &self.obstacles, &retryable) {
                return Err(failure);
            }
            sleep(RETRY).await;
        }
    }

    /// All addresses of a peer, because only those in the cluster's IP family work. Empty if its
    /// name does not resolve.
    async fn resolve(&mut self, position: usize) -> Vec<SocketAddr> {
        let peer = &self.request.peers[position];
        let message = format!("cannot resolve {peer} to an address");
        let unresolved = Failure::unavailable(ErrorCode::UnknownPeer, message)
            .hint("check the name and this host's DNS servers, or give the peer's IP address");
        let key = (position, None);
        self.obstacles.entry(key).or_insert_with(|| unresolved.clone());
        match resolve::addresses(peer).await {
            Ok(addresses) => {
                self.obstacles.remove(&key);
                addresses
            }
            Err(error) => {
                self.obstacles.insert(key, unresolved.because(&error));
                Vec::new()
            }
        }
    }

    async fn ask(
        &mut self,
        position: usize,
        address: SocketAddr,
    ) -> Result<MemberSetup, JoinFailure> {
        let key = (position, Some(address));
        let is_first_attempt = !self.obstacles.contains_key(&key);
        if is_first_attempt {
            let message =
                format!("this host did not finish its own checks before contacting {address}");
            self.obstacles.insert(key, Failure::new(message).hint("raise --timeout"));
        }
        let (socket, reached, path) = self.prepare(address).await?;
        if is_first_attempt {
            self.obstacles.remove(&key);
        }
        let progress = self.progress;
        let reported = self.obstacles.entry(key).or_insert_with(|| path.no_response());
        let (steps, seen) = mpsc::channel(8);
        let hello = JoinHello { name: node_name(self.agent) };
        let joining = net::join(&socket, address, self.how.clone(), hello, steps);
        let (admitted, found) = tokio::join!(joining, observe(path, seen, reported, progress));
        let peer = &self.request.peers[position];
        let admitted = admitted.map_err(|error| refused(peer, path, &error, found))?;
        Ok(MemberSetup {
            socket,
            admission_chain: admitted.admission_chain,
            records: admitted.records,
            reached,
            contacts: vec![address],
            fresh: true,
        })
    }

    /// Checks this host's requirements, so that a host that cannot run is not admitted, and binds
    /// the socket.
    async fn prepare(
        &self,
        peer: SocketAddr,
    ) -> Result<(net::Socket, AdvertisedAddresses, JoinPath), JoinFailure> {
        let agent = self.agent;
        let identity = identity(agent).map_err(JoinFailure::Final)?;
        let wanted = wanted_advertise(agent, self.request.advertise.as_deref())
            .map_err(JoinFailure::Final)?;
        let listen = agent.config.listen_address(peer.ip());
        check_family(peer.ip(), "--listen", listen.ip()).map_err(JoinFailure::Unusable)?;
        // A missing route is retried, but no route can correct the family of a literal address.
        if let Some(preferred) = wanted.as_ref().and_then(|wanted| wanted.0.first())
            && let AdvertiseHost::Ip(own) = preferred.host
        {
            check_family(peer.ip(), "--advertise", own).map_err(JoinFailure::Unusable)?;
        }
        let route_source = route_source(peer).map_err(JoinFailure::Again)?;
        let family = Some(desired::egress::family(peer.ip()));
        let reached = reached_at(agent, wanted, family, |port| Ok((route_source, port).into()))
            .map_err(JoinFailure::Again)?;
        let own = reached.address.ip();
        check_family(peer.ip(), "--advertise", own).map_err(JoinFailure::Unusable)?;
        underlay::detect(&agent.dataplane.kernel, &reached.addresses())
            .await
            .map_err(JoinFailure::Final)?;
        underlay::check_vxlan(agent).await.map_err(JoinFailure::Final)?;
        let socket = underlay::bind(agent, own, &identity).await.map_err(JoinFailure::Final)?;
        Ok((socket, reached, JoinPath { listen, route_source, peer }))
    }
}

/// Follows an attempt until it drops the sender of `steps`, and keeps what delays it in `reported`.
/// Returns the obstacle that probes have found on the path.
async fn observe(
    path: JoinPath,
    mut steps: mpsc::Receiver<JoinStep>,
    reported: &mut Failure,
    progress: &mpsc::Sender<JoinProgress>,
) -> Option<Failure> {
    let mut found = None;
    let mut step = tokio::select! {
        // cancel-safe: the step stays in the channel
        step = steps.recv() => step,
        // cancel-safe: it owns its socket
        obstacle = path.find_obstacle() => {
            reported.clone_from(&obstacle);
            found = Some(obstacle);
            steps.recv().await
        }
    };
    while let Some(current) = step {
        match current {
            JoinStep::Connected { .. } => {
                let peer = path.peer;
                *reported = Failure::new(format!("{peer} responds, but no manager has responded to the request"))
                    .hint("join through a manager, or check the managers with `overlayd node ls` on the peer");
            }
            JoinStep::Waiting { code, manager } => {
                *reported = Failure::new("the join request was not approved in time").hint(
                    "run overlayd join again, then overlayd node approve CODE on the manager that it names",
                );
                report(progress, JoinProgress::Waiting { code, manager }).await;
            }
        }
        step = steps.recv().await;
    }
    found
}

async fn report(progress: &mpsc::Sender<JoinProgress>, line: JoinProgress) {
    // Ignore a failed send, because `join` detects a disconnected client itself.
    let _ = progress.send(line).await;
}

/// Explains a failed attempt. `found` is the obstacle that probes have found on its path.
fn refused(peer: &str, path: JoinPath, error: &JoinError, found: Option<Failure>) -> JoinFailure {
    let explained = match error {
        JoinError::Peer(DialError::Unreachable { .. }) => found.or(Some(path.no_response())),
        JoinError::Peer(DialError::NotInCluster { .. }) => path.loops_back(),
        _ => None,
    };
    if let Some(obstacle) = explained {
        return JoinFailure::Again(obstacle);
    }
    let mut refusal =
        Failure::conflict(error.code(), format!("cannot join through {peer}")).because(error);
    if let JoinError::Peer(DialError::Refused { .. }) = error {
        let hint = "use the address and port that `overlayd status` shows on a member";
        return JoinFailure::Unusable(refusal.hint(hint));
    }
    refusal.hint = error.hint().map(str::to_owned);
    if error.is_final() { JoinFailure::Final(refusal) } else { JoinFailure::Again(refusal) }
}

fn parse_token(text: &str) -> Result<JoinToken, Failure> {
    text.trim().parse().map_err(|error: ParseTokenError| {
        Failure::bad_request(ErrorCode::BadToken, "invalid join token")
            .because(&error)
            .hint("run overlayd token create on a manager")
    })
}

const JOIN_SECONDS: u64 = 30;

const APPROVAL_SECONDS: u64 = 600;

const MAX_JOIN_SECONDS: u64 = 24 * 3600;

const RETRY: Duration = Duration::from_secs(1);

/// How long a new member may take to catch up.
const CATCHING_UP: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    /// The obstacle that `error` leaves. Panics if the join would not try the next peer.
    fn obstacle(peer: SocketAddr, error: DialError) -> Failure {
        let listen = SocketAddr::from(([192, 0, 2, 9], 7947));
        let path = JoinPath { listen, route_source: listen.ip(), peer };
        match refused("peer", path, &JoinError::Peer(error), None) {
            JoinFailure::Again(failure) | JoinFailure::Unusable(failure) => failure,
            JoinFailure::Final(failure) => panic!("the other peers are skipped: {failure}"),
        }
    }

    #[test]
    fn an_outdated_peer_ends_the_join_only_if_no_other_peer_may_succeed() {
        let peers = ["old".to_owned(), "current".to_owned()];
        let [old, current] = [1, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 7947)));
        let old_ipv6 = "[2001:db8::1]:7947".parse().expect("an address");
        let down = |address| obstacle(address, DialError::Unreachable { address, after: RETRY });
        let mut obstacles = Obstacles::from([
            ((0, Some(old)), obstacle(old, DialError::PeerOutdated { address: old })),
            ((0, Some(old_ipv6)), down(old_ipv6)),
            ((1, Some(current)), down(current)),
        ]);
        assert_eq!(final_failure(&peers, &obstacles, &[0, 1]), None);

        obstacles.remove(&(1, Some(current)));
        let failure = final_failure(&peers[..1], &obstacles, &[0]).expect("no further attempt");
        assert_eq!(failure.code, ErrorCode::UpgradeRequired);
        assert!(!failure.is_temporary());
        let causes = failure.causes.join("\n");
        assert!(causes.contains("no response") && causes.contains("too old"), "{causes}");
        assert!(failure.hint.expect("a remedy").contains("upgrade every host to 0.5.0"));
    }
}
