//! Queries upstream DNS servers in order, like the C library but with shorter timeouts.
//!
//! The server that is listed first is queried first. A prompt answer from it is final, even
//! NXDOMAIN, so with split-horizon servers a sandbox resolves what its host resolves. The next
//! server is queried when the earlier ones have failed, or in parallel after [`HEAD_START`]. A
//! later server's positive answer is used at once, but its NXDOMAIN is held until every earlier
//! query has failed or is overdue. A server that does not respond within [`UNRESPONSIVE_AFTER`]
//! loses its head start until it responds again.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_resolver::TokioResolver;
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::{DnsError, NetError};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, info};

use super::health::{Fault, Health};
use crate::packet::Outcome;

/// One upstream DNS server. Each has its own cache, because servers can give different answers.
pub(super) struct Upstream {
    pub(super) address: IpAddr,
    pub(super) health: Health,
    resolver: TokioResolver,
    /// The number of answers received from this server.
    answers: AtomicUsize,
    silent: AtomicBool,
}

/// The state of a query to one server.
enum Attempt {
    Pending,
    /// The server may still answer, but the outcome no longer waits for it.
    Overdue,
    Failed,
    Answered(Outcome),
}

/// Queries the servers, and returns SERVFAIL if all fail. The caller sets the timeout. `permit` is
/// held until every query ends.
pub(super) async fn ask(
    servers: &[Arc<Upstream>],
    question: &Query,
    permit: OwnedSemaphorePermit,
) -> Outcome {
    let permit = Arc::new(permit);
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
                let (server, at) = (server.clone(), attempts.len());
                let (question, say, permit) = (question.clone(), say.clone(), permit.clone());
                tokio::spawn(async move {
                    server.ask(&question, |attempt| say.send((at, attempt)).is_ok()).await;
                    drop(permit);
                });
                attempts.push(Attempt::Pending);
                continue;
            }
            None if attempts.iter().all(|attempt| matches!(attempt, Attempt::Failed)) => {
                return Outcome::code(ResponseCode::ServFail);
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
    /// Creates the upstream for `address`. `resolver` must query only that address.
    pub(super) fn new(address: IpAddr, resolver: TokioResolver) -> Self {
        let (health, answers, silent) = Default::default();
        Self { address, health, resolver, answers, silent }
    }

    /// Updates [`Self::health`] with a query that every recursive server can answer.
    pub(super) async fn probe(&self) {
        self.resolver.clear_lookup_cache(Name::root(), RecordType::NS);
        self.ask(&Query::query(Name::root(), RecordType::NS), |_| true).await;
    }

    /// How long to wait for this server before also querying the next.
    fn head_start(&self) -> Duration {
        if self.silent.load(Ordering::Relaxed) { Duration::ZERO } else { HEAD_START }
    }

    /// Queries the server and reports the result through `say`. If the server is slow, it first
    /// reports `Overdue`, and stops if `say` returns false.
    async fn ask(&self, question: &Query, say: impl Fn(Attempt) -> bool) {
        let lookup = self.resolver.lookup(question.name().clone(), question.query_type());
        tokio::pin!(lookup);
        tokio::select! {
            biased;
            // An immediate result comes from the cache, and does not show that the server is
            // healthy.
            found = &mut lookup => {
                let attempt = attempt(question, found);
                if matches!(attempt, Attempt::Failed) {
                    self.health.suspect(question);
                }
                say(attempt);
                return;
            }
            () = std::future::ready(()) => {}
        }
        let answers = self.answers.load(Ordering::Relaxed);
        let patience =
            if self.silent.load(Ordering::Relaxed) { HEAD_START } else { UNRESPONSIVE_AFTER };
        let found = match timeout(patience, &mut lookup).await {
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
        let has_responded =
            !matches!(found, Err(NetError::Timeout | NetError::Io(_) | NetError::NoConnections));
        if has_responded {
            self.answers.fetch_add(1, Ordering::Relaxed);
            if self.silent.swap(false, Ordering::Relaxed) {
                info!(server = %self.address, "upstream DNS server is responding again");
            }
        }
        let attempt = attempt(question, found);
        let fault = if has_responded { Fault::Refusing } else { Fault::Unresponsive };
        self.health.record(question, matches!(attempt, Attempt::Failed).then_some(fault));
        say(attempt);
    }
}

fn attempt(question: &Query, found: Result<Lookup, NetError>) -> Attempt {
    match found {
        Ok(found) => Attempt::Answered(positive(question, &found)),
        // This is a negative answer. The guard excludes a referral from a non-recursive server,
        // which has NS records and no SOA.
        Err(NetError::Dns(DnsError::NoRecordsFound(none)))
            if none.response_code == ResponseCode::NXDomain
                || none.response_code == ResponseCode::NoError
                    && (none.soa.is_some() || none.ns.is_none()) =>
        {
            // The SOA sets the TTL of the negative answer.
            let soa = none.soa.map(|soa| (*soa).into_record_of_rdata());
            let authorities: Vec<Record> = soa.into_iter().collect();
            Attempt::Answered(Outcome { authorities, ..Outcome::code(none.response_code) })
        }
        Err(error) => {
            debug!(name = %question.name(), %error, "upstream DNS query failed");
            Attempt::Failed
        }
    }
}

/// The upstream's records with their remaining TTLs. Records for the queried name keep the query's
/// letter case.
fn positive(question: &Query, found: &Lookup) -> Outcome {
    let answers = found.answers().iter().cloned().map(|mut record| {
        if record.name == *question.name() {
            record.name = question.name().clone();
        }
        record
    });
    Outcome { answers: answers.collect(), ..Outcome::code(found.message().metadata.response_code) }
}

/// How long to wait for a server before also querying the next.
const HEAD_START: Duration = Duration::from_millis(400);
/// How long a server may take before it is considered unresponsive.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);
