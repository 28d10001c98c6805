//! The servers that one sandbox may connect to because it has resolved their names.
//!
//! Programs such as nginx resolve a name once and use its addresses until they exit. An address
//! therefore expires only after a later answer for its name has omitted it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::NameFilter;
use dns::server::Answer;
use overlay::outbound::learned::Server;

#[derive(Debug, Default)]
pub(super) struct LearnedAddresses {
    filter: Arc<NameFilter>,
    /// The marks in `filter`.
    marks: BTreeSet<u32>,
    servers: BTreeMap<Server, Lease>,
}

#[derive(Debug)]
struct Lease {
    mark: u32,
    /// The name that was last resolved to the address; empty if an earlier keeper learned it.
    name: Arc<str>,
    resolved_at: Instant,
    ttl: Duration,
    is_in_latest_answer: bool,
}

/// Servers with their marks.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) added: Vec<(Server, u32)>,
    pub(super) removed: Vec<(Server, u32)>,
}

impl LearnedAddresses {
    pub(super) fn filter(&self) -> &Arc<NameFilter> {
        &self.filter
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = (Server, u32)> {
        self.servers.iter().map(|(server, lease)| (*server, lease.mark))
    }

    /// Replaces the list, and forgets the servers of removed entries.
    pub(super) fn set_filter(&mut self, filter: Arc<NameFilter>) {
        self.marks = filter.entries.iter().map(|(_, mark)| *mark).collect();
        self.servers.retain(|(at, _), it| self.marks.contains(&it.mark) && filter.may_admit(*at));
        self.filter = filter;
    }

    /// The servers that an answer admits, with their marks.
    pub(super) fn admitted_by(&self, answer: &Answer) -> Vec<(Server, u32)> {
        let mut ports = Vec::new();
        for (entry, mark) in self.filter.matching(&answer.name) {
            let numbers = entry.each_port().map(|it| it.map(|(kind, port)| (kind.number(), port)));
            ports.extend(numbers.map(|port| (port, *mark)));
        }
        let addresses = answer.addresses.iter().filter(|at| self.filter.may_admit(**at));
        let servers =
            addresses.flat_map(|at| ports.iter().map(|(port, mark)| ((*at, *port), *mark)));
        // The other half is for the name's other address family.
        servers.take(MAX_SERVERS / 2).collect()
    }

    /// Adds a server that was resolved earlier, if its entry is listed and there is room.
    pub(super) fn adopt(&mut self, server: Server, mark: u32, name: &str, now: Instant) {
        let is_valid = self.marks.contains(&mark) && self.filter.may_admit(server.0);
        if is_valid && self.servers.len() < MAX_SERVERS {
            let lease = || Lease::new(mark, name.into(), now, Duration::ZERO);
            self.servers.entry(server).or_insert_with(lease);
        }
    }

    /// Adds the servers of an answer, and evicts others if there are too many.
    pub(super) fn learn(&mut self, answer: &Answer, now: Instant) -> Change {
        let (name, mut change) = (Arc::<str>::from(answer.name.as_str()), Change::default());
        let family = answer.addresses.first().map(|it| it.is_ipv4());
        for ((address, _), lease) in &mut self.servers {
            lease.is_in_latest_answer &= lease.name != name || Some(address.is_ipv4()) != family;
        }
        for (server, mark) in self.admitted_by(answer) {
            let known = self.servers.get(&server).map(|lease| lease.mark);
            change.added.extend(known.is_none().then_some((server, mark)));
            let lease = Lease::new(known.unwrap_or(mark), name.clone(), now, answer.ttl);
            self.servers.insert(server, lease);
        }
        if let Some(excess @ 1..) = self.servers.len().checked_sub(MAX_SERVERS) {
            let rank = |(server, it): (&Server, &Lease)| {
                let is_in_use = it.is_in_latest_answer || it.resolved_at + it.ttl + RECENT > now;
                (is_in_use, it.resolved_at, *server)
            };
            let mut ranked: Vec<_> = self.servers.iter().map(rank).collect();
            for (.., server) in ranked.select_nth_unstable(excess).0 {
                change.removed.extend(self.servers.remove(server).map(|it| (*server, it.mark)));
            }
        }
        change
    }

    pub(super) fn expire(&mut self, now: Instant) -> Change {
        let expired = self.servers.extract_if(.., |_, lease| {
            !lease.is_in_latest_answer && lease.resolved_at + lease.ttl + GRACE <= now
        });
        Change {
            removed: expired.map(|(server, it)| (server, it.mark)).collect(),
            added: Vec::new(),
        }
    }
}

impl Lease {
    fn new(mark: u32, name: Arc<str>, resolved_at: Instant, ttl: Duration) -> Self {
        Self { mark, name, resolved_at, ttl, is_in_latest_answer: true }
    }
}

/// The most servers per sandbox.
const MAX_SERVERS: usize = 4096;
/// How long a superseded address outlives its TTL.
const GRACE: Duration = Duration::from_secs(3600);
/// For this long after its TTL, a superseded address is not evicted ahead of older ones.
const RECENT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const TTL: Duration = Duration::from_secs(1);

    fn filter(entries: &[(&str, u32)]) -> Arc<NameFilter> {
        let entries = entries.iter().map(|(text, mark)| (text.parse().expect("an entry"), *mark));
        Arc::new(NameFilter { entries: entries.collect(), ..NameFilter::default() })
    }

    fn listing(entries: &[(&str, u32)]) -> LearnedAddresses {
        let mut learned = LearnedAddresses::default();
        learned.set_filter(filter(entries));
        learned
    }

    fn ip(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(0xc612_0000 + number).into()
    }

    fn answer(name: &str, addresses: impl IntoIterator<Item = IpAddr>) -> Answer {
        Answer { name: name.into(), addresses: addresses.into_iter().collect(), ttl: TTL }
    }

    #[test]
    fn only_a_superseded_address_expires() {
        let (mut learned, now) = (listing(&[("*.test", 1)]), Instant::now());
        let ipv6 = "2001:db8::1".parse().expect("an address");
        for (name, at) in
            [("a.test", ip(1)), ("a.test", ip(2)), ("a.test", ipv6), ("b.test", ip(3))]
        {
            assert_eq!(learned.learn(&answer(name, [at]), now).added, [((at, None), 1)]);
        }
        assert!(learned.expire(now + GRACE).removed.is_empty());
        assert_eq!(learned.expire(now + GRACE * 100).removed, [((ip(1), None), 1)]);
    }

    #[test]
    fn a_rotating_name_evicts_its_own_addresses_first() {
        let (mut learned, now) = (listing(&[("*.test", 1)]), Instant::now());
        learned.learn(&answer("db.test", [ip(0)]), now);
        for round in 1..5 {
            let addresses = (0..3000).map(|n| ip(round * 3000 + n));
            let change = learned.learn(&answer("cdn.test", addresses), now + RECENT * 2 * round);
            assert!(change.added.iter().all(|(server, _)| learned.servers.contains_key(server)));
        }
        assert_eq!(learned.servers.len(), MAX_SERVERS);
        assert!(learned.servers.contains_key(&(ip(0), None)));
    }

    #[test]
    fn a_removed_entry_loses_its_servers_and_cannot_adopt_them() {
        let entries = [("a.test:80", 1), ("*.test:53/udp", 2)];
        let (mut learned, now) = (listing(&entries), Instant::now());
        let [web, dns] = [(6, 80), (17, 53)].map(|port| (ip(1), Some(port)));
        assert_eq!(learned.learn(&answer("a.test", [ip(1)]), now).added, [(web, 1), (dns, 2)]);
        learned.set_filter(filter(&entries[1..]));
        learned.adopt(web, 1, "", now);
        assert_eq!(Vec::from_iter(learned.servers()), [(dns, 2)]);
    }
}
