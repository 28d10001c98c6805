//! `allow_to`: the destinations outside its networks that a container may connect to.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::external::is_host_name;
use super::{Exposed, Protocol, parse_range};

/// A bounded list of destinations. An empty list allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "BTreeSet<Destination>")]
pub struct AllowList(BTreeSet<Destination>);

/// An entry of an [`AllowList`]. It is written and stored as `HOST[:PORT[-PORT][/PROTOCOL]]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Destination {
    /// The servers.
    pub host: HostPattern,
    /// Their ports. `None` allows all ports and protocols.
    pub ports: Option<Exposed>,
}

/// The servers of a [`Destination`]. Names are in lower case, without the final dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostPattern {
    /// One DNS name.
    Name(String),
    /// The names below this domain, at any depth. The domain itself does not match.
    Below(String),
    /// A range of addresses.
    Range(IpNet),
}

impl AllowList {
    /// The most entries.
    pub const MAX_ENTRIES: usize = 1024;
    /// The most ports of all entries together. The kernel holds each port separately.
    pub const MAX_PORTS: usize = 4096;
    /// The most bytes of all entries together.
    pub const MAX_BYTES: usize = 40 * 1024;

    /// Parses a list.
    ///
    /// # Errors
    /// An entry is malformed, or the list is too large.
    pub fn parse(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, String> {
        let entries = texts.into_iter().map(|text| text.as_ref().parse());
        entries.collect::<Result<BTreeSet<_>, _>>()?.try_into()
    }

    /// The entries: names first, then wildcards, then ranges.
    pub fn entries(&self) -> &BTreeSet<Destination> {
        &self.0
    }

    /// The entries as text.
    pub fn texts<C: FromIterator<String>>(&self) -> C {
        self.0.iter().map(ToString::to_string).collect()
    }
}

impl TryFrom<BTreeSet<Destination>> for AllowList {
    type Error = String;

    fn try_from(entries: BTreeSet<Destination>) -> Result<Self, String> {
        let sum = |size: fn(&Destination) -> usize| entries.iter().map(size).sum();
        for (size, limit, unit) in [
            (entries.len(), Self::MAX_ENTRIES, "entries"),
            (sum(|entry| entry.each_port().count()), Self::MAX_PORTS, "ports"),
            (sum(|entry| entry.to_string().len()), Self::MAX_BYTES, "bytes"),
        ] {
            if size > limit {
                return Err(format!(
                    "the list has {size} {unit}, and the limit is {limit}; use a wildcard, a wider address range or an entry without ports"
                ));
            }
        }
        Ok(Self(entries))
    }
}

impl Destination {
    /// The most ports of one entry.
    pub const MAX_PORTS: u16 = 256;

    /// Each port of the entry, or one `None` if it allows all.
    pub fn each_port(&self) -> impl Iterator<Item = Option<(Protocol, u16)>> + use<> {
        let each = |range: Exposed| {
            (range.first..=range.last).map(move |port| Some((range.protocol, port)))
        };
        self.ports.into_iter().flat_map(each).chain(self.ports.is_none().then_some(None))
    }

    /// Whether the entry allows this port.
    pub fn has_port(&self, protocol: Protocol, port: u16) -> bool {
        self.ports.is_none_or(|range| {
            range.protocol == protocol && (range.first..=range.last).contains(&port)
        })
    }
}

impl HostPattern {
    /// Whether `name` matches. It must be in lower case, without the final dot.
    pub fn matches_name(&self, name: &str) -> bool {
        match self {
            Self::Name(own) => own == name,
            // In a name from the wire, a dot after a backslash is part of a label.
            Self::Below(domain) => name
                .strip_suffix(domain.as_str())
                .is_some_and(|rest| rest.len() > 1 && rest.ends_with('.') && !rest.contains('\\')),
            Self::Range(_) => false,
        }
    }

    fn parse(text: &str) -> Result<Self, String> {
        if text.split('/').next().is_some_and(|address| address.parse::<IpAddr>().is_ok()) {
            return parse_range(text).map(Self::Range);
        }
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        match name.strip_prefix("*.") {
            Some(domain) if is_host_name(domain) => Ok(Self::Below(domain.into())),
            None if is_host_name(&name) => Ok(Self::Name(name)),
            _ if name.contains('*') => Err("a wildcard must have the form *.example.org".into()),
            _ => Err(EXAMPLES.into()),
        }
    }
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || -> Result<Self, String> {
            let (host, ports) = split(text)?;
            Ok(Self { host: HostPattern::parse(host)?, ports: ports.map(parse_ports).transpose()? })
        };
        parse().map_err(|why| format!("{:?} is not a destination: {why}", format!("{text:.300}")))
    }
}

/// Separates the host from the ports.
fn split(text: &str) -> Result<(&str, Option<&str>), String> {
    if text.contains("://") {
        return Err("write the URL's host and port, such as api.example.com:443".into());
    }
    if let Some(inner) = text.strip_prefix('[') {
        return match inner.split_once(']').filter(|(host, _)| host.contains(':')) {
            Some((host, "")) => Ok((host, None)),
            Some((host, rest)) if rest.starts_with(':') => Ok((host, Some(&rest[1..]))),
            _ => Err(EXAMPLES.into()),
        };
    }
    // The colons of an IPv6 range precede its prefix length.
    let is_ipv6 = text.matches(':').count() > 1;
    let start = if is_ipv6 { text.find('/').ok_or(BRACKETS)? } else { 0 };
    let colon = text[start..].find(':').map(|at| start + at);
    Ok(colon.map_or((text, None), |at| (&text[..at], Some(&text[at + 1..]))))
}

pub(super) fn parse_ports(text: &str) -> Result<Exposed, String> {
    let (range, name) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|protocol| protocol.to_string().eq_ignore_ascii_case(name))
        .ok_or("the protocol must be tcp, udp or sctp")?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if last.saturating_sub(first) >= Destination::MAX_PORTS => Err(
            format!("a range has at most {} ports; omit it to allow all", Destination::MAX_PORTS),
        ),
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Exposed { first, last, protocol }),
        _ => Err("the port must be from 1 to 65535, or a range such as 8000-8010".into()),
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            HostPattern::Name(name) => f.write_str(name)?,
            HostPattern::Below(domain) => write!(f, "*.{domain}")?,
            HostPattern::Range(range) => {
                let is_single = range.prefix_len() == range.max_prefix_len();
                let text = if is_single { range.addr().to_string() } else { range.to_string() };
                if range.addr().is_ipv6() { write!(f, "[{text}]") } else { f.write_str(&text) }?;
            }
        }
        let Some(ports) = self.ports else { return Ok(()) };
        write!(f, ":{}", ports.to_string().trim_end_matches("/tcp"))
    }
}

impl TryFrom<String> for Destination {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Destination> for String {
    fn from(destination: Destination) -> Self {
        destination.to_string()
    }
}

const EXAMPLES: &str = "write a name or range with an optional port, such as api.example.com:443, 192.0.2.0/24:53/udp or [2001:db8::/32]:443";
const BRACKETS: &str =
    "an entry has one port, and an IPv6 address needs brackets, as in [2001:db8::1]:443";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_have_one_canonical_form() {
        for (text, canonical) in [
            ("API.Example.com.:443/TCP", "api.example.com:443"),
            ("*.example.org", "*.example.org"),
            ("db:8000-8255/udp", "db:8000-8255/udp"),
            ("192.0.2.0/24:5432", "192.0.2.0/24:5432"),
            ("192.0.2.1/32", "192.0.2.1"),
            ("0.0.0.0/0:53/udp", "0.0.0.0/0:53/udp"),
            ("[2001:db8::1]:443", "[2001:db8::1]:443"),
            ("2001:db8::/32:443", "[2001:db8::/32]:443"),
            ("::/0", "[::/0]"),
        ] {
            let entry: Destination = text.parse().unwrap();
            assert_eq!(entry.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(entry));
        }
    }

    #[test]
    fn a_malformed_entry_is_explained() {
        for (why, texts) in [
            ("write a name", &["", ":80", "a b", "a..b", "1.2.3", "[a]:1", "[::1]1", "ü.de"][..]),
            ("wildcard", &["*", "*:443", "a.*.b", "*a.b", "*.*.b"]),
            ("from 1 to 65535", &["a:", "a:0", "a:65536", "a:2-1", "a:80,443"]),
            ("at most 256", &["a:1-257"]),
            ("protocol", &["a:1/icmp"]),
            ("URL", &["https://a"]),
            ("brackets", &["2001:db8::1:443", "a:1:2"]),
            ("192.0.2.0/24", &["192.0.2.1/24"]),
        ] {
            for text in texts {
                let error = text.parse::<Destination>().expect_err(text);
                assert!(error.contains(why), "{error}");
            }
        }
    }

    #[test]
    fn a_wildcard_matches_whole_labels_below_its_domain() {
        let pattern = HostPattern::Below("example.org".into());
        assert!(pattern.matches_name("a.example.org") && pattern.matches_name("a.b.example.org"));
        for name in ["example.org", "badexample.org", r"a\.example.org", "a.example.org.test"] {
            assert!(!pattern.matches_name(name), "{name}");
        }
    }

    #[test]
    fn a_list_is_bounded() {
        let list = |count, rest: &str| AllowList::parse((0..count).map(|n| format!("h{n}{rest}")));
        assert!(list(1024, ":1-4").is_ok());
        assert!(list(1025, "").unwrap_err().contains("1025 entries"));
        assert!(list(17, ":1-256").unwrap_err().contains("4352 ports"));
        assert!(list(1000, &".example".repeat(6)).unwrap_err().contains("bytes"));
    }
}
