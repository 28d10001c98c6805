//! Builds the records of all networks as one domain, for hosts and secondary DNS servers.
//!
//! `web` on network `app` is `web.app.overlay.internal`, and each subnet has a reverse zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hickory_proto::rr::rdata::{A, AAAA, NS, PTR, SOA, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use ipnet::IpNet;

use crate::zone::{ServiceRecords, Zone, Zones};

/// The domain that has a subdomain for each network (`internal` is for private use: ICANN
/// resolution 2024.07.29.06).
pub const DOMAIN: &str = "overlay.internal";

/// The records of the domain and of its reverse zones.
#[derive(Debug)]
pub struct Domain {
    /// The records by name, including empty non-terminals (RFC 4592, section 2.2.2).
    names: BTreeMap<Name, Vec<RData>>,
    zones: BTreeSet<Name>,
    ttl: u32,
}

impl Domain {
    /// Builds the domain of `zones`, with reverse zones for `subnets`. `address` is the address of
    /// its NS record. `serial` must increase with each change (RFC 1982).
    pub fn new(zones: &Zones, subnets: &BTreeSet<IpNet>, address: IpAddr, serial: u32) -> Self {
        let root = name(DOMAIN).unwrap_or_default();
        let reverse = subnets.iter().copied().flat_map(reverse_zones);
        let mut domain =
            Self { names: BTreeMap::new(), zones: reverse.chain([root]).collect(), ttl: zones.ttl };
        let server = name(&format!("ns.{DOMAIN}")).unwrap_or_default();
        for zone in domain.zones.clone() {
            let [refresh, retry, expire] = TIMES;
            let soa =
                SOA::new(server.clone(), server.clone(), serial, refresh, retry, expire, zones.ttl);
            domain.add(&zone, [RData::SOA(soa), RData::NS(NS(server.clone()))]);
        }
        domain.add(&server, [at(&address)]);
        // Add networks with fewer labels first, so that `a.b` on network `app` takes precedence
        // over `a` on network `b.app`.
        let mut networks: Vec<_> = zones.networks.values().collect();
        networks.sort_by_key(|zone| (zone.name.matches('.').count(), &zone.name));
        for zone in networks {
            domain.add_network(zone);
        }
        domain
    }

    fn add_network(&mut self, zone: &Zone) {
        let full = |name_: &str| name(&format!("{name_}.{}.{DOMAIN}", zone.name));
        // The network's subdomain exists even if the network has no endpoints.
        if let Some(network) = name(&format!("{}.{DOMAIN}", zone.name)) {
            self.add(&network, []);
        }
        for (name, addresses) in &zone.names {
            if let Some(name) = full(name).filter(|name| !self.has_records(name)) {
                self.add(&name, addresses.iter().map(at));
            }
        }
        for (address, owner) in &zone.pointers {
            if let Some(owner) = full(owner) {
                self.add(&(*address).into(), [RData::PTR(PTR(owner))]);
            }
        }
        for (service, served) in &zone.services {
            for (port, number) in ports(served) {
                let Some(name) = full(&format!("{port}.{service}")) else { continue };
                let targets = served.targets.iter();
                let targets = targets.filter_map(|to| Some((full(&to.name)?, to.weight)));
                self.add(
                    &name,
                    targets.map(|(to, weight)| RData::SRV(SRV::new(0, weight, number, to))),
                );
            }
        }
    }

    fn has_records(&self, name: &Name) -> bool {
        self.names.get(name).is_some_and(|records| !records.is_empty())
    }

    /// Adds a name's records, and its ancestors as empty non-terminals.
    fn add(&mut self, name: &Name, records: impl IntoIterator<Item = RData>) {
        let Some(zone) = self.zone_of(name).cloned() else { return };
        self.names.entry(name.clone()).or_default().extend(records);
        let mut above = name.base_name();
        while zone.zone_of(&above) && !self.names.contains_key(&above) {
            self.names.insert(above.clone(), Vec::new());
            above = above.base_name();
        }
    }

    /// The apexes of its zones.
    pub fn zones(&self) -> &BTreeSet<Name> {
        &self.zones
    }

    /// The zone that a name is in.
    fn zone_of(&self, name: &Name) -> Option<&Name> {
        let mut above = name.clone();
        loop {
            match self.zones.get(&above) {
                None if above.is_root() => return None,
                None => above = above.base_name(),
                found => return found,
            }
        }
    }

    /// The records of a type at a name; `None` if there is no such name.
    pub fn lookup(&self, name: &Name, kind: RecordType) -> Option<Vec<Record>> {
        let records = self.names.get(name)?.iter();
        let records = records.filter(|data| data.record_type() == kind);
        Some(records.map(|data| self.record(name, data)).collect())
    }

    /// The SOA of a zone; `None` if there is no such zone.
    pub fn soa(&self, zone: &Name) -> Option<Vec<Record>> {
        self.lookup(self.zones.get(zone)?, RecordType::SOA)
    }

    /// All records of a zone, the SOA first and last (RFC 5936, section 2.2); `None` if there is no
    /// such zone.
    pub fn transfer(&self, zone: &Name) -> Option<Vec<Record>> {
        let zone = self.zones.get(zone)?;
        let is_soa = |record: &Record| record.record_type() == RecordType::SOA;
        let soa = self.soa(zone)?;
        let inside = self.names.range(zone..).take_while(|(name, _)| zone.zone_of(name));
        let all = inside.flat_map(|(name, found)| found.iter().map(|data| self.record(name, data)));
        let inside = all.filter(|record| !is_soa(record));
        Some(soa.iter().cloned().chain(inside).chain(soa.clone()).collect())
    }

    fn record(&self, name: &Name, data: &RData) -> Record {
        Record::from_rdata(name.clone(), self.ttl, data.clone())
    }
}

/// The reverse zones that cover a subnet. Zones end at label boundaries, so a small IPv4 subnet is
/// in a /24 zone.
pub fn reverse_zones(subnet: IpNet) -> Vec<Name> {
    let (step, longest) = if subnet.addr().is_ipv4() { (8, 24) } else { (4, 124) };
    let prefix = subnet.prefix_len().next_multiple_of(step).clamp(step, longest);
    let labels = usize::from(prefix / step) + 2; // in-addr.arpa, ip6.arpa
    let subnet = IpNet::new(subnet.addr(), subnet.prefix_len().min(prefix)).unwrap_or(subnet);
    let parts = subnet.trunc().subnets(prefix).into_iter().flatten();
    parts.map(|part| Name::from(part.addr()).trim_to(labels)).collect()
}

/// The SRV labels (number and name) of a service's ports, each with its port number. Long ranges
/// are truncated.
fn ports(served: &ServiceRecords) -> BTreeSet<(String, u16)> {
    let names = served.ports.iter().flat_map(|ports| {
        let numbered = (ports.first..=ports.last).take(RUN).map(|port| (port.to_string(), port));
        let named = ports.name.iter().map(|name| (name.clone(), ports.first));
        let called = numbered.chain(named);
        called.map(|(port, number)| (format!("_{port}._{}", ports.protocol), number))
    });
    // The set removes duplicates, because a port can be published, exposed and named at once.
    names.collect()
}

fn at(address: &IpAddr) -> RData {
    match address {
        IpAddr::V4(v4) => RData::A(A(*v4)),
        IpAddr::V6(v6) => RData::AAAA(AAAA(*v6)),
    }
}

fn name(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// The SOA's refresh, retry and expire times, in seconds.
const TIMES: [i32; 3] = [60, 15, 86_400];
/// How many ports of a range get SRV records.
const RUN: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zone::{SrvPortRange, Target};

    fn domain() -> Domain {
        let mut app = Zone { name: "app".into(), ..Zone::default() };
        let web: Vec<IpAddr> = vec!["10.1.2.3".parse().unwrap(), "fd00::3".parse().unwrap()];
        app.names.insert("web".into(), web.clone());
        app.names.insert("a.b".into(), vec!["10.1.2.4".parse().unwrap()]);
        app.names.insert("gone".into(), Vec::new());
        app.pointers.extend(web.into_iter().map(|address| (address, "web".to_owned())));
        let port =
            SrvPortRange { protocol: "tcp".into(), first: 80, last: 81, name: Some("http".into()) };
        let targets = vec![Target { name: "web".into(), weight: 2 }];
        app.services.insert("web".into(), ServiceRecords { ports: vec![port], targets });
        let empty = Zone { name: "db.prod".into(), ..Zone::default() };
        let zones = Zones {
            networks: [("1".into(), app), ("2".into(), empty)].into(),
            ttl: 5,
            ..Zones::default()
        };
        let subnets = ["10.1.2.0/24", "fd00::/64"].map(|net| net.parse().unwrap());
        Domain::new(&zones, &subnets.into(), "127.0.0.79".parse().unwrap(), 7)
    }

    fn ask(name_: &str, kind: RecordType) -> Option<Vec<String>> {
        let found = domain().lookup(&name(name_).unwrap(), kind)?;
        Some(found.into_iter().map(|record| record.data.to_string()).collect())
    }

    #[test]
    fn every_network_is_a_part_of_the_domain() {
        let one = |text: &str| Some(vec![text.to_owned()]);
        assert_eq!(ask("Web.app.overlay.internal", RecordType::A), one("10.1.2.3"));
        assert_eq!(ask("web.app.overlay.internal", RecordType::AAAA), one("fd00::3"));
        assert_eq!(ask("3.2.1.10.in-addr.arpa", RecordType::PTR), one("web.app.overlay.internal."));
        for port in ["_80._tcp", "_http._tcp"] {
            let srv = ask(&format!("{port}.web.app.overlay.internal"), RecordType::SRV);
            assert_eq!(srv, one("0 2 80 web.app.overlay.internal."));
        }
        assert_eq!(ask("ns.overlay.internal", RecordType::A), one("127.0.0.79"));
        assert_eq!(ask("nobody.app.overlay.internal", RecordType::A), None);
    }

    #[test]
    fn empty_non_terminals_exist() {
        for above in ["app", "b.app", "prod", "db.prod", "_tcp.web.app", "gone.app"] {
            let found = ask(&format!("{above}.overlay.internal"), RecordType::A);
            assert_eq!(found, Some(vec![]), "{above}");
        }
        assert_eq!(ask("2.1.10.in-addr.arpa", RecordType::PTR), Some(vec![]));
        assert_eq!(ask("internal", RecordType::A), None, "it is outside the domain");
    }

    #[test]
    fn dotted_name_takes_precedence_over_dotted_network() {
        let zone = |network: &str, name: &str, address: &str| Zone {
            name: network.into(),
            names: vec![(name, vec![address.parse().unwrap()])].into(),
            ..Zone::default()
        };
        let zones = Zones {
            networks: [
                ("1".into(), zone("v1.app", "api", "10.0.0.1")),
                ("2".into(), zone("app", "api.v1", "10.0.0.2")),
            ]
            .into(),
            ..Zones::default()
        };
        let domain = Domain::new(&zones, &BTreeSet::new(), "127.0.0.79".parse().unwrap(), 1);
        let found = domain.lookup(&name("api.v1.app.overlay.internal").unwrap(), RecordType::A);
        let found: Vec<_> = found.unwrap().iter().map(|record| record.data.to_string()).collect();
        assert_eq!(found, ["10.0.0.2"]);
    }

    #[test]
    fn a_transfer_has_all_of_a_zone_between_two_soas() {
        let domain = domain();
        let records = domain.transfer(&name(DOMAIN).unwrap()).unwrap();
        let kinds: Vec<_> = records.iter().map(Record::record_type).collect();
        assert_eq!((kinds[0], kinds[kinds.len() - 1]), (RecordType::SOA, RecordType::SOA));
        assert_eq!(kinds.iter().filter(|kind| **kind == RecordType::SOA).count(), 2);
        assert_eq!(kinds.iter().filter(|kind| **kind == RecordType::SRV).count(), 3);
        assert!(!kinds.contains(&RecordType::PTR), "they are in a zone of their own");
        let reverse = domain.transfer(&name("2.1.10.in-addr.arpa").unwrap()).unwrap();
        let pointers = reverse.iter().filter(|record| record.record_type() == RecordType::PTR);
        assert_eq!(pointers.count(), 1);
        assert!(domain.transfer(&name("app.overlay.internal").unwrap()).is_none());
    }

    #[test]
    fn reverse_zones_end_where_labels_do() {
        let zones = |net: &str| {
            let zones = reverse_zones(net.parse().unwrap());
            (zones.len(), zones[0].to_ascii())
        };
        assert_eq!(zones("10.0.0.0/8"), (1, "10.in-addr.arpa.".into()));
        assert_eq!(zones("10.128.0.0/12"), (16, "128.10.in-addr.arpa.".into()));
        assert_eq!(zones("10.1.2.0/24"), (1, "2.1.10.in-addr.arpa.".into()));
        assert_eq!(zones("10.1.2.64/26"), (1, "2.1.10.in-addr.arpa.".into()));
        let (count, zone) = zones("fd00:1::/64");
        assert_eq!((count, zone.len()), (1, 16 * 2 + "ip6.arpa.".len()));
    }
}
