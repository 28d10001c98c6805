//! Resolves a name for a sandbox against the zones of its networks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::rr::rdata::{A, AAAA, HINFO, PTR, SRV};
use hickory_proto::rr::{Name, RData, RecordType};

use crate::domain::DOMAIN;
use crate::lookup::{Entry, Lookup, in_domain};
use crate::zone::{ServiceRecords, Zone, Zones};

/// The result of resolving one question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The name is a cluster name. The list is empty (NOERROR) if it has no records of the
    /// requested type.
    Found(Vec<RData>),
    /// Like `Found`, but the first record is the sandbox's own address and must stay first.
    OwnFirst(Vec<RData>),
    /// NXDOMAIN: an unknown name in the cluster's domain, an unknown SRV port, or an external name
    /// that may not be forwarded.
    Missing,
    /// An external name, to be forwarded to the container engine's DNS server or upstream.
    Elsewhere,
    /// REFUSED: a zone transfer or other meta query.
    Refused,
    /// SERVFAIL: the sandbox has no view yet, so the client should retry.
    Unavailable,
}

/// Resolves records of type `kind` at `name` for `sandbox`.
///
/// Names are case-insensitive. A name is first looked up whole on each of the sandbox's networks,
/// in order. It is then tried as `<name>.<network>`, where both parts may contain dots.
/// `<name>.<network>.overlay.internal` also resolves. A service has SRV records at
/// `_<port>._<protocol>.<name>`, by port name or number (RFC 2782). ANY for a cluster name returns
/// a single HINFO record (RFC 8482, section 4.2). The sandbox's [scopes](Zone::scopes) override the
/// shared names.
pub fn answer(zones: &Zones, sandbox: &str, name: &Name, kind: RecordType) -> Resolution {
    let Some(lookup) = Lookup::new(zones, sandbox) else {
        return Resolution::Unavailable;
    };
    let view = lookup.view;
    if matches!(
        kind,
        RecordType::AXFR | RecordType::IXFR | RecordType::OPT | RecordType::TSIG | RecordType::ZERO
    ) {
        return Resolution::Refused;
    }
    let key = key(name);
    let found = if key.as_deref().is_some_and(|key| HOST_NAMES.contains(&key)) {
        addresses_of(&view.host, kind).collect()
    } else if let Some(entry) = key.as_deref().and_then(|key| lookup.find(key)) {
        let mut records: Vec<_> = addresses_of(entry.own, kind).collect();
        let has_own = !records.is_empty();
        let others = entry.others.iter().filter(|address| !entry.own.contains(address));
        records.extend(addresses_of(others, kind));
        if has_own {
            return Resolution::OwnFirst(records);
        }
        records
    } else if let Some((zone, below)) = key.as_deref().and_then(|key| below(lookup, key)) {
        match zone.services.get(below.name).and_then(|served| records(zone, served, &below)) {
            Some(records) if kind == RecordType::SRV => records,
            Some(_) => Vec::new(),
            None => return Resolution::Missing,
        }
    } else if let Some(above) = key.as_deref().and_then(in_domain) {
        // An empty non-terminal: the domain itself, or a network's subdomain.
        if !above.is_empty() && !lookup.networks().any(|zone| zone.name == above) {
            return Resolution::Missing;
        }
        Vec::new()
    } else {
        match pointer(lookup, name) {
            Some(target) if kind == RecordType::PTR => vec![RData::PTR(PTR(target))],
            Some(_) => Vec::new(),
            None if !view.forward && !view.engine && view.filter.is_none() => {
                return Resolution::Missing;
            }
            None => return Resolution::Elsewhere,
        }
    };
    if kind == RecordType::ANY {
        let minimal = HINFO::new("RFC8482".to_owned(), String::new());
        return Resolution::Found(vec![RData::HINFO(minimal)]);
    }
    Resolution::Found(found)
}

/// The additional section for the answers in `found`: the addresses of each distinct SRV target.
pub fn additional(zones: &Zones, sandbox: &str, found: &[RData]) -> Vec<(Name, RData)> {
    let mut targets: Vec<&Name> = Vec::new();
    for data in found {
        if let RData::SRV(srv) = data
            && !targets.contains(&&srv.target)
        {
            targets.push(&srv.target);
        }
    }
    let addresses = |target: &&Name| {
        let target = (*target).clone();
        let both = [RecordType::A, RecordType::AAAA].map(|kind| {
            match answer(zones, sandbox, &target, kind) {
                Resolution::Found(addresses) | Resolution::OwnFirst(addresses) => addresses,
                _ => Vec::new(),
            }
        });
        both.into_iter().flatten().map(move |address| (target.clone(), address))
    };
    targets.iter().flat_map(addresses).collect()
}

/// Whether the answer for `name` may change once `sandbox` is identified. See
/// [`SandboxView::unidentified`](crate::SandboxView).
pub fn depends_on_identity(zones: &Zones, sandbox: &str, name: &Name) -> bool {
    let Some(lookup) = Lookup::new(zones, sandbox) else { return false };
    let resolution = answer(zones, sandbox, name, RecordType::A);
    let awaits_list = lookup.view.filter.as_ref().is_some_and(|filter| filter.is_pending)
        && resolution == Resolution::Elsewhere;
    // Docker's resolver lacks the container's task name, and its PTR record has a name that a
    // container on another host may hold.
    let may_be_own = matches!(resolution, Resolution::Elsewhere | Resolution::Missing)
        && (name.parse_arpa_name().is_ok() || name.iter().any(is_task_id));
    let is_scoped = || key(name).is_some_and(|key| lookup.may_be_scoped(&key));
    lookup.view.unidentified && (awaits_list || may_be_own || is_scoped())
}

/// Whether a label has the form of the ID that ends a task's name: 16 hexadecimal digits. No
/// top-level domain has that form.
pub fn is_task_id(label: &[u8]) -> bool {
    label.len() == 16 && label.iter().all(u8::is_ascii_hexdigit)
}

/// A parsed SRV owner name (RFC 2782).
struct SrvName<'k> {
    /// `None` for `_<protocol>.<name>`, which is an empty non-terminal.
    port: Option<&'k str>,
    protocol: &'k str,
    name: &'k str,
    /// Whether the queried name is under [`DOMAIN`]. If so, the SRV targets are too, because
    /// MongoDB's drivers reject targets in another domain.
    is_qualified: bool,
}

/// Parses `_<port>._<protocol>.<name>` or `_<protocol>.<name>`, if `<name>` is a cluster name.
fn below<'a>(lookup: Lookup<'a>, key: &'a str) -> Option<(&'a Zone, SrvName<'a>)> {
    let (first, rest) = key.strip_prefix('_')?.split_once('.')?;
    let (port, protocol, name) = match rest.strip_prefix('_').and_then(|r| r.split_once('.')) {
        Some((protocol, name)) => (Some(first), protocol, name),
        None => (None, first, rest),
    };
    let Entry { zone, name, .. } = lookup.find(name)?;
    Some((zone, SrvName { port, protocol, name, is_qualified: in_domain(key).is_some() }))
}

/// The SRV records for a service's port; `None` if it has no such port. A port number must be in
/// canonical decimal form.
fn records(zone: &Zone, served: &ServiceRecords, below: &SrvName<'_>) -> Option<Vec<RData>> {
    let mut ports = served.ports.iter().filter(|ports| ports.protocol == below.protocol).peekable();
    ports.peek()?;
    let Some(port) = below.port else { return Some(Vec::new()) };
    let number = port.parse().ok().filter(|number: &u16| number.to_string() == port);
    let called = |ports: &crate::SrvPortRange| match number {
        Some(number) if (ports.first..=ports.last).contains(&number) => Some(number),
        _ => (ports.name.as_deref() == Some(port)).then_some(ports.first),
    };
    let ports: BTreeSet<u16> = ports.filter_map(called).collect();
    if ports.is_empty() {
        return None;
    }
    let domain =
        if below.is_qualified { format!("{}.{DOMAIN}", zone.name) } else { zone.name.clone() };
    let targets: Vec<(Name, u16)> = served
        .targets
        .iter()
        .filter_map(|target| {
            let name = Name::from_ascii(format!("{}.{domain}.", target.name)).ok()?;
            Some((name, target.weight))
        })
        .collect();
    let record = |port| {
        let each = |(name, weight): &(Name, u16)| {
            RData::SRV(SRV::new(PRIORITY, *weight, port, name.clone()))
        };
        targets.iter().map(each).collect::<Vec<_>>()
    };
    Some(ports.into_iter().flat_map(record).collect())
}

/// The PTR target of an `in-addr.arpa` or `ip6.arpa` name; `None` if the address is not in the
/// sandbox's zones.
fn pointer(lookup: Lookup<'_>, name: &Name) -> Option<Name> {
    let network = name.parse_arpa_name().ok()?;
    if network.prefix_len() != network.max_prefix_len() {
        return None;
    }
    let address = network.addr();
    if lookup.view.host.contains(&address) {
        return Name::from_ascii(format!("{}.", HOST_NAMES[0])).ok();
    }
    lookup.networks().find_map(|zone| {
        let owner = zone.pointers.get(&address)?;
        Name::from_ascii(format!("{owner}.{}.", zone.name)).ok()
    })
}

fn addresses_of<'a>(
    addresses: impl IntoIterator<Item = &'a IpAddr>,
    kind: RecordType,
) -> impl Iterator<Item = RData> {
    let record = move |address: &IpAddr| match (address, kind) {
        (IpAddr::V4(v4), RecordType::A) => Some(RData::A(A(*v4))),
        (IpAddr::V6(v6), RecordType::AAAA) => Some(RData::AAAA(AAAA(*v6))),
        _ => None,
    };
    addresses.into_iter().filter_map(record)
}

/// Converts a name to a zone key: lower case, labels joined by dots. `None` if it cannot be a
/// cluster name: the root, or a label with a dot, a space or a byte that is not printable ASCII.
pub(crate) fn key(name: &Name) -> Option<String> {
    let mut key = String::new();
    for label in name.iter() {
        if !label.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'.') {
            return None;
        }
        if !key.is_empty() {
            key.push('.');
        }
        key.extend(label.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
    }
    (!key.is_empty()).then_some(key)
}

/// The SRV priority. It is the same for all targets, because ineligible ones are omitted.
const PRIORITY: u16 = 0;
/// The host's names in every sandbox. All but the first are Docker's.
pub const HOST_NAMES: [&str; 3] =
    ["host.overlayd.internal", "host.docker.internal", "gateway.docker.internal"];

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;
    use crate::zone::{SandboxView, SrvPortRange, Target};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn a(text: &str) -> RData {
        RData::A(A(text.parse::<Ipv4Addr>().unwrap()))
    }

    fn aaaa(text: &str) -> RData {
        RData::AAAA(AAAA(text.parse::<Ipv6Addr>().unwrap()))
    }

    fn zone(name: &str, names: &[(&str, &[&str])]) -> Zone {
        let names = names.iter().map(|(name, addresses)| {
            (name.to_string(), addresses.iter().map(|a| ip(a)).collect::<Vec<_>>())
        });
        Zone { name: name.into(), names: names.collect(), ..Zone::default() }
    }

    /// Two networks, `app` and `db.prod`; `s1` is on both, `inside` only on `app` and without
    /// upstreams.
    fn zones() -> Zones {
        let mut app = zone(
            "app",
            &[
                ("web", &["10.128.0.2", "fd00::2"]),
                ("v4only", &["10.128.0.3"]),
                ("a.b", &["10.128.0.4"]),
                ("many", &["10.128.0.5", "10.128.0.6"]),
            ],
        );
        app.pointers.insert(ip("10.128.0.2"), "web".into());
        app.pointers.insert(ip("fd00::2"), "web".into());
        let port = |protocol: &str, first, last, name: Option<&str>| SrvPortRange {
            protocol: protocol.into(),
            first,
            last,
            name: name.map(Into::into),
        };
        let target = |name: &str, weight| Target { name: name.into(), weight };
        let served = ServiceRecords {
            ports: vec![
                port("tcp", 80, 80, Some("http")),
                port("tcp", 8000, 8010, Some("data")),
                port("udp", 53, 53, None),
            ],
            targets: vec![target("web", 0)],
        };
        app.services.insert("web".into(), served.clone());
        let many = vec![target("v4only", 3), target("a.b", 1)];
        app.services.insert("many".into(), ServiceRecords { targets: many, ..served });
        let db = zone("db.prod", &[("web", &["10.129.0.2"]), ("pg", &["10.129.0.3"])]);
        let view = |networks: &[&str], forward| SandboxView {
            networks: networks.iter().map(ToString::to_string).collect(),
            host: vec![ip("169.254.240.0"), ip("fd00::ffff")],
            forward,
            ..SandboxView::default()
        };
        Zones {
            networks: [("n1".into(), app), ("n2".into(), db)].into(),
            sandboxes: vec![
                ("s1", view(&["n1", "n2"], true)),
                ("s2", view(&["n2", "gone", "n1"], true)),
                ("inside", view(&["n1"], false)),
            ]
            .into(),
            ttl: 5,
            ..Zones::default()
        }
    }

    fn ask(sandbox: &str, text: &str, kind: RecordType) -> Resolution {
        answer(&zones(), sandbox, &name(text), kind)
    }

    #[test]
    fn answers_each_family_whatever_the_case() {
        assert_eq!(ask("s1", "web.", RecordType::A), Resolution::Found(vec![a("10.128.0.2")]));
        assert_eq!(ask("s1", "WEB.", RecordType::AAAA), Resolution::Found(vec![aaaa("fd00::2")]));
        let both = Resolution::Found(vec![a("10.128.0.5"), a("10.128.0.6")]);
        assert_eq!(ask("s1", "many.", RecordType::A), both);
    }

    #[test]
    fn known_name_without_that_type_is_empty_not_missing() {
        assert_eq!(ask("s1", "v4only.", RecordType::AAAA), Resolution::Found(vec![]));
        assert_eq!(ask("s1", "web.", RecordType::MX), Resolution::Found(vec![]));
        assert_eq!(ask("inside", "web.", RecordType::PTR), Resolution::Found(vec![]));
    }

    #[test]
    fn first_network_of_the_sandbox_wins_and_the_others_are_reached_by_suffix() {
        assert_eq!(ask("s1", "web.", RecordType::A), Resolution::Found(vec![a("10.128.0.2")]));
        assert_eq!(ask("s2", "web.", RecordType::A), Resolution::Found(vec![a("10.129.0.2")]));
        assert_eq!(
            ask("s1", "web.db.prod.", RecordType::A),
            Resolution::Found(vec![a("10.129.0.2")])
        );
        assert_eq!(ask("s2", "web.App.", RecordType::A), Resolution::Found(vec![a("10.128.0.2")]));
    }

    #[test]
    fn dotted_names_are_found_whole_and_before_a_network() {
        assert_eq!(ask("s1", "a.b.", RecordType::A), Resolution::Found(vec![a("10.128.0.4")]));
        assert_eq!(ask("s1", "a.b.app.", RecordType::A), Resolution::Found(vec![a("10.128.0.4")]));
        assert_eq!(ask("s1", "a.b.db.prod.", RecordType::A), Resolution::Elsewhere);
        assert_eq!(ask("s1", "app.", RecordType::A), Resolution::Elsewhere);
    }

    #[test]
    fn network_that_the_sandbox_is_not_on_stays_hidden() {
        assert_eq!(ask("inside", "pg.", RecordType::A), Resolution::Missing);
        assert_eq!(ask("inside", "pg.db.prod.", RecordType::A), Resolution::Missing);
    }

    #[test]
    fn fully_qualified_names_resolve_in_sandboxes() {
        assert_eq!(
            ask("s1", "web.app.overlay.internal.", RecordType::A),
            ask("s1", "web.app.", RecordType::A)
        );
        let empty = Resolution::Found(Vec::new());
        for above in ["overlay.internal.", "app.overlay.internal.", "db.prod.overlay.internal."] {
            assert_eq!(ask("s1", above, RecordType::A), empty, "{above}");
        }
        for missing in ["web.overlay.internal.", "nobody.app.overlay.internal."] {
            assert_eq!(ask("s1", missing, RecordType::A), Resolution::Missing, "{missing}");
        }
        let hidden = ask("inside", "pg.db.prod.overlay.internal.", RecordType::A);
        assert_eq!(hidden, Resolution::Missing);
    }

    #[test]
    fn external_name_is_forwarded_unless_the_sandbox_is_internal() {
        assert_eq!(ask("s1", "example.com.", RecordType::A), Resolution::Elsewhere);
        assert_eq!(ask("inside", "example.com.", RecordType::A), Resolution::Missing);
        assert_eq!(ask("inside", "example.com.", RecordType::ANY), Resolution::Missing);
        assert_eq!(ask("s1", ".", RecordType::NS), Resolution::Elsewhere);
    }

    #[test]
    fn pointers_name_the_endpoint_on_its_network() {
        let web = Resolution::Found(vec![RData::PTR(PTR(name("web.app.")))]);
        assert_eq!(ask("s1", "2.0.128.10.in-addr.arpa.", RecordType::PTR), web);
        let v6 = Name::from(ip("fd00::2"));
        assert_eq!(answer(&zones(), "s1", &v6, RecordType::PTR), web);
        assert_eq!(ask("s1", "2.0.128.10.IN-ADDR.ARPA.", RecordType::A), Resolution::Found(vec![]));
        assert_eq!(ask("s1", "128.10.in-addr.arpa.", RecordType::PTR), Resolution::Elsewhere);
        assert_eq!(ask("s1", "9.9.9.9.in-addr.arpa.", RecordType::PTR), Resolution::Elsewhere);
        assert_eq!(ask("inside", "9.9.9.9.in-addr.arpa.", RecordType::PTR), Resolution::Missing);
    }

    fn srv(weight: u16, port: u16, target: &str) -> RData {
        RData::SRV(SRV::new(0, weight, port, name(target)))
    }

    #[test]
    fn a_port_is_found_by_name_and_number_below_every_name_of_its_service() {
        let http = Resolution::Found(vec![srv(0, 80, "web.app.")]);
        for asked in ["_http._tcp.web.", "_80._tcp.web.", "_HTTP._Tcp.Web.", "_http._tcp.web.App."]
        {
            assert_eq!(ask("s1", asked, RecordType::SRV), http, "{asked}");
            assert_eq!(ask("inside", asked, RecordType::SRV), http, "{asked}");
        }
        let dns = Resolution::Found(vec![srv(0, 53, "web.app.")]);
        assert_eq!(ask("s1", "_53._udp.web.", RecordType::SRV), dns);
        for (asked, port) in [("_8000", 8000), ("_8010", 8010), ("_data", 8000)] {
            let found = ask("s1", &format!("{asked}._tcp.web."), RecordType::SRV);
            assert_eq!(found, Resolution::Found(vec![srv(0, port, "web.app.")]), "{asked}");
        }
    }

    #[test]
    fn each_target_has_a_record_with_its_weight_and_its_addresses_beside_it() {
        let zones = zones();
        let found = vec![srv(3, 80, "v4only.app."), srv(1, 80, "a.b.app.")];
        assert_eq!(
            ask("s1", "_http._tcp.many.", RecordType::SRV),
            Resolution::Found(found.clone())
        );
        let beside = additional(&zones, "s1", &found);
        let expected =
            [(name("v4only.app."), a("10.128.0.3")), (name("a.b.app."), a("10.128.0.4"))];
        assert_eq!(beside, expected);
        let twice = [srv(0, 80, "web.app."), srv(0, 81, "web.app.")];
        let both = [(name("web.app."), a("10.128.0.2")), (name("web.app."), aaaa("fd00::2"))];
        assert_eq!(additional(&zones, "s1", &twice), both);
        assert_eq!(additional(&zones, "s1", &[a("10.128.0.2")]), []);
    }

    #[test]
    fn srv_targets_are_under_the_queried_domain() {
        let found = vec![
            srv(3, 80, "v4only.app.overlay.internal."),
            srv(1, 80, "a.b.app.overlay.internal."),
        ];
        let answered = ask("s1", "_http._tcp.many.app.Overlay.internal.", RecordType::SRV);
        assert_eq!(answered, Resolution::Found(found.clone()));
        let addresses = additional(&zones(), "s1", &found);
        assert_eq!(addresses[0], (name("v4only.app.overlay.internal."), a("10.128.0.3")));
    }

    #[test]
    fn unknown_srv_port_is_nxdomain_and_not_forwarded() {
        for asked in [
            "_https._tcp.web.",
            "_81._tcp.web.",
            "_080._tcp.web.",
            "_8011._tcp.web.",
            "_http._udp.web.",
            "_http._sctp.web.",
            "_sctp.web.",
            "_http._tcp.v4only.",
            "_http._tcp.pg.",
        ] {
            assert_eq!(ask("s1", asked, RecordType::SRV), Resolution::Missing, "{asked}");
        }
        assert_eq!(ask("s1", "_http._tcp.example.com.", RecordType::SRV), Resolution::Elsewhere);
        assert_eq!(ask("s1", "_http._tcp.", RecordType::SRV), Resolution::Elsewhere);
        assert_eq!(ask("inside", "_http._tcp.pg.", RecordType::SRV), Resolution::Missing);
    }

    #[test]
    fn other_types_at_an_srv_name_and_the_protocol_label_are_empty() {
        assert_eq!(ask("s1", "_http._tcp.web.", RecordType::A), Resolution::Found(vec![]));
        assert_eq!(ask("s1", "_tcp.web.", RecordType::SRV), Resolution::Found(vec![]));
        let any = ask("s1", "_http._tcp.web.", RecordType::ANY);
        assert!(
            matches!(any, Resolution::Found(records) if matches!(records[..], [RData::HINFO(_)]))
        );
    }

    #[test]
    fn srv_name_resolves_on_the_same_network_as_its_service() {
        // For `s2`, `web` resolves on `db.prod` first, where it is an endpoint without ports.
        assert_eq!(ask("s2", "_http._tcp.web.", RecordType::SRV), Resolution::Missing);
        let app = Resolution::Found(vec![srv(0, 80, "web.app.")]);
        assert_eq!(ask("s2", "_http._tcp.web.app.", RecordType::SRV), app);
    }

    #[test]
    fn host_has_its_names_and_a_pointer() {
        let host = Resolution::Found(vec![a("169.254.240.0")]);
        assert_eq!(ask("inside", "host.overlayd.internal.", RecordType::A), host);
        assert_eq!(ask("s1", "Host.Docker.internal.", RecordType::A), host);
        assert_eq!(ask("s1", "gateway.docker.internal.", RecordType::A), host);
        let pointer = Resolution::Found(vec![RData::PTR(PTR(name("host.overlayd.internal.")))]);
        assert_eq!(ask("s1", "0.240.254.169.in-addr.arpa.", RecordType::PTR), pointer);
    }

    #[test]
    fn any_gets_one_small_record_and_transfers_are_refused() {
        let Resolution::Found(records) = ask("s1", "web.", RecordType::ANY) else {
            panic!("web is ours")
        };
        assert!(matches!(records.as_slice(), [RData::HINFO(_)]));
        assert_eq!(ask("s1", "example.com.", RecordType::ANY), Resolution::Elsewhere);
        assert_eq!(ask("s1", "web.", RecordType::AXFR), Resolution::Refused);
    }

    #[test]
    fn sandbox_without_a_view_gets_servfail() {
        assert_eq!(ask("nobody", "web.", RecordType::A), Resolution::Unavailable);
    }

    proptest! {
        /// Any name gets an answer, and a name with invalid bytes never matches a cluster name.
        #[test]
        fn any_name_is_answered(
            labels in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..20), 0..8),
            kind in any::<u16>(),
            network in ".{0,12}",
            owner in ".{0,12}",
        ) {
            let mut zones = zones();
            let zone = zones.networks.get_mut("n1").unwrap();
            zone.name = network;
            zone.names.insert(owner.clone(), vec![ip("10.128.0.9")]);
            zone.pointers.insert(ip("10.128.0.9"), owner.into());
            let name = Name::from_labels(labels.iter().map(Vec::as_slice)).unwrap();
            let answered = answer(&zones, "s1", &name, RecordType::from(kind));
            if labels.iter().flatten().any(|byte| !byte.is_ascii_graphic()) {
                prop_assert!(!matches!(answered, Resolution::Found(records) if !records.is_empty()));
            }
            let pointer: Name = ip("10.128.0.9").into();
            answer(&zones, "s1", &pointer, RecordType::PTR);
        }
    }
}
