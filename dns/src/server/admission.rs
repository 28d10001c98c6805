//! Holds an answer for a restricted sandbox until the sandbox can connect to its addresses.
//!
//! The answer has no CNAME records. Clients such as Netty cache them and later ask for the target,
//! which is not listed. Allowing the targets instead would need state that outlasts the server.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::time::{Instant, timeout};

use super::Responder;
use crate::answer::key;
use crate::filter::{NameFilter, chain_end, final_addresses};
use crate::packet::{Outcome, UpstreamQuery};
use crate::zone::Upstreams;

/// The addresses of a listed name.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The queried name, in lower case and without the final dot.
    pub name: String,
    /// The addresses at the end of its CNAME chain.
    pub addresses: Vec<IpAddr>,
    /// The longest TTL of the records.
    pub ttl: Duration,
}

/// Opens the firewall of one sandbox.
pub trait Admission: fmt::Debug + Send + Sync {
    /// Completes once the sandbox can connect to the addresses, except those that are returned
    /// because the firewall has no room for them. The caller sets the timeout.
    fn admit(&self, answer: Answer) -> BoxFuture<'_, BTreeSet<IpAddr>>;
}

impl Responder {
    /// `None` if the sandbox is unrestricted. Otherwise the listed name, or the reply that denies it.
    pub(super) fn check(&self, name: &Name) -> Option<Result<String, Outcome>> {
        let filter = self.filter()?;
        if filter.is_pending {
            return Some(Err(Outcome::code(ResponseCode::ServFail)));
        }
        Some(listed(&filter, name).ok_or_else(|| {
            self.resolved.record_denied(name);
            // With REFUSED, musl would wait for its timeout and skip its other search domains.
            let options = vec![EdnsOption::Unknown(EXTENDED_ERROR, BLOCKED.to_vec())];
            Outcome { options, ..Outcome::code(ResponseCode::NXDomain) }
        }))
    }

    /// Completes a CNAME chain that the upstream server left for the client to follow.
    pub(super) async fn follow_aliases(
        &self,
        query: &UpstreamQuery,
        mut outcome: Outcome,
        upstreams: &Upstreams,
        deadline: Instant,
    ) -> Outcome {
        let mut next = query.clone();
        for _ in 0..MAX_FOLLOWED {
            let Some(target) = unresolved_target(&next.question, &outcome) else { break };
            next.question.set_name(target);
            let time_left = deadline.saturating_duration_since(Instant::now());
            let rest = self.forwarder.ask(&next, upstreams, None, time_left).await;
            let authentic_data = outcome.authentic_data && rest.authentic_data;
            outcome.answers.extend(rest.answers);
            outcome = Outcome { answers: outcome.answers, authentic_data, ..rest };
        }
        outcome
    }

    /// Returns `outcome` once its addresses are admitted. The list is checked again, because it may
    /// have changed during the query.
    pub(super) async fn admit(&self, question: &Query, mut outcome: Outcome) -> Outcome {
        let queried = question.name();
        let name = match self.check(queried) {
            None => return outcome,
            Some(Err(denial)) => return denial,
            Some(Ok(name)) => name,
        };
        let filter = self.filter().unwrap_or_default();
        let is_listed = |name: &Name| listed(&filter, name).is_some();
        let has_listed_target = |record: &Record| {
            record.name == *queried
                && matches!(&record.data, RData::CNAME(target) if is_listed(&target.0))
        };
        if question.query_type() != RecordType::CNAME
            || !outcome.answers.iter().any(has_listed_target)
        {
            flatten(queried, &mut outcome);
        }
        // These addresses are not admitted. Without them, a client such as HAProxy asks for them.
        let additionals = &mut outcome.additionals;
        additionals.retain(|record| record.data.ip_addr().is_none() || !is_listed(&record.name));

        let addresses = final_addresses(queried, &outcome.answers);
        let Some(admission) = self.admission.as_ref().filter(|_| !addresses.is_empty()) else {
            return outcome;
        };
        let ttl = outcome.answers.iter().map(|record| record.ttl).max().unwrap_or_default();
        let answer = Answer { name, addresses, ttl: Duration::from_secs(ttl.into()) };
        let Ok(excess) = timeout(MAX_WAIT, admission.admit(answer)).await else {
            return Outcome::code(ResponseCode::ServFail);
        };
        let is_excess = |address: IpAddr| excess.contains(&address.to_canonical());
        outcome.answers.retain(|record| !record.data.ip_addr().is_some_and(is_excess));
        outcome
    }

    pub(super) fn filter(&self) -> Option<Arc<NameFilter>> {
        self.zones.read().sandboxes.get(&*self.sandbox)?.filter.clone()
    }
}

/// The text of a name that an entry matches.
fn listed(filter: &NameFilter, name: &Name) -> Option<String> {
    key(name).filter(|key| filter.matching(key).next().is_some())
}

/// The end of an answer's CNAME chain, if the answer has neither its records nor the SOA record
/// that says there are none.
fn unresolved_target(question: &Query, outcome: &Outcome) -> Option<Name> {
    let end = chain_end(question.name(), &outcome.answers)?;
    let is_final = outcome.code != ResponseCode::NoError
        || question.query_type() == RecordType::CNAME
        || end == question.name()
        || outcome.answers.iter().any(|record| record.name == *end)
        || outcome.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
    (!is_final).then(|| end.clone())
}

/// Replaces a CNAME chain by the records at its end, under the queried name and with the shortest
/// TTL. Signatures are dropped, because they cover the other name.
fn flatten(queried: &Name, outcome: &mut Outcome) {
    let end = chain_end(queried, &outcome.answers).cloned();
    if end.as_ref() == Some(queried) {
        return;
    }
    let ttl = outcome.answers.iter().map(|record| record.ttl).min().unwrap_or_default();
    outcome.answers.retain(|record| {
        Some(&record.name) == end.as_ref() && record.record_type() != RecordType::RRSIG
    });
    for record in &mut outcome.answers {
        record.name = queried.clone();
        record.ttl = ttl;
    }
    outcome.authorities.retain(|record| record.record_type() == RecordType::SOA);
}

/// The most queries that complete one CNAME chain.
const MAX_FOLLOWED: usize = 8;
/// The EDNS option of RFC 8914, and its error 15 with an explanation.
const EXTENDED_ERROR: u16 = 15;
const BLOCKED: &[u8] = b"\x00\x0fnot listed in allow_to";
/// Below the 5 s resolver timeout of glibc, musl and Go.
const MAX_WAIT: Duration = Duration::from_secs(4);
