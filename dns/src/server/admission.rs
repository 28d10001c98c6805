//! Holds an answer for a restricted sandbox until the sandbox can connect to its addresses.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::opt::EdnsOption;
use tokio::time::timeout;

use super::Responder;
use crate::answer::key;
use crate::filter::final_addresses;
use crate::packet::Outcome;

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
    /// Completes once the sandbox can connect to the addresses. The caller sets the timeout.
    fn admit(&self, answer: Answer) -> BoxFuture<'_, ()>;
}

impl Responder {
    /// `None` if the sandbox is unrestricted. Otherwise the listed name, or the reply that denies it.
    pub(super) fn check(&self, name: &Name) -> Option<Result<String, Outcome>> {
        let filter = self.zones.read().sandboxes.get(&*self.sandbox)?.filter.clone()?;
        if filter.is_pending {
            return Some(Err(Outcome::code(ResponseCode::ServFail)));
        }
        Some(key(name).filter(|key| filter.matching(key).next().is_some()).ok_or_else(|| {
            self.resolved.record_denied(name);
            // With REFUSED, musl would wait for its timeout and skip its other search domains.
            let options = vec![EdnsOption::Unknown(EXTENDED_ERROR, BLOCKED.to_vec())];
            Outcome { options, ..Outcome::code(ResponseCode::NXDomain) }
        }))
    }

    /// Returns `outcome` once its addresses are admitted. The list is checked again, because it may
    /// have changed during the query.
    pub(super) async fn admit(&self, queried: &Name, outcome: Outcome) -> Outcome {
        let name = match self.check(queried) {
            None => return outcome,
            Some(Err(denial)) => return denial,
            Some(Ok(name)) => name,
        };
        let addresses = final_addresses(queried, &outcome.answers);
        let Some(admission) = self.admission.as_ref().filter(|_| !addresses.is_empty()) else {
            return outcome;
        };
        let ttl = outcome.answers.iter().map(|record| record.ttl).max().unwrap_or_default();
        let answer = Answer { name, addresses, ttl: Duration::from_secs(ttl.into()) };
        match timeout(MAX_WAIT, admission.admit(answer)).await {
            Ok(()) => outcome,
            Err(_) => Outcome::code(ResponseCode::ServFail),
        }
    }
}

/// The EDNS option of RFC 8914, and its error 15 with an explanation.
const EXTENDED_ERROR: u16 = 15;
const BLOCKED: &[u8] = b"\x00\x0fnot listed in allow_to";
/// Below the 5 s resolver timeout of glibc, musl and Go.
const MAX_WAIT: Duration = Duration::from_secs(4);
