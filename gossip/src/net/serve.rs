//! Accepts and serves incoming connections. Members may use every stream type; guests only the join
//! exchange.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, Incoming, RecvStream, SendStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tracing::{debug, warn};

use super::admission;
use super::clock::unix_ms;
use super::command::RpcCall;
use super::frame::FrameError;
use super::hello::{
    self, DONE, HelloRefusal, HelloReply, IncomingHello, REFUSED, REMOVED, SLOW_DIAL,
};
use super::levels;
use super::link::{self, Link, MAX_CALL, NOT_SERVED, Purpose};
use super::peers::{Event, Peers};
use crate::node::Refusal;
use crate::sealed::budget::TokenBucket;
use crate::sync::SyncRequest;
use crate::trust::site;

/// Accepts connections until `incoming` is closed. Limits concurrent handshakes and guests.
pub(super) async fn accept(peers: Peers, mut incoming: mpsc::Receiver<Incoming>) {
    let handshakes = Arc::new(Slots::new(MAX_HANDSHAKES));
    let guests = Arc::new(Guests::default());
    while let Some(incoming) = incoming.recv().await {
        let from = incoming.remote_address();
        let place = match handshakes.enter(from.ip(), incoming.remote_address_validated()) {
            SlotOutcome::Place(place) => place,
            SlotOutcome::Validate => {
                // A QUIC Retry makes the client prove its source address. The call cannot fail for
                // an unvalidated address.
                let _ = incoming.retry();
                continue;
            }
            // Drop the packet. The client retransmits it.
            SlotOutcome::Full => {
                incoming.ignore();
                continue;
            }
        };
        let peers = peers.clone();
        let guests = guests.clone();
        tokio::spawn(async move {
            match timeout(SLOW_DIAL, handshake(&peers, incoming)).await {
                Ok(Ok(Some(guest))) => serve_guest(&peers, guest, place, &guests).await,
                Ok(Ok(None)) => {}
                Ok(Err(error)) => {
                    debug!(%from, error = &error as &dyn std::error::Error, "no valid hello received");
                }
                Err(_elapsed) => debug!(%from, "timed out waiting for the hello"),
            }
        });
    }
}

/// A guest that waits for the reply to its hello.
struct Guest {
    connection: Connection,
    reply: SendStream,
}

/// Completes a handshake. Adds a member to the pool, or returns a guest.
async fn handshake(peers: &Peers, incoming: Incoming) -> Result<Option<Guest>, FrameError> {
    let connection = incoming.await.map_err(FrameError::lost)?;
    let cluster = peers.state().id;
    let heard = match hello::listen(&connection, cluster).await {
        Ok(heard) => heard,
        Err(error) => {
            // Give the peer time to read the refusal and close the connection.
            let _ = timeout(LINGER, connection.closed()).await;
            connection.close(REFUSED, b"");
            return Err(error);
        }
    };
    let (peer, mut reply) = match heard {
        (IncomingHello::Guest, reply) => return Ok(Some(Guest { connection, reply })),
        (IncomingHello::Member(peer), reply) => (peer, reply),
    };
    let link = Arc::new(Link::new(connection.clone(), peer.node()));
    let refusal = match peers.accept(link, peer).await {
        Some(Ok(())) => {
            let source = connection.remote_address().ip().to_canonical();
            let accepted = HelloReply::Observed(peers.hello().clone(), source);
            hello::answer(&mut reply, &accepted).await?;
            return Ok(None);
        }
        Some(Err(Refusal::Invalid)) => HelloReply::Refused(HelloRefusal::Invalid),
        Some(Err(Refusal::Doubtful)) => HelloReply::Refused(HelloRefusal::Doubtful),
        Some(Err(Refusal::Removed(records))) => HelloReply::Removed(records),
        Some(Err(Refusal::Outdated(cluster))) => {
            levels::refuse(&connection, cluster);
            return Ok(None);
        }
        None => {
            connection.close(DONE, b"stopping");
            return Ok(None);
        }
    };
    let code = if matches!(refusal, HelloReply::Removed(_)) { REMOVED } else { REFUSED };
    hello::answer(&mut reply, &refusal).await?;
    let _ = timeout(LINGER, connection.closed()).await;
    connection.close(code, b"");
    Ok(None)
}

/// Serves a member until the connection ends.
pub(super) async fn member(peers: Peers, link: Arc<Link>) {
    let error = loop {
        let connection = &link.connection;
        tokio::select! {
            // Cancel-safe: an unaccepted stream stays queued.
            stream = connection.accept_uni() => match stream {
                Ok(receive) => {
                    tokio::spawn(pushed(peers.clone(), link.clone(), receive));
                }
                Err(error) => break error,
            },
            // Cancel-safe: an unaccepted stream stays queued. An error here does not end the loop,
            // because a closed connection can still hold pushes, such as the peer's departure.
            Ok((send, receive)) = connection.accept_bi() => {
                tokio::spawn(asked(peers.clone(), link.clone(), send, receive));
            }
        }
    };
    debug!(node = %link.node.short(), %error, "connection closed");
    peers
        .send_event(Event::Closed { connection: link.id, says_removed: link.says_removed() })
        .await;
}

async fn pushed(peers: Peers, link: Arc<Link>, mut receive: RecvStream) {
    let _in_use = link.in_use();
    match link::read_push(&mut receive).await {
        Ok(records) => peers.send_event(Event::Pushed { from: link.node, records }).await,
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            debug!(node = %link.node.short(), error, "cannot read a push");
        }
    }
}

async fn asked(peers: Peers, link: Arc<Link>, mut send: SendStream, mut receive: RecvStream) {
    let _in_use = link.in_use();
    let purpose = match link::purpose(&mut receive).await {
        Ok(purpose) => purpose,
        Err(_) => return,
    };
    let answered = match purpose {
        Some(Purpose::Sync) => sync(&peers, &link, &mut send, &mut receive).await,
        Some(Purpose::Call) => call(&peers, &link, &mut send, &mut receive).await,
        Some(Purpose::Join) => {
            let from = link.address();
            admission::serve(&peers, from, false, &mut send, &mut receive).await
        }
        Some(Purpose::RelayedJoin) => {
            admission::serve(&peers, link.address(), true, &mut send, &mut receive).await
        }
        None => Err(FrameError::lost(ConnectionError::VersionMismatch)),
    };
    if let Err(error) = answered {
        let _ = send.reset(NOT_SERVED);
        let error = &error as &dyn std::error::Error;
        debug!(node = %link.node.short(), ?purpose, error, "cannot serve a request");
    }
}

async fn sync(
    peers: &Peers,
    link: &Link,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), FrameError> {
    let request = link::read_request(receive, SyncRequest::MAX_LEN).await?;
    let request = SyncRequest::decode(&request).map_err(FrameError::Malformed)?;
    let (reply, answer) = oneshot::channel();
    peers.send_event(Event::Asked { from: link.node, request, reply }).await;
    let answer = answer.await.map_err(FrameError::lost)?;
    link::answer(send, link::encode_answer(unix_ms(), &answer)).await
}

async fn call(
    peers: &Peers,
    link: &Link,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), FrameError> {
    let request = link::read_request(receive, MAX_CALL).await?;
    // A valid admission chain is enough to connect, but calls need membership in the published
    // state. Wait briefly, because the records may have only just arrived.
    let mut state = peers.watch_state();
    let known = state.wait_for(|state| state.nodes.contains_key(&link.node));
    drop(timeout(LINGER, known).await.map_err(FrameError::lost)?.map_err(FrameError::lost)?);
    peers.send_event(Event::Heard { from: link.node }).await;
    let (reply, answer) = oneshot::channel();
    let call = RpcCall { from: link.node, request, reply };
    peers.rpc().send(call).await.map_err(|_| FrameError::lost(NoHandler))?;
    let answer = tokio::select! {
        // Cancel-safe: the call is abandoned when the requester stops waiting.
        _ = send.stopped() => return Err(FrameError::lost(NoHandler)),
        answer = answer => answer.map_err(FrameError::lost)?,
    };
    if answer.len() > MAX_CALL {
        return Err(FrameError::TooLong { len: answer.len(), limit: MAX_CALL });
    }
    link::answer(send, answer).await
}

/// Serves one join exchange to a guest, then closes the connection. The guest keeps its handshake
/// slot until it has a guest slot.
async fn serve_guest(peers: &Peers, guest: Guest, handshake: Slot, guests: &Guests) {
    let Guest { connection, mut reply } = guest;
    let from = connection.remote_address();
    let place = guests.enter(from.ip());
    let level = peers.state().level();
    if place.is_some() && levels::is_outdated(&connection, level) {
        warn!(%from, %level, "refused a join: that host's overlayd is below the cluster's protocol level");
        return levels::refuse(&connection, level);
    }
    let served = async {
        let has_turn = match &place {
            Some(place) => {
                drop(handshake);
                timeout(GUEST_QUEUE, guests.wait_for_turn(place)).await.is_ok()
            }
            None => false,
        };
        if !has_turn {
            let busy = HelloReply::Refused(HelloRefusal::Busy);
            return with_guest_timeout(hello::answer(&mut reply, &busy)).await;
        }
        with_guest_timeout(hello::answer(&mut reply, &HelloReply::Member(peers.hello().clone())))
            .await?;
        let (mut send, mut receive) =
            with_guest_timeout(async { connection.accept_bi().await.map_err(FrameError::lost) })
                .await?;
        match link::purpose(&mut receive).await? {
            Some(Purpose::Join) => {
                admission::serve(peers, from, false, &mut send, &mut receive).await
            }
            _ => Err(FrameError::lost(NoHandler)),
        }
    };
    if let Err(error) = served.await {
        debug!(%from, error = &error as &dyn std::error::Error, "cannot serve a joining node");
    }
    let _ = timeout(LINGER, connection.closed()).await;
    connection.close(DONE, b"");
}

/// Applies the guest timeout. Writes need it too, because a guest can stall them through flow
/// control.
async fn with_guest_timeout<T>(
    work: impl Future<Output = Result<T, FrameError>>,
) -> Result<T, FrameError> {
    timeout(GUEST_TIMEOUT, work).await.map_err(FrameError::lost)?
}

/// A concurrency limit. One site (an IPv4 address or an IPv6 /64) gets at most a quarter of the
/// slots, so that one host cannot lock others out.
struct Slots {
    taken: Mutex<BTreeMap<IpAddr, usize>>,
    limit: usize,
}

/// The result of requesting a slot.
enum SlotOutcome {
    Place(Slot),
    /// The client must validate its address first, so that spoofed sources cannot take slots.
    Validate,
    Full,
}

/// An occupied slot.
struct Slot {
    places: Arc<Slots>,
    site: IpAddr,
}

impl Slots {
    fn new(limit: usize) -> Self {
        Self { taken: Mutex::default(), limit }
    }

    fn enter(self: &Arc<Self>, from: IpAddr, validated: bool) -> SlotOutcome {
        let site = site(from);
        let share = self.limit / 4;
        let mut places = self.taken.lock();
        let taken: usize = places.values().sum();
        let by_it = places.get(&site).copied().unwrap_or_default();
        if taken >= self.limit || by_it >= share {
            return SlotOutcome::Full;
        }
        let crowded = taken >= self.limit / 2 || by_it >= share / 2;
        if crowded && !validated {
            return SlotOutcome::Validate;
        }
        *places.entry(site).or_default() += 1;
        SlotOutcome::Place(Slot { places: self.clone(), site })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut places = self.places.taken.lock();
        if let Some(count) = places.get_mut(&self.site) {
            *count -= 1;
            if *count == 0 {
                places.remove(&self.site);
            }
        }
    }
}

/// Concurrency and rate limits for nodes without an admission chain. Each site has a quota of both.
struct Guests {
    places: Arc<Slots>,
    rate: Mutex<Rate>,
}

struct Rate {
    all: TokenBucket,
    /// The rate limits of recently seen sites.
    sites: BTreeMap<IpAddr, TokenBucket>,
}

impl Default for Guests {
    fn default() -> Self {
        let all = TokenBucket::new(GUESTS_PER_SEC, GUESTS_BURST);
        let rate = Mutex::new(Rate { all, sites: BTreeMap::new() });
        Self { places: Arc::new(Slots::new(MAX_GUESTS)), rate }
    }
}

impl Guests {
    fn enter(&self, from: IpAddr) -> Option<Slot> {
        let SlotOutcome::Place(place) = self.places.enter(from, true) else { return None };
        Some(place)
    }

    /// Waits until the rate limits allow a join. The slots bound the number of waiting guests.
    async fn wait_for_turn(&self, place: &Slot) {
        while !self.take_turn(place.site, Instant::now()) {
            tokio::time::sleep(Duration::from_secs(1) / GUESTS_PER_SEC).await;
        }
    }

    fn take_turn(&self, site: IpAddr, now: Instant) -> bool {
        let mut rate = self.rate.lock();
        if rate.sites.len() >= MAX_SITES {
            rate.sites.clear();
        }
        let fresh = || TokenBucket::new(GUESTS_PER_SEC / 4, GUESTS_BURST / 4);
        rate.sites.entry(site).or_insert_with(fresh).take(now) && rate.all.take(now)
    }
}

/// No handler responded to a call.
#[derive(Debug, thiserror::Error)]
#[error("no handler responded to the request")]
struct NoHandler;

/// The maximum number of concurrent handshakes.
const MAX_HANDSHAKES: usize = 64;
/// The maximum number of concurrent guests: enough for all pending approvals and some joins by
/// token.
const MAX_GUESTS: usize = 64;
const GUESTS_PER_SEC: u32 = 20;
const GUESTS_BURST: u32 = 64;
/// How long a guest may wait for the rate limits. It is below the guest's own timeout,
/// [`hello::DIAL`].
const GUEST_QUEUE: Duration = Duration::from_secs(3);
/// The maximum number of sites whose rate limit is tracked.
const MAX_SITES: usize = 1024;
/// The timeout for each step with a guest before the join exchange starts.
const GUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the peer may take to read the last message. It also limits how long a call waits for
/// its sender to appear in the published state.
const LINGER: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_host_cannot_take_all_slots_or_those_of_another() {
        let handshakes = Arc::new(Slots::new(MAX_HANDSHAKES));
        let share = MAX_HANDSHAKES / 4;
        let mut held = Vec::new();
        let mut enter = |from: &str, validated| match handshakes
            .enter(from.parse().expect("an address"), validated)
        {
            SlotOutcome::Place(place) => {
                held.push(place);
                true
            }
            SlotOutcome::Validate | SlotOutcome::Full => false,
        };
        let forged = (0..100).filter(|_| enter("192.0.2.1", false)).count();
        assert_eq!(forged, share / 2);
        assert!(enter("192.0.2.1", true), "a validated address still gets a slot");
        let own = (0..100).filter(|_| enter("::ffff:192.0.2.1", true)).count();
        assert_eq!(own, share / 2 - 1);
        assert!(enter("192.0.2.2", false));
        let own = (0..100).filter(|n| enter(&format!("2001:db8::{n}"), true)).count();
        assert_eq!(own, share, "more addresses do not raise a site's quota");
        assert!(enter("2001:db8:0:1::1", true));
        held.clear();
        assert!(handshakes.taken.lock().is_empty());
    }

    #[test]
    fn one_host_cannot_keep_guests_out() {
        let guests = Guests::default();
        let non_member = IpAddr::from([192, 0, 2, 1]);
        let (other, now) = (IpAddr::from([192, 0, 2, 2]), Instant::now());
        let held: Vec<_> = (0..1000).filter_map(|_| guests.enter(non_member)).collect();
        assert_eq!((0..1000).filter(|_| guests.take_turn(non_member, now)).count(), 16);
        assert!(guests.enter(other).is_some() && guests.take_turn(other, now));
        assert_eq!(held.len(), 16);
    }
}
