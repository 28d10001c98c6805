//! `allow_from`: the clients on its networks that may connect to a service, and on which ports.

use std::collections::BTreeSet;
use std::fmt;

use super::allow_list::parse_ports;
use super::{Exposed, Party, ServiceSpec};

/// A bounded list of clients. An empty list allows none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientList(BTreeSet<AllowedClient>);

/// An entry of a [`ClientList`]. It is written as `CLIENT[:PORT[-PORT][/PROTOCOL]]`.
///
/// A label's value can end in a colon and a number, as in `image=redis:7`. After a label, ports
/// therefore need a protocol: `tier=front:80/tcp`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllowedClient {
    /// The clients.
    pub party: Party,
    /// The service's ports that they may connect to. `None` allows all ports and protocols.
    pub ports: Option<Exposed>,
}

impl ClientList {
    /// The most ports of all entries together. The kernel holds each port for every client.
    pub const MAX_PORTS: usize = 4096;

    /// Parses a list.
    ///
    /// # Errors
    /// An entry is malformed, or the list has too many ports.
    pub fn parse(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, String> {
        let mut entries = BTreeSet::new();
        for text in texts {
            entries.extend(AllowedClient::parse_all(text.as_ref())?);
        }
        entries.try_into()
    }

    /// The entries as text.
    pub fn texts<C: FromIterator<String>>(&self) -> C {
        self.0.iter().map(ToString::to_string).collect()
    }

    /// Whether any entry has ports.
    pub fn has_ports(&self) -> bool {
        self.0.iter().any(|entry| entry.ports.is_some())
    }

    /// This list, with the ports that `other` lists for the same clients, if they fit.
    pub fn with_ports_of(&self, other: &Self) -> Self {
        let with_ports = self.0.iter().filter(|entry| entry.ports.is_some());
        let parties: BTreeSet<_> = with_ports.map(|entry| &entry.party).collect();
        let added =
            other.0.iter().filter(|entry| entry.ports.is_some() && parties.contains(&entry.party));
        let entries: BTreeSet<_> = self.0.iter().chain(added).cloned().collect();
        entries.try_into().unwrap_or_else(|_| self.clone())
    }
}

impl TryFrom<BTreeSet<AllowedClient>> for ClientList {
    type Error = String;

    fn try_from(entries: BTreeSet<AllowedClient>) -> Result<Self, String> {
        let count: usize = entries.iter().filter_map(|entry| entry.ports).map(port_count).sum();
        if count > Self::MAX_PORTS {
            return Err(format!(
                "the list has {count} ports, and the limit is {}; omit a client's ports to allow all",
                Self::MAX_PORTS
            ));
        }
        Ok(Self(entries))
    }
}

impl AllowedClient {
    /// Parses a client and its ports, which commas separate. Each port or range becomes one entry.
    ///
    /// # Errors
    /// The client or a port is malformed.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        let (party, ports) = split(text);
        let party = party.parse::<Party>().map_err(|error| error.to_string())?;
        let Some(ports) = ports else { return Ok(vec![Self { party, ports: None }]) };
        let mut entries = Vec::new();
        for range in ports.split(',') {
            let range = parse_ports(range.trim()).map_err(|why| {
                format!("{:?} has an invalid port: {why}", format!("{text:.300}"))
            })?;
            entries.push(Self { party: party.clone(), ports: Some(range) });
        }
        Ok(entries)
    }
}

impl fmt::Display for AllowedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.party, self.ports) {
            (party, None) => party.fmt(f),
            (party @ Party::Labelled(..), Some(ports)) => write!(f, "{party}:{ports}"),
            (party, Some(ports)) => {
                write!(f, "{party}:{}", ports.to_string().trim_end_matches("/tcp"))
            }
        }
    }
}

impl ServiceSpec {
    /// All entries of its `allow_from`, with and without ports.
    pub fn allowed_clients(&self) -> Option<ClientList> {
        let entry = |party: &Party, ports| AllowedClient { party: party.clone(), ports };
        let mut entries: BTreeSet<_> =
            self.allow_from.as_ref()?.iter().map(|party| entry(party, None)).collect();
        for (party, ports) in &self.allow_from_ports {
            entries.extend(ports.iter().map(|range| entry(party, Some(*range))));
        }
        Some(ClientList(entries))
    }

    /// Replaces its `allow_from`.
    pub fn set_allowed_clients(&mut self, list: Option<ClientList>) {
        self.allow_from_ports.clear();
        self.allow_from = None;
        let Some(ClientList(entries)) = list else { return };
        let on_all_ports = self.allow_from.insert(BTreeSet::new());
        for AllowedClient { party, ports } in entries {
            match ports {
                Some(range) => self.allow_from_ports.entry(party).or_default().insert(range),
                None => on_all_ports.insert(party),
            };
        }
    }

    /// The number of ports in its `allow_from`.
    pub fn allowed_port_count(&self) -> usize {
        self.allow_from_ports.values().flatten().copied().map(port_count).sum()
    }

    /// Whether `allow_from_ports` is bounded and has no empty range or set, which a rule would take
    /// for all ports.
    pub(super) fn has_valid_allowed_ports(&self) -> bool {
        let is_valid = |ports: &BTreeSet<Exposed>| {
            self.allow_from.is_some()
                && !ports.is_empty()
                && ports.iter().all(|range| (1..=range.last).contains(&range.first))
        };
        self.allow_from_ports.values().all(is_valid)
            && self.allowed_port_count() <= ClientList::MAX_PORTS
    }
}

/// Separates the client from the ports.
fn split(text: &str) -> (&str, Option<&str>) {
    let separated = if text.contains('=') {
        text.rsplit_once(':').filter(|(label, rest)| label.contains('=') && has_protocol(rest))
    } else {
        text.split_once(':')
    };
    separated.map_or((text, None), |(client, ports)| (client, Some(ports)))
}

/// Whether a text looks like ports, one of them with a protocol.
fn has_protocol(text: &str) -> bool {
    let mut names = text.split(',').filter_map(|range| Some(range.split_once('/')?.1.trim()));
    text.starts_with(|first: char| first.is_ascii_digit())
        && names.any(|name| ["tcp", "udp", "sctp"].contains(&name.to_ascii_lowercase().as_str()))
}

fn port_count(range: Exposed) -> usize {
    (range.first..=range.last).len()
}

#[cfg(test)]
mod tests {
    use super::super::{Protocol, is_bounded};
    use super::*;

    fn list(texts: &str) -> ClientList {
        ClientList::parse(texts.split_whitespace()).unwrap()
    }

    fn spec(texts: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::new("db");
        spec.set_allowed_clients(Some(list(texts)));
        spec
    }

    #[test]
    fn entries_have_one_canonical_form() {
        for (text, canonical) in [
            ("Web", "web"),
            ("Web:5432/TCP", "web:5432"),
            ("dns:53,53/udp,8000-8010", "dns:53 dns:53/udp dns:8000-8010"),
            ("*:80", "*:80"),
            ("tier=front:80,53/udp", "tier=front:53/udp tier=front:80/tcp"),
            ("image=redis:7:80/tcp", "image=redis:7:80/tcp"),
        ] {
            assert_eq!(list(text).texts::<Vec<_>>().join(" "), canonical);
            assert_eq!(spec(canonical).allowed_clients(), Some(list(text)));
        }
    }

    #[test]
    fn a_colon_without_a_protocol_is_part_of_a_label() {
        for text in ["image=redis:7", "image=nginx:1.25", "url=http://a/tcp", "a:1/tcp,b=c", "a=:"]
        {
            let spec = spec(text);
            assert_eq!(spec.allow_from, Some([text.parse().unwrap()].into()));
            assert!(spec.allow_from_ports.is_empty(), "{text}");
        }
    }

    #[test]
    fn a_client_with_ports_is_not_among_those_with_all_ports() {
        assert_eq!(spec("web:80 *:81 a=b:82/tcp").allow_from, Some([].into()));
    }

    #[test]
    fn a_malformed_entry_is_explained() {
        for (why, texts) in [
            ("neither a name", &["", ":80", "a b:80", "10.0.0.2:80", "::1", "=a:80/tcp"][..]),
            ("from 1 to 65535", &["a:", "a:0", "a:65536", "a:2-1", "a:80,", "a:1:2", "a=b:0/tcp"]),
            ("at most 256", &["a:1-257"]),
            ("protocol", &["a:1/icmp", "a:1/"]),
        ] {
            for text in texts {
                let error = ClientList::parse([text]).expect_err(text);
                assert!(error.contains(why), "{error}");
            }
        }
        let many = ClientList::parse((0..17).map(|n| format!("c{n}:1-256")));
        assert!(many.unwrap_err().contains("4352 ports"));
    }

    #[test]
    fn a_record_with_empty_or_too_many_ports_is_invalid() {
        let range = |first, last| Exposed { first, last, protocol: Protocol::Tcp };
        assert!(is_bounded(&spec("web:80")));
        assert!(!is_bounded(&ServiceSpec { allow_from: None, ..spec("web:80") }));
        for ports in [vec![], vec![range(2, 1)], vec![range(0, 1)], vec![range(1, 4097)]] {
            let allow_from_ports = [(Party::Everyone, ports.into_iter().collect())].into();
            assert!(!is_bounded(&ServiceSpec { allow_from_ports, ..spec("") }));
        }
    }

    #[test]
    fn only_clients_with_ports_in_both_lists_gain_ports() {
        let merged = list("a:2 b:2 c new:2").with_ports_of(&list("a:1 b c:1 gone:1"));
        assert_eq!(merged, list("a:1,2 b:2 c new:2"));
    }
}
