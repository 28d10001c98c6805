//! Queries upstream DNS servers in order, like the C library but with shorter timeouts.
//!
//! The server that is listed first is queried first. A prompt answer from it is final, even
//! NXDOMAIN, so with split-horizon servers a sandbox resolves what its host resolves. The next
//! server is queried when the earlier ones have failed, or in parallel after a head start. A
//! later server's positive answer is used at once, but its NXDOMAIN is held until every earlier
//! query has failed or is overdue. A server that does not respond in time (see [`Timers`])
//! loses its head start until it responds again.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::info;

use super::cache::Cache;
use super::client::Client;
use super::health::{Fault, Health};
use super::quota::Slot;
use super::reply::{decode, is_answer};
use super::resolv_conf::Options;
use crate::packet::{Outcome, UpstreamQuery};

/// The timers of forwarded queries.
#[derive(Clone, Copy, Debug)]
pub struct Timers {
    /// The delay before the first retransmission over UDP.
    pub retransmit_after: Duration,
    /// How long to wait for a server before also querying the next.
    pub head_start: Duration,
    /// How long a server may take before it is considered unresponsive.
    pub unresponsive_after: Duration,
    /// The timeout of a query, including its time in the queue.
    pub timeout: Duration,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            retransmit_after: Duration::from_millis(333),
            head_start: Duration::from_millis(400),
            unresponsive_after: Duration::from_secs(2),
            // glibc gives up on a server after 5 s.
            timeout: Duration::from_millis(4500),
        }
    }
}

/// One upstream DNS server. Each has its own cache, because servers can give different answers.
pub(super) struct Upstream {
    pub(super) address: IpAddr,
    pub(super) health: Health,
    client: Client,
    cache: Mutex<Cache>,
    timers: Timers,
    /// The number of answers received from this server.
    answers: AtomicUsize,
    silent: AtomicBool,
}

/// The state of a query to one server.
enum Attempt {
    Pending,
    /// The server may still answer, but the outcome no longer waits for it.
    Overdue,
    /// The client gets this error if all other servers fail too.
    Failed(Outcome),
    Answered(Outcome),
}

/// Queries the servers, and returns the first server's error if all fail. The caller sets the
/// timeout. `slot` is held until every query ends.
pub(super) async fn ask(
    servers: &[Arc<Upstream>],
    query: &UpstreamQuery,
    slot: Option<Slot>,
) -> Outcome {
    let slot = Arc::new(slot);
    let (say, mut heard) = mpsc::unbounded_channel();
    let mut attempts: Vec<Attempt> = Vec::new();
    let mut next_at = Instant::now();
    loop {
        if let Some(outcome) = final_outcome(&attempts) {
            return outcome.clone();
        }
        let is_answered = attempts.iter().any(|attempt| matches!(attempt, Attempt::Answered(_)));
        let next = servers.get(attempts.len()).filter(|_| !is_answered);
        let none_is_awaited = attempts.iter().all(|attempt| !matches!(attempt, Attempt::Pending));
        match next {
            Some(server) if none_is_awaited || next_at <= Instant::now() => {
                next_at = Instant::now() + server.head_start();
                let server = server.clone();
                let at = attempts.len();
                let query = query.clone();
                let say = say.clone();
                let slot = slot.clone();
                tokio::spawn(async move {
                    let say = |attempt| say.send((at, attempt)).is_ok();
                    let cached = server.cache.lock().get(&query, Instant::now().into_std());
                    if let Some(outcome) = cached {
                        say(Attempt::Answered(outcome));
                    } else {
                        Box::pin(server.ask(&query, say)).await;
                    }
                    drop(slot);
                });
                attempts.push(Attempt::Pending);
                continue;
            }
            None if attempts.iter().all(|attempt| matches!(attempt, Attempt::Failed(_))) => {
                return match attempts.first() {
                    Some(Attempt::Failed(error)) => error.clone(),
                    _ => Outcome::code(ResponseCode::ServFail),
                };
            }
            _ => {}
        }
        tokio::select! {
            // cancel-safe: a message stays queued until it is received
            Some((at, attempt)) = heard.recv() => attempts[at] = attempt,
            // cancel-safe: the deadline is absolute
            () = sleep_until(next_at), if next.is_some() => {}
        }
    }
}

/// The outcome to return, if it is decided.
fn final_outcome(attempts: &[Attempt]) -> Option<&Outcome> {
    let mut may_be_overruled = false;
    attempts.iter().find_map(|attempt| match attempt {
        Attempt::Answered(outcome)
            if !may_be_overruled || outcome.code != ResponseCode::NXDomain =>
        {
            Some(outcome)
        }
        attempt => {
            may_be_overruled |= matches!(attempt, Attempt::Pending);
            None
        }
    })
}

impl Upstream {
    pub(super) fn new(server: SocketAddr, options: Options, timers: Timers) -> Self {
        let client = Client::new(server, options, timers.retransmit_after);
        let (health, cache, answers, silent) = Default::default();
        Self { address: server.ip(), health, client, cache, timers, answers, silent }
    }

    /// Updates [`Self::health`] with a query that every recursive server can answer.
    pub(super) async fn probe(&self) {
        self.ask(&UpstreamQuery::from(Query::query(Name::root(), RecordType::NS)), |_| true).await;
    }

    /// How long to wait for this server before also querying the next.
    fn head_start(&self) -> Duration {
        if self.silent.load(Ordering::Relaxed) { Duration::ZERO } else { self.timers.head_start }
    }

    /// Queries the server and reports the result through `say`. If the server is slow, it first
    /// reports `Overdue`, and stops if `say` returns false.
    async fn ask(&self, query: &UpstreamQuery, say: impl Fn(Attempt) -> bool) {
        let question = &query.question;
        let lookup = timeout(self.timers.timeout, self.client.ask(query));
        tokio::pin!(lookup);
        let answers = self.answers.load(Ordering::Relaxed);
        let time_limit = if self.silent.load(Ordering::Relaxed) {
            self.timers.head_start
        } else {
            self.timers.unresponsive_after
        };
        let found = match timeout(time_limit, &mut lookup).await {
            Ok(found) => found,
            Err(_) => {
                // A server that has answered other queries meanwhile is not unresponsive.
                let is_silent = self.answers.load(Ordering::Relaxed) == answers;
                if is_silent {
                    self.health.record(question, Some(Fault::Unresponsive));
                }
                if is_silent && !self.silent.swap(true, Ordering::Relaxed) {
                    info!(server = %self.address, "upstream DNS server is not responding");
                }
                if !say(Attempt::Overdue) {
                    return;
                }
                lookup.await
            }
        };
        let reply = found.ok().flatten();
        let has_responded = reply.is_some();
        if has_responded {
            self.answers.fetch_add(1, Ordering::Relaxed);
            if self.silent.swap(false, Ordering::Relaxed) {
                info!(server = %self.address, "upstream DNS server is responding again");
            }
        }
        let outcome = reply.as_ref().and_then(|reply| decode(reply, question));
        let attempt =
            attempt(query, outcome.unwrap_or_else(|| Outcome::code(ResponseCode::ServFail)));
        if let (Attempt::Answered(outcome), Some(reply)) = (&attempt, reply) {
            self.cache.lock().insert(query, reply, outcome, Instant::now().into_std());
        }
        let fault = if has_responded { Fault::Refusing } else { Fault::Unresponsive };
        self.health.record(question, matches!(attempt, Attempt::Failed(_)).then_some(fault));
        say(attempt);
    }
}

/// Classifies a reply. A refusal or a referral means that the server does not recurse for this
/// host, which the client sees as SERVFAIL.
fn attempt(query: &UpstreamQuery, outcome: Outcome) -> Attempt {
    let has = |kind| outcome.authorities.iter().any(|record| record.record_type() == kind);
    let is_empty = outcome.code == ResponseCode::NoError && outcome.answers.is_empty();
    let is_referral =
        is_empty && !outcome.authoritative && has(RecordType::NS) && !has(RecordType::SOA);
    if outcome.code == ResponseCode::Refused || is_referral && query.recursion_desired {
        Attempt::Failed(Outcome {
            options: outcome.options,
            ..Outcome::code(ResponseCode::ServFail)
        })
    } else if is_answer(outcome.code) {
        Attempt::Answered(outcome)
    } else {
        Attempt::Failed(outcome)
    }
}
