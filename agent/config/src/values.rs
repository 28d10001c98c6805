//! Types and parsers for structured settings. The doc comments of `ValueEnum` variants are `--help`
//! text.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use api::secret::{has_token, redact};
use gossip::NodeFacts;

use crate::text::unquote;

/// A value that does not have the expected syntax.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{:?} is not {expected}", redact(text))]
pub struct ParseValueError {
    text: String,
    expected: &'static str,
}

/// Where to listen: `IP[:port]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listen {
    /// The address.
    pub ip: IpAddr,
    /// The port, if not `ports.gossip`.
    pub port: Option<u16>,
}

impl FromStr for Listen {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let (ip, port) = ip_and_port(text).ok_or(ParseValueError {
            text: text.to_owned(),
            expected: "IP[:port], such as 192.0.2.1 or 0.0.0.0:7947",
        })?;
        Ok(Self { ip, port })
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        AdvertisedPlace { host: AdvertiseHost::Ip(self.ip), port: self.port }.fmt(f)
    }
}

/// The address of the host's DNS server: `IP[:port]`, port 53 by default, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DnsListen(pub(super) Option<SocketAddr>);

impl FromStr for DnsListen {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        if is_none(text) {
            return Ok(Self(None));
        }
        let expected = "an address of this host, IP[:port], or none";
        let known = ip_and_port(text).filter(|(ip, _)| !ip.is_unspecified());
        let (ip, port) = known.ok_or(ParseValueError { text: text.to_owned(), expected })?;
        Ok(Self(Some(SocketAddr::new(ip, port.unwrap_or(53)))))
    }
}

/// The addresses to advertise to peers: a comma-separated list of `IP|IFACE[:port]`, in order of
/// preference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise(pub Vec<AdvertisedPlace>);

impl FromStr for Advertise {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let places = text.split(',').map(|place| place.trim().parse());
        let places: Vec<AdvertisedPlace> = places.collect::<Result<_, _>>()?;
        if places.len() > 1 + NodeFacts::MAX_OTHERS {
            Err(ParseValueError {
                text: text.to_owned(),
                expected: "a list of at most four addresses or interfaces",
            })
        } else {
            Ok(Self(places))
        }
    }
}

impl fmt::Display for Advertise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let places: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&places.join(","))
    }
}

/// One entry of an [`Advertise`]. An interface's address is looked up at each start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedPlace {
    /// The address or interface.
    pub host: AdvertiseHost,
    /// The port, if not the one that gossip listens on.
    pub port: Option<u16>,
}

/// The first part of an [`AdvertisedPlace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdvertiseHost {
    /// This address.
    Ip(IpAddr),
    /// The address of this interface.
    Interface(String),
}

impl FromStr for AdvertisedPlace {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        if let Some((ip, port)) = ip_and_port(text) {
            return Ok(Self { host: AdvertiseHost::Ip(ip), port });
        }
        let malformed = || ParseValueError {
            text: text.to_owned(),
            expected: "IP[:port] or INTERFACE[:port], such as 192.0.2.1 or eth0",
        };
        let (name, port) = match text.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().map_err(|_| malformed())?)),
            None => (text, None),
        };
        let fits = (1..=15).contains(&name.len());
        // Do not mistake a mistyped IPv4 address for an interface name.
        let address_like = name.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        if !fits || address_like || name.contains(|c: char| c == '/' || c.is_whitespace()) {
            return Err(malformed());
        }
        Ok(Self { host: AdvertiseHost::Interface(name.to_owned()), port })
    }
}

impl fmt::Display for AdvertisedPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (AdvertiseHost::Ip(ip), Some(port)) => SocketAddr::new(*ip, port).fmt(f),
            (AdvertiseHost::Ip(ip), None) => ip.fmt(f),
            (AdvertiseHost::Interface(name), Some(port)) => write!(f, "{name}:{port}"),
            (AdvertiseHost::Interface(name), None) => f.write_str(name),
        }
    }
}

/// The log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// How to treat host firewalls that drop overlayd's traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Firewall {
    /// Add marked accept rules at the extension points that each firewall documents.
    #[default]
    Integrate,
    /// Add no rules and remove those added earlier; `overlayd status` names the chain that drops.
    Leave,
}

/// The WireGuard implementation. Both are compatible on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Wireguard {
    /// Use the kernel's WireGuard if it is available, otherwise the userspace one.
    #[default]
    Auto,
    /// Use the kernel's WireGuard.
    Kernel,
    /// Use overlayd's userspace WireGuard, which runs in the keeper process.
    Userspace,
}

/// Whether traffic between endpoints uses the eBPF fast path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FastPath {
    /// Use it where the host allows.
    #[default]
    Auto,
    /// Like `Auto`, and report a problem where the host does not allow it.
    On,
    /// Load no programs, and remove those of an earlier run.
    Off,
}

impl FastPath {
    /// The value as it is written in the configuration file.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::On => "on",
            Self::Off => "off",
        }
    }
}

impl FromStr for FastPath {
    type Err = ParseValueError;

    /// Also accepts booleans, because YAML 1.1 tools rewrite `on` as `true`.
    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        match boolean(text) {
            Ok(true) => Ok(Self::On),
            Ok(false) => Ok(Self::Off),
            Err(_) if text.eq_ignore_ascii_case("auto") => Ok(Self::Auto),
            Err(error) => Err(ParseValueError { expected: "auto, on or off", ..error }),
        }
    }
}

macro_rules! choices_from_str {
    ($($name:ty: $expected:literal),* $(,)?) => {$(
        impl FromStr for $name {
            type Err = ParseValueError;

            fn from_str(text: &str) -> Result<Self, ParseValueError> {
                <Self as clap::ValueEnum>::from_str(text, true)
                    .map_err(|_| ParseValueError { text: text.to_owned(), expected: $expected })
            }
        }
    )*};
}

choices_from_str!(
    LogFormat: "text or json",
    Firewall: "integrate or leave",
    Wireguard: "auto, kernel or userspace",
);

/// An upstream DNS server: `IP[:port]`, port 53 by default.
pub(super) struct Upstream(pub(super) SocketAddr);

impl FromStr for Upstream {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let (ip, port) = ip_and_port(text).ok_or(ParseValueError {
            text: text.to_owned(),
            expected: "IP[:port], such as 192.0.2.53",
        })?;
        Ok(Self(SocketAddr::new(ip, port.unwrap_or(53))))
    }
}

/// A duration in whole seconds, written as a number of seconds or with units, such as `90s` or
/// `1h30m`.
pub(super) struct Seconds(pub(super) u32);

impl FromStr for Seconds {
    type Err = ParseValueError;

    fn from_str(text: &str) -> Result<Self, ParseValueError> {
        let with_units = || {
            // Accept units in either case, but reject `M`: humantime reads it as months, although
            // it is more likely a mistyped `m`.
            let duration = humantime::parse_duration(&text.to_lowercase())
                .ok()
                .filter(|_| !text.contains('M'))?;
            u32::try_from(duration.as_secs()).ok().filter(|_| duration.subsec_nanos() == 0)
        };
        let seconds = integer(text).or_else(with_units);
        let expected = "a whole number of seconds below 2^32, such as 30, 30s or 1h30m";
        seconds.map(Self).ok_or(ParseValueError { text: text.to_owned(), expected })
    }
}

/// A UDP port.
pub(crate) fn port(text: &str) -> Result<u16, ParseValueError> {
    let number = integer(text.to_ascii_lowercase().trim_end_matches("/udp"));
    let port = number.and_then(|number| number.try_into().ok());
    port.ok_or(ParseValueError { text: text.to_owned(), expected: "a UDP port number up to 65535" })
}

/// A boolean, as YAML 1.1 or a shell script writes it.
pub(crate) fn boolean(text: &str) -> Result<bool, ParseValueError> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "1" | "enabled" => Ok(true),
        "false" | "no" | "n" | "off" | "0" | "disabled" => Ok(false),
        _ => Err(ParseValueError { text: text.to_owned(), expected: "true or false" }),
    }
}

/// Whether a value turns its setting off.
pub(crate) fn is_none(text: &str) -> bool {
    text.eq_ignore_ascii_case("none") || boolean(text) == Ok(false)
}

/// Where to serve HTTP, if anywhere.
pub(crate) fn http_listen(text: &str) -> Result<Option<SocketAddr>, ParseValueError> {
    if is_none(text) { Ok(None) } else { socket_address(text).map(Some) }
}

/// `IP:PORT`, `localhost:PORT`, or `:PORT` for all addresses, as in Prometheus exporters.
pub(crate) fn socket_address(text: &str) -> Result<SocketAddr, ParseValueError> {
    let address = match text.rsplit_once(':') {
        Some(("", port)) => format!("0.0.0.0:{port}").parse(),
        Some(("localhost", port)) => format!("127.0.0.1:{port}").parse(),
        _ => text.parse(),
    };
    let expected = "IP:PORT, such as 127.0.0.1:9947 or 0.0.0.0:9947";
    address.map_err(|_| ParseValueError { text: text.to_owned(), expected })
}

/// The members to join through. A token is rejected, because peers are logged and looked up in DNS.
pub(crate) fn peers(text: &str) -> Result<Vec<String>, ParseValueError> {
    if has_token(text) {
        let expected = "a list of HOST[:PORT]; a token belongs in the token file or OVERLAYD_TOKEN";
        return Err(ParseValueError { text: text.to_owned(), expected });
    }
    Ok(items(text).filter(|peer| !peer.eq_ignore_ascii_case("none")).map(str::to_owned).collect())
}

/// The items of a list that is separated by commas or white space, or is written as in JSON.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> {
    let text = unquote(text);
    let inside = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    // In `[::1]:53,[::2]` the brackets belong to the addresses.
    let inside = inside.filter(|inside| inside.find('[') <= inside.find(']'));
    let inside = inside.filter(|inside| inside.contains('[') == inside.contains(']'));
    let items = inside.unwrap_or(text).split(|c: char| c == ',' || c == ';' || c.is_whitespace());
    items.map(unquote).filter(|item| !item.is_empty())
}

/// A decimal integer, or one in any YAML notation, such as `0x10`.
fn integer(text: &str) -> Option<u32> {
    text.parse().ok().or_else(|| serde_saphyr::from_str(text).ok())
}

/// `IP`, `[IPv6]`, `IPv4:port` or `[IPv6]:port`.
fn ip_and_port(text: &str) -> Option<(IpAddr, Option<u16>)> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = bare.unwrap_or(text).parse() {
        return Some((ip, None));
    }
    let address: SocketAddr = text.parse().ok()?;
    Some((address.ip(), Some(address.port())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_prints_as_it_is_written() {
        for text in [
            "192.0.2.1",
            "192.0.2.1:7947",
            "2001:db8::1",
            "[2001:db8::1]:1",
            "eth0",
            "eth0.5:65535",
        ] {
            assert_eq!(text.parse::<Advertise>().expect(text).to_string(), text);
        }
    }

    #[test]
    fn invalid_advertise_values_are_rejected() {
        for text in
            ["", "eth0:", "eth0:65536", "192.0.2", "192.0.2.300", "a b", "sixteen-bytes-nam"]
        {
            assert!(text.parse::<Advertise>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_listen_address_is_an_address() {
        assert_eq!("[::]:5".parse::<Listen>().expect("an address").to_string(), "[::]:5");
        assert!("eth0".parse::<Listen>().is_err());
    }
}
