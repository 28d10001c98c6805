//! Remembers which name a sandbox resolved to each external address, so that flows can show the
//! name. It also keeps the names of SRV and similar lookups, which an `allow_to` must list too, and
//! counts the queries that the sandbox's `allow_to` denied.
//!
//! Entries do not expire with their TTL, because clients use an address for much longer. The table
//! has two generations. New entries go into the current one, and a full generation replaces the
//! previous one. Recording therefore takes constant time, and an address is remembered until at
//! least [`GENERATION`] other addresses have been resolved after it.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The names that one sandbox resolved through forwarded queries, by address. Clones share the
/// table.
#[derive(Clone, Debug, Default)]
pub struct ResolvedNames(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    current: HashMap<IpAddr, RecentNames>,
    previous: HashMap<IpAddr, RecentNames>,
    lookups: RecentNames,
    /// The most recently denied name is last.
    denied: Vec<DeniedName>,
}

/// Distinct names, the most recent last.
type RecentNames = Vec<Arc<Name>>;

/// The queries for one name that `allow_to` denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedName {
    /// The name, as [`ResolvedNames::lookup`] formats it, or `(invalid name)`.
    pub name: String,
    /// The number of queries since `first_unix_ms`.
    pub queries: u64,
    /// When the count started. It restarts after the name is evicted.
    pub first_unix_ms: u64,
    /// The time of the last query.
    pub last_unix_ms: u64,
}

impl ResolvedNames {
    /// The name that was most recently resolved to each address. Addresses without one are omitted.
    ///
    /// A name is lowercase printable ASCII of at most 253 bytes, without the final dot. Special
    /// characters are escaped with a backslash.
    pub fn lookup(&self, addresses: &[IpAddr]) -> BTreeMap<IpAddr, String> {
        let table = self.0.lock();
        let named = addresses.iter().filter_map(|address| {
            let names = table.current.get(address).or_else(|| table.previous.get(address))?;
            Some((*address, display_name(names.last()?)?))
        });
        named.collect()
    }

    /// All remembered addresses with each of their names, the older generation first.
    pub fn all(&self) -> Vec<(IpAddr, String)> {
        let table = self.0.lock();
        let all = table.previous.iter().chain(&table.current).flat_map(|(address, names)| {
            names.iter().filter_map(|name| Some((*address, display_name(name)?)))
        });
        all.collect()
    }

    /// The names that were most recently found with other records than addresses, such as SRV or
    /// TXT. Reverse lookups are omitted.
    pub fn lookups(&self) -> Vec<String> {
        self.0.lock().lookups.iter().filter_map(|name| display_name(name)).collect()
    }

    /// The most recently denied names.
    pub fn denied(&self) -> Vec<DeniedName> {
        self.0.lock().denied.clone()
    }

    /// Counts a denied query. A full table evicts its least recently denied name.
    pub(super) fn record_denied(&self, name: &Name) {
        let name = display_name(name).unwrap_or_else(|| "(invalid name)".into());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let denied = &mut self.0.lock().denied;
        let known = denied.iter().rposition(|entry| entry.name == name).map(|at| denied.remove(at));
        let (queries, first_unix_ms) =
            known.map_or((1, now), |entry| (entry.queries + 1, entry.first_unix_ms));
        if denied.len() >= MAX_DENIED {
            denied.remove(0);
        }
        denied.push(DeniedName { name, queries, first_unix_ms, last_unix_ms: now });
    }

    /// Records the addresses in `answers` under the queried name, whichever CNAME target owns them.
    /// For another type of record, it records only the name.
    pub(super) fn record(&self, question: &Query, code: ResponseCode, answers: &[Record]) {
        let name = question.name();
        let kind = question.query_type();
        if kind.is_ip_addr() {
            return self.record_addresses(name, answers);
        }
        // MongoDB's drivers accept an empty TXT answer, but not all of them accept NXDOMAIN.
        let is_found = !answers.is_empty() || kind == RecordType::TXT;
        if code == ResponseCode::NoError && is_found && kind != RecordType::PTR {
            push_recent(&mut self.0.lock().lookups, Arc::new(name.clone()), MAX_LOOKUPS);
        }
    }

    fn record_addresses(&self, name: &Name, answers: &[Record]) {
        if answers.is_empty() {
            return;
        }
        let name = Arc::new(name.clone());
        let Table { current, previous, .. } = &mut *self.0.lock();
        for address in answers.iter().filter_map(|record| record.data.ip_addr()) {
            // A connection to an IPv4-mapped address uses IPv4.
            let address = address.to_canonical();
            let earlier = || previous.remove(&address).unwrap_or_else(|| Vec::with_capacity(1));
            push_recent(current.entry(address).or_insert_with(earlier), name.clone(), MAX_NAMES);
            if current.len() >= GENERATION {
                *previous = mem::take(current);
            }
        }
    }

    /// Like [`Self::record`], for an encoded reply. A malformed one is ignored.
    pub(super) fn record_reply(&self, question: &Query, reply: &[u8]) {
        if let Ok(reply) = Message::from_vec(reply) {
            self.record(question, reply.metadata.response_code, &reply.answers);
        }
    }
}

fn push_recent(names: &mut RecentNames, name: Arc<Name>, limit: usize) {
    names.retain(|known| *known != name);
    if names.len() >= limit {
        names.remove(0);
    }
    names.push(name);
}

/// Formats a name for display. Returns `None` for the root, for a name that escaping makes too
/// long, and for a name that looks like an IP address.
fn display_name(name: &Name) -> Option<String> {
    let mut name = name.to_lowercase();
    name.set_fqdn(false);
    let text = name.to_ascii();
    let is_usable = (1..=MAX_NAME_BYTES).contains(&text.len()) && text.parse::<IpAddr>().is_err();
    is_usable.then_some(text)
}

/// The number of addresses in a full generation.
const GENERATION: usize = 512;
/// The most names of one address.
const MAX_NAMES: usize = 16;
/// The most names of one sandbox's lookups of other records.
const MAX_LOOKUPS: usize = 128;
/// The most denied names of one sandbox.
const MAX_DENIED: usize = 128;
/// The length of the longest host name.
const MAX_NAME_BYTES: usize = 253;

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::rr::RData;

    use super::*;

    fn address(number: usize) -> IpAddr {
        Ipv4Addr::from_bits(0xc612_0000 + number as u32).into()
    }

    fn resolve(names: &ResolvedNames, labels: &[&[u8]], address: IpAddr) {
        let name = Name::from_labels(labels.iter().copied()).expect("valid labels");
        let answer = Record::from_rdata(name.clone(), 0, RData::from(address));
        names.record(&Query::query(name, RecordType::A), ResponseCode::NoError, &[answer]);
    }

    fn name_of(names: &ResolvedNames, address: IpAddr) -> Option<String> {
        names.lookup(&[address]).remove(&address)
    }

    #[test]
    fn the_latest_name_of_an_address_wins() {
        let names = ResolvedNames::default();
        resolve(&names, &[b"old"], address(0));
        (1..GENERATION).for_each(|n| resolve(&names, &[b"other"], address(n)));
        resolve(&names, &[b"New", b"Example"], address(0));
        assert_eq!(name_of(&names, address(0)).as_deref(), Some("new.example"));
        let all = names.all().into_iter().filter(|(at, _)| *at == address(0));
        assert_eq!(Vec::from_iter(all.map(|(_, name)| name)), ["old", "new.example"]);
    }

    #[test]
    fn only_successful_lookups_of_other_records_are_kept() {
        let names = ResolvedNames::default();
        let record = [Record::from_rdata(Name::root(), 0, RData::from(address(0)))];
        for (name, kind, code, answers) in [
            ("_db._tcp.found.", RecordType::SRV, ResponseCode::NoError, &record[..]),
            ("_db._tcp.empty.", RecordType::SRV, ResponseCode::NoError, &[]),
            ("options.", RecordType::TXT, ResponseCode::NoError, &[]),
            ("options.search.", RecordType::TXT, ResponseCode::NXDomain, &[]),
            ("1.2.0.192.in-addr.arpa.", RecordType::PTR, ResponseCode::NoError, &record),
            ("address.", RecordType::A, ResponseCode::NoError, &record),
        ] {
            names.record(
                &Query::query(Name::from_ascii(name).expect("a name"), kind),
                code,
                answers,
            );
        }
        assert_eq!(names.lookups(), ["_db._tcp.found", "options"]);
    }

    #[test]
    fn the_table_is_bounded_and_keeps_the_last_512_addresses() {
        let names = ResolvedNames::default();
        for n in 0..5 * GENERATION {
            resolve(&names, &[b"example"], address(n));
            assert!(name_of(&names, address(n.saturating_sub(511))).is_some(), "{n}");
            let table = names.0.lock();
            assert!(table.current.len() + table.previous.len() < 2 * 512);
        }
        assert_eq!(name_of(&names, address(0)), None);
    }

    #[test]
    fn repeated_queries_evict_nothing() {
        let names = ResolvedNames::default();
        resolve(&names, &[b"rare"], address(0));
        (0..5 * GENERATION).for_each(|_| resolve(&names, &[b"busy"], address(1)));
        assert_eq!(name_of(&names, address(0)).as_deref(), Some("rare"));
    }

    #[test]
    fn an_ipv4_mapped_address_is_found_as_ipv4() {
        let names = ResolvedNames::default();
        resolve(&names, &[b"mapped"], "::ffff:198.18.0.0".parse().expect("an address"));
        assert_eq!(name_of(&names, address(0)).as_deref(), Some("mapped"));
    }

    #[test]
    fn unusual_names_are_escaped_or_omitted() {
        let shown = |labels: &[&[u8]]| {
            let names = ResolvedNames::default();
            resolve(&names, labels, address(0));
            name_of(&names, address(0))
        };
        assert_eq!(shown(&[b"\x1b[2j \xff", b"a.b"]).as_deref(), Some(r"\033\[2j\040\377.a\.b"));
        assert_eq!(shown(&[&[0; 63], &[0; 63]]), None);
        assert_eq!(shown(&[b"198", b"51", b"100", b"1"]), None);
        assert_eq!(shown(&[]), None);
    }

    #[test]
    fn denied_names_are_bounded_and_a_frequent_one_keeps_its_count() {
        let names = ResolvedNames::default();
        let deny = |text: &str| names.record_denied(&Name::from_ascii(text).expect("a name"));
        for n in 0..500 {
            deny(&format!("n{n}.example."));
            deny("Busy.Example.");
        }
        let denied = names.denied();
        let last = denied.last().map(|entry| (entry.name.as_str(), entry.queries));
        assert_eq!((denied.len(), last), (MAX_DENIED, Some(("busy.example", 500))));
    }
}
