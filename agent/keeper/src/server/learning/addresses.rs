//! The servers that one sandbox may connect to because it has resolved their names.
//!
//! The state is a *lease* for each name and address that the sandbox has resolved. Servers and marks
//! follow from the leases and the list, so an edited list admits what it would have admitted anyway.
//!
//! Programs such as nginx resolve a name once and use its addresses until they exit. An address
//! therefore expires only after a later answer for its name has omitted it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns::NameFilter;
use dns::server::Answer;
use overlay::outbound::learned::Server;
use types::spec::HostPattern;

#[derive(Debug)]
pub(super) struct LearnedAddresses {
    filter: Arc<NameFilter>,
    leases: BTreeMap<Arc<str>, BTreeMap<IpAddr, Lease>>,
    /// The mark of each lease that admits a server. The kernel has the first.
    servers: BTreeMap<Server, Vec<u32>>,
    /// The most ports that a leased name has had.
    most_ports: usize,
    /// The earlier marks of the servers that may have changed. `None` if no lease has changed.
    earlier_marks: Option<BTreeMap<Server, Option<u32>>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) resolved_at: Instant,
    pub(super) ttl: Duration,
    pub(super) is_in_latest_answer: bool,
}

pub(super) type NamedLease = (Arc<str>, IpAddr, Lease);

/// The ports that a list allows for one name, each with the mark of an entry that allows it.
type Ports = BTreeMap<Option<(u8, u16)>, u32>;

/// Servers with their marks. A server whose mark has changed is in both lists.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) added: Vec<(Server, u32)>,
    pub(super) removed: Vec<(Server, u32)>,
}

impl LearnedAddresses {
    /// Keeps the leases that `filter` allows. If they do not all fit, the most useful ones stay.
    pub(super) fn new(filter: Arc<NameFilter>, mut leases: Vec<NamedLease>, now: Instant) -> Self {
        let (servers, earlier_marks) = Default::default();
        let mut learned =
            Self { filter, leases: BTreeMap::new(), servers, most_ports: 0, earlier_marks };
        leases.sort_by_key(|(.., lease)| Reverse(lease.rank(now)));
        let mut count = 0;
        for (name, address, lease) in leases {
            count += usize::from(count < MAX_LEASES && learned.adopt(&name, address, lease));
        }
        learned
    }

    pub(super) fn filter(&self) -> &Arc<NameFilter> {
        &self.filter
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = (Server, u32)> {
        self.servers.iter().map(|(server, marks)| (*server, marks[0]))
    }

    pub(super) fn leases(&self) -> Vec<NamedLease> {
        let all = self.leases.iter().flat_map(|(name, leases)| {
            leases.iter().map(|(address, lease)| (name.clone(), *address, *lease))
        });
        all.collect()
    }

    /// Whether another address could evict one that is in use.
    pub(super) fn is_full(&self, now: Instant) -> bool {
        (self.servers.len() + self.most_ports > MAX_SERVERS || self.lease_count() >= MAX_LEASES)
            && self.leases.values().flat_map(BTreeMap::values).all(|lease| lease.is_in_use(now))
    }

    /// Adds an address that was resolved before its name was listed, if there is room.
    pub(super) fn adopt_address(&mut self, name: &str, address: IpAddr, now: Instant) {
        if self.lease_count() < MAX_LEASES {
            self.adopt(name, address, Lease::new(now, Duration::ZERO));
        }
    }

    /// Adds a server from the kernel's table that no lease admits, because the leases could not be
    /// saved. Its entry stands in for the unknown name; a wildcard matches its own text.
    pub(super) fn adopt_element(&mut self, server: Server, mark: u32, now: Instant) {
        if self.servers.contains_key(&server) {
            return;
        }
        let entry = self.filter.entries.iter().find(|(_, listed)| *listed == mark);
        let name = match entry.map(|(entry, _)| &entry.host) {
            Some(HostPattern::Name(name)) => name.clone(),
            Some(HostPattern::Below(domain)) => format!("*.{domain}"),
            Some(HostPattern::Range(_)) | None => return,
        };
        self.adopt_address(&name, server.0, now);
    }

    /// Adds the addresses of an answer, and evicts others if there are too many. Returns those that
    /// would not fit even into an empty table, or `None` if the name is not listed.
    pub(super) fn learn(&mut self, answer: &Answer, now: Instant) -> Option<BTreeSet<IpAddr>> {
        let name = answer.name.as_str();
        let ports = self.ports(&answer.name);
        let room = MAX_SERVERS.checked_div(ports.len())?.max(1);
        let addresses = answer.addresses.iter().copied().filter(|at| self.filter.may_admit(*at));
        let mut addresses = Vec::from_iter(BTreeSet::from_iter(addresses));
        // A sandbox gets the same part of a large answer each time.
        addresses.sort_by_key(|address| self.lease(name, *address).is_none());
        let excess = addresses.split_off(room.min(addresses.len()));
        addresses.sort();

        let has_family =
            [true, false].map(|v4| answer.addresses.iter().any(|at| at.is_ipv4() == v4));
        for (address, lease) in self.leases.get_mut(name).into_iter().flatten() {
            let is_latest = addresses.binary_search(address).is_ok();
            if has_family[usize::from(address.is_ipv6())] && lease.is_in_latest_answer != is_latest
            {
                lease.is_in_latest_answer = is_latest;
                self.earlier_marks.get_or_insert_default();
            }
        }
        for address in addresses {
            self.insert(name, address, Lease::new(now, answer.ttl), &ports);
        }
        self.evict(name, now);
        Some(excess.into_iter().collect())
    }

    pub(super) fn expire(&mut self, now: Instant) {
        for (name, address, lease) in self.leases() {
            if !lease.is_in_latest_answer && lease.resolved_at + lease.ttl + GRACE <= now {
                self.remove(&name, address);
            }
        }
    }

    /// What has changed since the last call. `None` if no lease has changed.
    pub(super) fn take_change(&mut self) -> Option<Change> {
        let mut change = Change::default();
        for (server, old) in mem::take(&mut self.earlier_marks)? {
            let new = self.servers.get(&server).map(|marks| marks[0]);
            if old != new {
                change.removed.extend(old.map(|mark| (server, mark)));
                change.added.extend(new.map(|mark| (server, mark)));
            }
        }
        Some(change)
    }

    /// Adds a lease if it is new and allowed, and its servers fit. Returns whether it was added.
    fn adopt(&mut self, name: &str, address: IpAddr, lease: Lease) -> bool {
        let ports = self.ports(name);
        // As in `evict`, the latest answers for one name may exceed the limit.
        let is_alone = self.leases.keys().all(|other| **other == *name);
        let limit =
            if is_alone && lease.is_in_latest_answer { 2 * MAX_SERVERS } else { MAX_SERVERS };
        let mut new = ports.keys().filter(|port| !self.servers.contains_key(&(address, **port)));
        let is_added = !ports.is_empty()
            && self.filter.may_admit(address)
            && self.lease(name, address).is_none()
            && new.nth(limit.saturating_sub(self.servers.len())).is_none();
        if is_added {
            self.insert(name, address, lease, &ports);
        }
        is_added
    }

    /// Removes the least useful leases until the rest fit. The latest answers for `spared` stay, so
    /// that its two address families do not evict each other.
    fn evict(&mut self, spared: &str, now: Instant) {
        let mut count = self.lease_count();
        if self.servers.len() <= MAX_SERVERS && count <= MAX_LEASES {
            return;
        }
        let mut leases = self.leases();
        leases.retain(|(name, _, lease)| **name != *spared || !lease.is_in_latest_answer);
        leases.sort_by_key(|(.., lease)| lease.rank(now));
        for (name, address, _) in leases {
            if self.servers.len() <= MAX_SERVERS && count <= MAX_LEASES {
                break;
            }
            self.remove(&name, address);
            count -= 1;
        }
    }

    fn insert(&mut self, name: &str, address: IpAddr, lease: Lease, ports: &Ports) {
        if self.leases.entry(name.into()).or_default().insert(address, lease).is_none() {
            self.most_ports = self.most_ports.max(ports.len());
            for (port, mark) in ports {
                self.edit_marks((address, *port), |marks| marks.push(*mark));
            }
        }
    }

    fn remove(&mut self, name: &str, address: IpAddr) {
        let Some(leases) = self.leases.get_mut(name) else { return };
        leases.remove(&address);
        if leases.is_empty() {
            self.leases.remove(name);
        }
        for (port, mark) in self.ports(name) {
            self.edit_marks((address, port), |marks| {
                if let Some(index) = marks.iter().rposition(|held| *held == mark) {
                    marks.remove(index);
                }
            });
        }
    }

    fn edit_marks(&mut self, server: Server, edit: impl FnOnce(&mut Vec<u32>)) {
        let marks = self.servers.entry(server).or_default();
        self.earlier_marks.get_or_insert_default().entry(server).or_insert(marks.first().copied());
        edit(marks);
        if marks.is_empty() {
            self.servers.remove(&server);
        }
    }

    fn ports(&self, name: &str) -> Ports {
        let mut ports = Ports::new();
        for (entry, mark) in self.filter.matching(name) {
            for port in entry.each_port() {
                ports
                    .entry(port.map(|(protocol, port)| (protocol.number(), port)))
                    .or_insert(*mark);
            }
        }
        ports
    }

    fn lease(&self, name: &str, address: IpAddr) -> Option<&Lease> {
        self.leases.get(name)?.get(&address)
    }

    fn lease_count(&self) -> usize {
        self.leases.values().map(BTreeMap::len).sum()
    }
}

impl Lease {
    fn new(resolved_at: Instant, ttl: Duration) -> Self {
        Self { resolved_at, ttl, is_in_latest_answer: true }
    }

    fn is_in_use(&self, now: Instant) -> bool {
        self.is_in_latest_answer || self.resolved_at + self.ttl + RECENT > now
    }

    /// Leases are evicted in this order.
    fn rank(&self, now: Instant) -> (bool, Instant) {
        (self.is_in_use(now), self.resolved_at)
    }
}

/// The most servers per sandbox, and per answer.
const MAX_SERVERS: usize = 4096;
/// The most leases per sandbox. Under a wildcard, any number of names can share one server.
const MAX_LEASES: usize = 2 * MAX_SERVERS;
/// How long a superseded address outlives its TTL.
const GRACE: Duration = Duration::from_secs(3600);
/// For this long after its TTL, a superseded address is not evicted ahead of older ones.
const RECENT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;

    const TTL: Duration = Duration::from_secs(1);

    fn filter(entries: &[(&str, u32)]) -> Arc<NameFilter> {
        let entries = entries.iter().map(|(text, mark)| (text.parse().expect("an entry"), *mark));
        Arc::new(NameFilter { entries: entries.collect(), ..NameFilter::default() })
    }

    fn listing(entries: &[(&str, u32)]) -> LearnedAddresses {
        LearnedAddresses::new(filter(entries), Vec::new(), Instant::now())
    }

    fn edited(learned: &LearnedAddresses, entries: &[(&str, u32)]) -> LearnedAddresses {
        LearnedAddresses::new(filter(entries), learned.leases(), Instant::now())
    }

    fn ip(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(0xc612_0000 + number).into()
    }

    fn ipv6(number: u16) -> IpAddr {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number).into()
    }

    fn answer(name: &str, addresses: impl IntoIterator<Item = IpAddr>) -> Answer {
        Answer { name: name.into(), addresses: addresses.into_iter().collect(), ttl: TTL }
    }

    #[test]
    fn only_a_superseded_address_expires_an_hour_after_its_ttl() {
        let (mut learned, now) = (listing(&[("*.test", 1)]), Instant::now());
        for (name, at) in
            [("a.test", ip(1)), ("a.test", ip(2)), ("a.test", ipv6(1)), ("b.test", ip(3))]
        {
            learned.learn(&answer(name, [at]), now);
            assert_eq!(learned.take_change().expect("a change").added, [((at, None), 1)]);
        }
        learned.expire(now + TTL + Duration::from_secs(3599));
        assert!(learned.take_change().is_none());
        learned.expire(now + TTL + Duration::from_secs(3600));
        assert_eq!(learned.take_change().expect("a change").removed, [((ip(1), None), 1)]);
        learned.expire(now + GRACE * 100);
        assert!(learned.take_change().is_none());
    }

    #[test]
    fn an_answer_admits_no_loopback_link_local_multicast_or_metadata_address() {
        let mut learned = listing(&[("a.test", 1)]);
        let denied = [
            "127.0.0.1",
            "::1",
            "169.254.169.254",
            "fe80::1",
            "224.0.0.1",
            "ff02::1",
            "fd00:ec2::254",
        ];
        let denied = denied.map(|text| text.parse::<IpAddr>().expect("an address"));
        learned.learn(&answer("a.test", denied.into_iter().chain([ip(1)])), Instant::now());
        assert_eq!(Vec::from_iter(learned.servers()), [((ip(1), None), 1)]);
    }

    #[test]
    fn a_shared_address_stays_when_one_name_moves_away() {
        let (mut learned, now) = (listing(&[("a.test", 1), ("b.test", 2)]), Instant::now());
        for (name, at) in [("b.test", 1), ("a.test", 1), ("b.test", 1), ("b.test", 2)] {
            learned.learn(&answer(name, [ip(at)]), now);
        }
        learned.take_change();
        learned.expire(now + GRACE * 100);
        let Change { added, removed } = learned.take_change().expect("a change");
        assert_eq!([removed, added], [[((ip(1), None), 2)], [((ip(1), None), 1)]]);
    }

    #[test]
    fn a_rotating_name_evicts_its_own_addresses_first() {
        let (mut learned, now) = (listing(&[("*.test", 1)]), Instant::now());
        learned.learn(&answer("db.test", [ip(0)]), now);
        for round in 1..5 {
            let (addresses, now) =
                ((0..3000).map(|n| ip(round * 3000 + n)), now + RECENT * 2 * round);
            learned.learn(&answer("cdn.test", addresses.clone()), now);
            assert!(addresses.into_iter().all(|at| learned.servers.contains_key(&(at, None))));
            assert!(!learned.is_full(now));
        }
        assert_eq!(learned.servers.len(), 4096);
        assert!(learned.servers.contains_key(&(ip(0), None)));
    }

    #[test]
    fn both_families_of_a_large_name_are_admitted_or_returned() {
        let entries = [("a.test:1-256", 1)];
        let (mut learned, now) = (listing(&entries), Instant::now());
        assert_eq!(learned.learn(&answer("a.test", (0..12).map(ipv6)), now), Some([].into()));
        assert!(!learned.is_full(now));
        for (addresses, excess) in [(1..18, vec![ip(17)]), (0..18, vec![ip(0), ip(17)])] {
            let returned = learned.learn(&answer("a.test", addresses.map(ip)), now);
            assert_eq!(returned, Some(excess.into_iter().collect()));
        }
        for learned in [&edited(&learned, &entries), &learned] {
            assert_eq!((learned.servers.len(), learned.is_full(now)), ((12 + 16) * 256, true));
        }
        assert!(!edited(&learned, &[("a.test:80", 2)]).is_full(now));
    }

    #[test]
    fn names_that_share_an_address_are_bounded() {
        let (filter, now) = (filter(&[("*.test", 1)]), Instant::now());
        let lease = |number| (format!("n{number}.test").into(), ip(1), Lease::new(now, TTL));
        let mut learned = LearnedAddresses::new(filter, (0..=MAX_LEASES).map(lease).collect(), now);
        learned.learn(&answer("new.test", [ip(1)]), now);
        assert_eq!((learned.lease_count(), learned.is_full(now)), (8192, true));
    }

    #[test]
    fn elements_without_a_lease_are_adopted_if_their_entry_is_listed() {
        let (mut learned, now) = (listing(&[("a.test:80", 1), ("*.b.test:80", 2)]), Instant::now());
        let server = |number| (ip(number), Some((6, 80)));
        (1..=3).for_each(|mark| learned.adopt_element(server(mark), mark, now));
        assert_eq!(Vec::from_iter(learned.servers()), [(server(1), 1), (server(2), 2)]);
        let learned = edited(&learned, &[("*.b.test", 4)]);
        assert_eq!(Vec::from_iter(learned.servers()), [((ip(2), None), 4)]);
    }

    const ENTRIES: [(&str, u32); 6] = [
        ("a.test:80", 1),
        ("a.test:80-81", 2),
        ("b.test:80", 3),
        ("b.test", 4),
        ("*.test:80", 5),
        ("*.test:80/udp", 6),
    ];

    proptest! {
        #[test]
        fn an_edited_list_admits_what_it_would_have_admitted_anyway(
            before in subsequence(&ENTRIES, 0..=6),
            after in subsequence(&ENTRIES, 0..=6),
            answers in prop::collection::vec(("[abc]\\.test", 0..3u32), 0..8),
        ) {
            let (mut learned, mut expected) = (listing(&before), listing(&after));
            for (name, address) in answers {
                let (answer, now) = (answer(&name, [ip(address)]), Instant::now());
                if learned.learn(&answer, now).is_some() {
                    expected.learn(&answer, now);
                }
            }
            let learned = edited(&learned, &after);
            prop_assert!(learned.servers.keys().eq(expected.servers.keys()));
            prop_assert!(learned.servers().all(|(server, mark)| expected.servers[&server].contains(&mark)));
        }
    }
}
