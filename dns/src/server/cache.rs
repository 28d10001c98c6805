//! Caches the replies of one upstream server.
//!
//! The key includes the query's flags and options, so a reply that one sandbox requested without
//! validation never reaches a sandbox that relies on validation. New entries go into the current
//! generation, and a full generation replaces the previous one.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RData;

use super::reply::decode;
use crate::packet::{Outcome, UpstreamQuery};

/// A cache of encoded replies, bounded in bytes.
#[derive(Default)]
pub(super) struct Cache {
    current: HashMap<UpstreamQuery, Entry>,
    previous: HashMap<UpstreamQuery, Entry>,
    current_bytes: usize,
}

struct Entry {
    reply: Arc<[u8]>,
    received: Instant,
    ttl_seconds: u32,
}

impl Cache {
    /// The cached outcome of a query, with its remaining TTLs.
    pub(super) fn get(&self, query: &UpstreamQuery, now: Instant) -> Option<Outcome> {
        let entry = self.current.get(query).or_else(|| self.previous.get(query))?;
        let age = u32::try_from(now.duration_since(entry.received).as_secs()).ok();
        let age = age.filter(|age| *age < entry.ttl_seconds)?;
        let mut outcome = decode(&entry.reply, &query.question)?;
        outcome.authoritative = false;
        for section in [&mut outcome.answers, &mut outcome.authorities, &mut outcome.additionals] {
            section.iter_mut().for_each(|record| record.ttl = record.ttl.saturating_sub(age));
        }
        Some(outcome)
    }

    /// Stores an answer if its TTL allows that. `outcome` is the decoded `reply`.
    pub(super) fn insert(
        &mut self,
        query: &UpstreamQuery,
        reply: Arc<[u8]>,
        outcome: &Outcome,
        now: Instant,
    ) {
        let Some(ttl_seconds) = ttl_seconds(outcome).filter(|ttl| *ttl > 0) else { return };
        let options =
            query.options.iter().map(|option| size_of_val(option) + usize::from(option.len()));
        let bytes = size_of::<(UpstreamQuery, Entry)>()
            + query.question.name().len()
            + options.sum::<usize>()
            + reply.len();
        if self.current_bytes + bytes > GENERATION_BYTES {
            self.previous = mem::take(&mut self.current);
            self.current_bytes = 0;
        }
        self.current_bytes += bytes;
        self.current.insert(query.clone(), Entry { reply, received: now, ttl_seconds });
    }
}

/// The lifetime of an answer. A negative answer has one only with an SOA record (RFC 2308).
fn ttl_seconds(outcome: &Outcome) -> Option<u32> {
    let negative_ttl = outcome.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum),
        _ => None,
    });
    let is_negative = outcome.answers.is_empty() || outcome.code == ResponseCode::NXDomain;
    if is_negative && negative_ttl.is_none() {
        return None;
    }
    let records = outcome.answers.iter().chain(&outcome.authorities).chain(&outcome.additionals);
    records.map(|record| record.ttl).chain(negative_ttl).chain([MAX_TTL_SECONDS]).min()
}

/// The size of a full generation, which holds about 4,000 typical replies.
const GENERATION_BYTES: usize = 1 << 20;
const MAX_TTL_SECONDS: u32 = 24 * 60 * 60;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::op::{Message, OpCode, Query};
    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, Record, RecordType};

    use super::*;

    fn query(kind: u16) -> UpstreamQuery {
        Query::query(Name::root(), RecordType::Unknown(kind)).into()
    }

    /// Stores a reply of 50 kB with a TTL of 60 s.
    fn store(cache: &mut Cache, kind: u16, now: Instant) {
        let mut message = Message::response(1, OpCode::Query);
        message.add_answer(Record::from_rdata(Name::root(), 60, RData::A(A::new(192, 0, 2, 7))));
        let reply = [message.to_vec().unwrap(), vec![0; 50_000]].concat();
        let outcome = decode(&reply, &query(kind).question).unwrap();
        cache.insert(&query(kind), reply.into(), &outcome, now);
    }

    #[test]
    fn entries_age_expire_and_are_evicted() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        (0..50).for_each(|kind| store(&mut cache, kind, now));
        let ttl = |kind, age| {
            cache
                .get(&query(kind), now + Duration::from_secs(age))
                .map(|response| response.answers[0].ttl)
        };
        assert_eq!([ttl(30, 0), ttl(49, 59)], [Some(60), Some(1)]);
        assert_eq!([ttl(0, 0), ttl(49, 60)], [None, None]);
    }

    #[test]
    fn an_answer_is_cached_for_at_most_one_day() {
        let mut message = Message::response(1, OpCode::Query);
        let address = RData::A(A::new(192, 0, 2, 7));
        message.add_answer(Record::from_rdata(Name::root(), 7 * 86_400, address));
        let reply = message.to_vec().unwrap();
        let outcome = decode(&reply, &query(1).question).unwrap();
        let mut cache = Cache::default();
        let now = Instant::now();
        cache.insert(&query(1), reply.into(), &outcome, now);
        assert!(cache.get(&query(1), now + Duration::from_secs(86_399)).is_some());
        assert!(cache.get(&query(1), now + Duration::from_secs(86_400)).is_none());
    }

    #[test]
    fn the_soa_sets_the_lifetime_of_a_negative_answer() {
        let mut outcome = Outcome::code(ResponseCode::NXDomain);
        assert_eq!(ttl_seconds(&outcome), None);
        let soa = SOA::new(Name::root(), Name::root(), 1, 2, 3, 4, 30);
        outcome.authorities.push(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
        assert_eq!(ttl_seconds(&outcome), Some(30));
    }
}
