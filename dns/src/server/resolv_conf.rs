//! Reads the host's DNS servers from `resolv.conf`, as glibc does. No content is an error: lines
//! that cannot be understood are skipped, and the default server is the local host.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;

use nix::net::if_::if_nametoindex;
use tracing::debug;

use crate::zone::Upstreams;

/// The parts of a `resolv.conf` that matter for forwarding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvConf {
    /// The servers, in order. There is at least one.
    pub servers: Vec<SocketAddr>,
    pub(super) options: Options,
}

/// How the servers are queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Options {
    /// Whether to use EDNS even if the client does not (`edns0`).
    pub(super) edns: bool,
    /// Whether to skip UDP (`use-vc`).
    pub(super) tcp_only: bool,
}

impl ResolvConf {
    /// The host's file.
    pub(super) const PATH: &str = "/etc/resolv.conf";

    /// The configured upstreams, or the servers in the file at `path` if there are none.
    pub(super) fn for_upstreams(upstreams: &Upstreams, path: &Path) -> Self {
        if upstreams.servers.is_empty() {
            return Self::read(path);
        }
        let options = Options { edns: true, tcp_only: false };
        Self { servers: upstreams.servers.clone(), options }
    }

    /// The servers that can be queried.
    pub(super) fn usable_servers(&self) -> impl Iterator<Item = SocketAddr> {
        self.servers.iter().copied().filter(|server| server.ip() != OURSELVES)
    }

    /// Reads a file. A missing or unreadable file is treated as empty.
    pub fn read(path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes));
        if let Err(error) = read {
            debug!(file = %path.display(), %error, "cannot read the list of DNS servers");
        }
        Self::parse(&bytes)
    }

    fn parse(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let mut servers = name_servers(text.split('\n'));
        if servers.is_empty() {
            // glibc skips a line with indentation, a carriage return or an attached comment. Other
            // resolvers accept some of these, so such lines serve as a last resort.
            let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']);
            servers = name_servers(lines.filter_map(|line| line.trim().split(['#', ';']).next()));
            servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        let has = |option: &str| {
            text.lines()
                .flat_map(|line| values(line, "options"))
                .any(|word| word.starts_with(option))
        };
        Self { servers, options: Options { edns: has("edns0"), tcp_only: has("use-vc") } }
    }
}

/// The words after `keyword`, if the line starts with it.
fn values<'a>(line: &'a str, keyword: &str) -> Vec<&'a str> {
    let mut words = line.split([' ', '\t', '\0']);
    if words.next() == Some(keyword) {
        words.filter(|word| !word.is_empty()).collect()
    } else {
        Vec::new()
    }
}

fn name_servers<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<SocketAddr> {
    lines.filter_map(|line| server(values(line, "nameserver").first()?)).take(MAX_SERVERS).collect()
}

/// Parses a server's address. An unspecified address means the local host.
fn server(text: &str) -> Option<SocketAddr> {
    if let Some(ip) = ipv4(text) {
        return Some((if ip.is_unspecified() { Ipv4Addr::LOCALHOST } else { ip }, PORT).into());
    }
    let (ip, zone) = text.split_once('%').unwrap_or((text, "0"));
    let ip: Ipv6Addr = ip.parse().ok()?;
    if let Some(ip) = ip.to_ipv4_mapped() {
        return Some((ip, PORT).into());
    }
    let ip = if ip.is_unspecified() { Ipv6Addr::LOCALHOST } else { ip };
    let scope: u32 = zone.parse().unwrap_or_else(|_| if_nametoindex(zone).unwrap_or(0));
    Some(SocketAddrV6::new(ip, PORT, 0, scope).into())
}

/// Parses the forms of `inet_aton(3)`: up to four decimal, octal or hexadecimal numbers, of which
/// the last fills the remaining bytes.
fn ipv4(text: &str) -> Option<Ipv4Addr> {
    let number = |part: &str| match part.as_bytes() {
        [b'0', b'x' | b'X', ..] => u32::from_str_radix(&part[2..], 16).ok(),
        [b'0', ..] => u32::from_str_radix(part, 8).ok(),
        [b'1'..=b'9', ..] => part.parse().ok(),
        _ => None,
    };
    let numbers: Vec<u32> = text.split('.').map(number).collect::<Option<_>>()?;
    let (last, leading) = numbers.split_last().filter(|_| numbers.len() <= 4)?;
    let mut octets = last.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(leading) {
        *octet = u8::try_from(*number).ok().filter(|_| *octet == 0)?;
    }
    Some(octets.into())
}

/// The DNS server address in every sandbox. Forwarding to it would loop.
const OURSELVES: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const PORT: u16 = 53;
const MAX_BYTES: u64 = 1 << 20;
/// The most servers that are read. glibc and Docker use three.
const MAX_SERVERS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(text: impl AsRef<[u8]>) -> Vec<String> {
        ResolvConf::parse(text.as_ref()).servers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn odd_lines_do_not_hide_a_server() {
        let text = b"search .corp ~. a\\032b\ndomain (none)\n# caf\xe9\nlookup file bind\n\
            options ndots:x timeout:\nsortlist ?\nnameserver\nnameserver dns.example\n\
            nameserver 1.2.3.256\nnameserver 1.2.3.4.0\nnameserver 192.0.2.9:53\n \
            nameserver 192.0.2.9\n;nameserver 192.0.2.9\nnameserver\t 192.0.2.1 192.0.2.9 # \xff";
        assert_eq!(servers(text), ["192.0.2.1:53"]);
    }

    #[test]
    fn every_address_form_of_glibc_is_understood() {
        for (text, expected) in [
            ("192.0.513", "192.0.2.1:53"),
            ("0xC0.000.2.010", "192.0.2.8:53"),
            ("3221225985", "192.0.2.1:53"),
            ("::ffff:192.0.2.1", "192.0.2.1:53"),
            ("0.0.0.0", "127.0.0.1:53"),
            ("fe80::1%lo", "[fe80::1%1]:53"),
            ("fe80::1%7", "[fe80::1%7]:53"),
            ("fd00::1%no-such-link", "[fd00::1]:53"),
        ] {
            assert_eq!(servers(format!("nameserver {text}\n")), [expected]);
        }
    }

    #[test]
    fn sloppy_lines_and_the_local_host_are_the_last_resort() {
        assert_eq!(servers("search lan\n"), ["127.0.0.1:53"]);
        for text in ["\u{feff}nameserver 192.0.2.1\r\n", "  nameserver 192.0.2.1#office"] {
            assert_eq!(servers(text), ["192.0.2.1:53", "127.0.0.1:53"]);
        }
    }

    #[test]
    fn options_accumulate() {
        let options = ResolvConf::parse(b"options odd edns0\noptions use-vc").options;
        assert_eq!(options, Options { edns: true, tcp_only: true });
        assert!(!ResolvConf::parse(b"#options use-vc").options.tcp_only);
    }
}
