//! Parses `ports` and `expose`: the short syntax (`[[IP:]PUBLISHED:]TARGET[/PROTOCOL]`), the long
//! syntax, and port ranges.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use api::names::resolvable;
use api::types::{Exposed, PortRequest, Protocol, PublishMode, Published, SourceIp, run};
use types::spec::PortNames;
use types::spec::check::port_name_errors;

use super::diagnostic::{Findings, Place};
use super::fields;
use super::keys;
use super::limits::Size;
use super::lists;
use super::node::{Kind, Map, Node};

/// The service's defaults for its ports.
#[derive(Clone, Debug)]
pub(super) struct Defaults<'a> {
    pub(super) interface: Option<String>,
    pub(super) source_ip: SourceIp,
    /// The nodes that publish routing mesh ports.
    pub(super) ingress: &'a BTreeSet<String>,
    /// The nodes that publish `mode: host` ports.
    pub(super) nodes: &'a BTreeSet<String>,
}

impl Defaults<'_> {
    /// The default interface for a port. It does not apply to a port that has a host address.
    fn interface(&self, host_ip: Option<IpAddr>) -> Option<String> {
        self.interface.clone().filter(|_| host_ip.is_none())
    }
}

/// Ports from the first to the last. Prints as `80` or `80-90`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    first: u16,
    last: u16,
}

impl Span {
    fn count(self) -> u16 {
        // This cannot overflow, because `first` is at least 1.
        self.last - self.first + 1
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&run(self.first, self.count()))
    }
}

/// The published ports, each with its place.
pub(super) fn read(
    what: &str,
    node: &Node,
    defaults: &Defaults<'_>,
    findings: &mut Findings,
) -> Vec<(PortRequest, Place)> {
    let what = format!("`ports` of {what}");
    let mut ports = Vec::new();
    for item in fields::list(&what, node, findings) {
        // Charge the node names to the budget, because each port gets a copy of them.
        let nodes = defaults.ingress.iter().chain(defaults.nodes);
        if let Err(limit) = findings.budget.charge(Size::of_strings(nodes)) {
            findings.error(&item.place, limit.to_string());
            break;
        }
        let port = match item.kind() {
            Kind::Map => long(item, defaults, findings),
            Kind::Text | Kind::Number => short(item, defaults, findings),
            kind => {
                let message =
                    format!("a port must be a string, a number or a mapping, not {}", kind.name());
                findings.error(&item.place, message);
                None
            }
        };
        let Some(port) = port else { continue };
        if let Some(ip) = port.host_ip.filter(is_of_no_host) {
            findings.error(
                &item.place,
                format!("cannot publish a port on multicast or broadcast address `{ip}`"),
            );
        }
        ports.push((port, item.place.clone()));
    }
    ports
}

/// Parses `expose`. An invalid port is skipped, because Compose accepts any text here and overlayd
/// uses these ports only for SRV records.
pub(super) fn expose(what: &str, node: &Node, findings: &mut Findings) -> BTreeSet<Exposed> {
    let mut exposed = BTreeSet::new();
    for item in fields::list(&format!("`expose` of {what}"), node, findings) {
        let Some(text) = fields::scalar("an exposed port", item, findings) else { continue };
        match parse_exposed(text.trim()) {
            Ok(ports) => _ = exposed.insert(ports),
            Err(_) if text.is_empty() => {}
            Err(_) => {
                findings
                    .notice(&item.place, "an invalid entry of `expose` is ignored by overlayd")
                    .hint(EXPOSED_FORM);
            }
        }
    }
    exposed
}

/// Reads `port_names`: a mapping from SRV service name to one port or a list of ports.
pub(super) fn names(node: &Node, findings: &mut Findings) -> PortNames {
    let mut names = PortNames::new();
    let Some(map) = node.map() else {
        findings
            .error(
                &node.place,
                format!("`port_names` must be a mapping, not {}", node.kind().name()),
            )
            .hint("write `port_names: {mongodb: 27017}`");
        return names;
    };
    for entry in &map.entries {
        let items = fields::one_or_list("a named port", &entry.node, findings);
        let ports = exposed(items, findings);
        if ports.is_empty() && !items.is_empty() {
            // The invalid ports have been reported.
            continue;
        }
        let one = PortNames::from([(entry.key.clone(), ports)]);
        for error in port_name_errors(&one) {
            findings.error(&entry.place, error.to_string());
        }
        names.extend(one);
    }
    names
}

fn exposed(items: &[Node], findings: &mut Findings) -> BTreeSet<Exposed> {
    let mut exposed = BTreeSet::new();
    for item in items {
        let Some(text) = fields::scalar("an exposed port", item, findings) else { continue };
        match parse_exposed(&text) {
            Ok(ports) => _ = exposed.insert(ports),
            Err(reason) => {
                findings
                    .error(&item.place, format!("invalid exposed port `{text}`: {reason}"))
                    .hint(EXPOSED_FORM);
            }
        }
    }
    exposed
}

fn parse_exposed(text: &str) -> Result<Exposed, String> {
    let (ports, protocol) = with_protocol(text)?;
    span(ports).map(|Span { first, last }| Exposed { first, last, protocol })
}

fn short(item: &Node, defaults: &Defaults<'_>, findings: &mut Findings) -> Option<PortRequest> {
    let port = checked_short(item.scalar()?, &item.place, findings)?;
    Some(PortRequest {
        interface: defaults.interface(port.host_ip),
        source_ip: defaults.source_ip,
        nodes: defaults.ingress.clone(),
        place: Some(item.place.to_string()),
        ..port
    })
}

/// Parses the short syntax, and reports an error at `place`.
pub(super) fn checked_short(
    text: &str,
    place: &Place,
    findings: &mut Findings,
) -> Option<PortRequest> {
    match parse_short(text) {
        Ok(port) => Some(port),
        Err(reason) => {
            findings.error(place, format!("invalid port `{text}`: {reason}")).hint(
                "use `[[IP:]PUBLISHED:]TARGET[/PROTOCOL]`, such as 8080:80 or 127.0.0.1:53:53/udp",
            );
            None
        }
    }
}

/// Parses a port in Compose's short syntax.
///
/// # Errors
/// The text is not a valid port. The message says why.
pub fn parse_port(text: &str) -> Result<PortRequest, String> {
    let port = parse_short(text)?;
    match port.protocol {
        Protocol::Sctp => Err("only tcp and udp are supported, not `sctp`".into()),
        _ => Ok(port),
    }
}

/// As [`parse_port`], but accepts SCTP, which the agent skips with a notice.
fn parse_short(text: &str) -> Result<PortRequest, String> {
    let (rest, protocol) = with_protocol(text)?;
    let (host, target) = rest.rsplit_once(':').map_or((None, rest), |(h, t)| (Some(h), t));
    let target = span(target)?;
    let port = PortRequest { count: target.count(), protocol, ..PortRequest::to(target.first) };
    let Some(host) = host else { return Ok(port) };
    let (ip, published) = host.rsplit_once(':').map_or((None, host), |(ip, p)| (Some(ip), p));
    // The brackets are optional. An IPv6 address without them is ambiguous, but Compose accepts it.
    let ip = ip.map(|ip| ip.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(ip));
    let host_ip = ip
        .filter(|ip| !ip.is_empty())
        .map(|ip| ip.parse::<IpAddr>().map_err(|_| format!("`{ip}` is not an IP address")))
        .transpose()?;
    let published =
        if is_any(published) { Published::Dynamic } else { paired(span(published)?, target)? };
    Ok(PortRequest { host_ip, published, ..port })
}

fn long(item: &Node, defaults: &Defaults<'_>, findings: &mut Findings) -> Option<PortRequest> {
    let map = keys::PORT.check("a port", item, findings)?;
    let x = map
        .get("x-overlayd")
        .and_then(|node| keys::X_PORT.check("`x-overlayd` of a port", node, findings));
    check_stray_address(map, findings);
    let name = fields::given(map, "name").and_then(|node| port_name(node, findings));
    let protocol = fields::given(map, "protocol").map_or(Some(Protocol::Tcp), |node| {
        fields::choice("`protocol`", &PROTOCOLS, node, findings)
    });
    let mode = fields::given(map, "mode").map_or(Some(PublishMode::Ingress), |node| {
        let modes = [("ingress", PublishMode::Ingress), ("host", PublishMode::Host)];
        fields::choice("`mode`", &modes, node, findings)
    });
    let host_ip = map.get("host_ip").filter(|node| !node.is_null()).map_or(Some(None), |node| {
        fields::parsed::<IpAddr>("`host_ip`", "an IP address", node, findings).map(Some)
    });
    let interface = x.and_then(|x| x.get("interface"));
    let interface = interface.map_or_else(
        || defaults.interface(host_ip.flatten()),
        |node| interface_name(node, findings),
    );
    let source_ip = x.and_then(|x| x.get("source_ip")).map_or(Some(defaults.source_ip), |node| {
        fields::choice("`source_ip`", &SOURCE_IPS, node, findings)
    });
    let nodes = x.and_then(|x| x.get("nodes"));
    let nodes = nodes.map(|node| fields::nodes("`nodes`", node, findings));
    let target = match map.get("target") {
        Some(node) => one("`target`", node, findings),
        None => {
            findings.error(&item.place, "a long-syntax port requires `target`");
            None
        }
    };
    let published = published(map.get("published"), findings);
    let sources = lists::sources(map, findings);
    let mode = mode?;
    let by_mode = || match mode {
        PublishMode::Ingress => defaults.ingress.clone(),
        PublishMode::Host => defaults.nodes.clone(),
    };
    Some(PortRequest {
        published: published?,
        protocol: protocol?,
        mode,
        host_ip: host_ip?,
        interface,
        source_ip: source_ip?,
        nodes: nodes.unwrap_or_else(by_mode),
        name,
        sources,
        place: Some(item.place.to_string()),
        ..PortRequest::to(target?)
    })
}

/// Refuses an address under an unknown key, such as `ip`. Ignoring it would publish the port on all
/// addresses.
fn check_stray_address(map: &Map, findings: &mut Findings) {
    let known = [keys::PORT.used, keys::PORT.unused].concat();
    for entry in &map.entries {
        let is_address = entry.node.scalar().is_some_and(|text| text.parse::<IpAddr>().is_ok());
        if is_address && !known.contains(&entry.key.as_str()) && !entry.key.starts_with("x-") {
            findings
                .error(&entry.place, "this port would be published on all addresses")
                .hint("give its address as `host_ip`");
        }
    }
}

/// Whether a published port asks for any free one: it is empty, 0, or a range from 0.
fn is_any(published: &str) -> bool {
    let (first, last) = published.split_once('-').unwrap_or((published, published));
    published.is_empty() || first.parse::<u16>() == Ok(0) && last.parse::<u16>().is_ok()
}

fn published(node: Option<&Node>, findings: &mut Findings) -> Option<Published> {
    let Some(node) = node.filter(|node| !node.is_null()) else { return Some(Published::Dynamic) };
    let text = fields::scalar("`published`", node, findings)?;
    if is_any(&text) {
        return Some(Published::Dynamic);
    }
    match span(&text) {
        Ok(Span { first, last }) if first == last => Some(Published::Fixed(first)),
        Ok(Span { first, last }) => Some(Published::OneOf(first, last)),
        Err(reason) => {
            findings.error(&node.place, format!("invalid `published`: {reason}"));
            None
        }
    }
}

/// A port number.
pub(super) fn one(what: &str, node: &Node, findings: &mut Findings) -> Option<u16> {
    let port = fields::integer(what, 1..=65_535, node, findings)?;
    u16::try_from(port).ok()
}

/// Compose allows any text as a port's name. Only a DNS label gets an SRV record.
fn port_name(node: &Node, findings: &mut Findings) -> Option<String> {
    let name = fields::scalar("`name` of a port", node, findings)?;
    resolvable(&name).filter(|name| !name.contains('.'))
}

/// `interface`: a name as the kernel takes it (`dev_valid_name`), of less than IFNAMSIZ bytes
/// (`linux/if.h`).
pub(super) fn interface_name(node: &Node, findings: &mut Findings) -> Option<String> {
    let name = fields::word("`interface`", node, findings)?;
    let bad = |c: char| c.is_whitespace() || c.is_control() || "/:".contains(c);
    let good = name.len() <= 15 && name != "." && name != ".." && !name.contains(bad);
    if !good {
        findings
            .error(&node.place, format!("`{name}` is not a valid interface name"))
            .hint("use at most 15 bytes, without spaces, slashes or colons");
    }
    good.then_some(name)
}

fn is_of_no_host(ip: &IpAddr) -> bool {
    ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

fn with_protocol(text: &str) -> Result<(&str, Protocol), String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, ""));
    if protocol.is_empty() {
        return Ok((ports, Protocol::Tcp));
    }
    PROTOCOLS
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(protocol))
        .map(|(_, protocol)| (ports, *protocol))
        .ok_or_else(|| format!("unknown protocol `{protocol}`"))
}

fn span(text: &str) -> Result<Span, String> {
    let port = |text: &str| {
        if text.is_empty() {
            return Err("a port number is missing".to_owned());
        }
        text.parse::<u16>()
            .ok()
            .filter(|port| *port > 0)
            .ok_or_else(|| format!("`{text}` is not a port number from 1 to 65535"))
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = port(first)?;
    let last = port(last)?;
    if first <= last {
        Ok(Span { first, last })
    } else {
        Err(format!("the range {first}-{last} ends before it starts"))
    }
}

/// Pairs a published range with a target range of the same length. For a single target, one port is
/// chosen from the range.
fn paired(published: Span, target: Span) -> Result<Published, String> {
    if published.count() == target.count() {
        Ok(Published::Fixed(published.first))
    } else if target.count() == 1 {
        Ok(Published::OneOf(published.first, published.last))
    } else {
        let count = |span: Span| match span.count() {
            1 => "1 port".to_owned(),
            count => format!("{count} ports"),
        };
        Err(format!(
            "published {published} ({}) and target {target} ({}) must have the same length",
            count(published),
            count(target)
        ))
    }
}

const PROTOCOLS: [(&str, Protocol); 3] =
    [("tcp", Protocol::Tcp), ("udp", Protocol::Udp), ("sctp", Protocol::Sctp)];
const EXPOSED_FORM: &str = "use `PORT[-PORT][/PROTOCOL]`, such as 80 or 53/udp";

/// What `source_ip` may be.
pub(super) const SOURCE_IPS: [(&str, SourceIp); 2] =
    [("keep", SourceIp::Keep), ("snat", SourceIp::Snat)];

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        parse_port(text).map(|port| {
            let ip = port.host_ip.map_or("*".into(), |ip| ip.to_string());
            let published = match port.published {
                Published::Fixed(first) => run(first, port.count),
                Published::OneOf(first, last) => format!("one of {first}-{last}"),
                Published::Dynamic => "any".into(),
            };
            format!("{ip} {published} -> {}/{}", run(port.target, port.count), port.protocol)
        })
    }

    #[test]
    fn every_short_form_of_compose_is_read() {
        let cases = [
            ("3000", "* any -> 3000/tcp"),
            ("3000-3005", "* any -> 3000-3005/tcp"),
            ("8000:8000", "* 8000 -> 8000/tcp"),
            ("9090-9091:8080-8081", "* 9090-9091 -> 8080-8081/tcp"),
            ("8000-9000:80", "* one of 8000-9000 -> 80/tcp"),
            ("127.0.0.1:8001:8001", "127.0.0.1 8001 -> 8001/tcp"),
            ("127.0.0.1::5000", "127.0.0.1 any -> 5000/tcp"),
            ("[::1]:6060:6060/udp", "::1 6060 -> 6060/udp"),
            ("2001:db8::1:53:53/UDP", "2001:db8::1 53 -> 53/udp"),
            ("6060:6060/udp", "* 6060 -> 6060/udp"),
            (":80", "* any -> 80/tcp"),
            ("::80/", "* any -> 80/tcp"),
            (":8080:80", "* 8080 -> 80/tcp"),
            ("[]:+8080:080", "* 8080 -> 80/tcp"),
            (":::8080:80", ":: 8080 -> 80/tcp"),
            ("0:80", "* any -> 80/tcp"),
            ("127.0.0.1:0-9:80", "127.0.0.1 any -> 80/tcp"),
        ];
        for (text, expected) in cases {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_ports_are_rejected() {
        let bad = [
            "",
            "0",
            "65536",
            "80:",
            "a:80",
            "80/sctp",
            "80/icmp",
            "90-80",
            "1-2:1-3",
            "0-x:80",
            "1-2-3",
            "300.0.0.1:80:80",
            "80:80:80",
        ];
        for text in bad {
            assert!(read(text).is_err(), "{text}: {:?}", read(text));
        }
    }
}
