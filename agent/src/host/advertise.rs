//! Chooses the underlay addresses that this host advertises to its peers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use config::{Advertise, AdvertiseHost, AdvertisedPlace};
use gossip::Family;
use gossip::net::source_toward;
use serde::{Deserialize, Serialize};

use super::interfaces;

/// Resolves the configured addresses and interfaces to at least one distinct socket address. A
/// missing interface is skipped if another entry resolves. An interface yields an address of
/// `family`, if that is known, and otherwise prefers IPv4.
///
/// # Errors
/// No entry resolves to a usable address, or the addresses mix IPv4 and IPv6.
pub(crate) fn resolve(
    given: &Advertise,
    family: Option<Family>,
    default_port: u16,
) -> Result<Vec<SocketAddr>, AdvertiseError> {
    let mut found = Vec::new();
    let mut missing = None;
    for place in &given.0 {
        match address_of(place, family, default_port) {
            Ok(address) if found.contains(&address) => {}
            Ok(address) => found.push(address),
            Err(error) => missing = missing.or(Some(error)),
        }
    }
    let families = found.iter().map(SocketAddr::is_ipv4);
    match (found.first(), missing) {
        (None, Some(missing)) => Err(missing),
        // A loopback address is allowed only on its own, for trials on a single host.
        (Some(_), _) if found.len() > 1 && found.iter().any(|at| at.ip().is_loopback()) => {
            Err(AdvertiseError::Loopback)
        }
        (Some(first), _) if !families.clone().all(|is_v4| is_v4 == first.is_ipv4()) => {
            Err(AdvertiseError::Families)
        }
        _ => Ok(found),
    }
}

fn address_of(
    place: &AdvertisedPlace,
    family: Option<Family>,
    default_port: u16,
) -> Result<SocketAddr, AdvertiseError> {
    let address = match &place.host {
        AdvertiseHost::Ip(address) => *address,
        AdvertiseHost::Interface(name) => interface_address(name, family)?,
    };
    Ok(SocketAddr::new(address, place.port.unwrap_or(default_port)))
}

/// The source address of the default route, or else the only global address. It is the default for
/// the first host.
///
/// # Errors
/// Neither exists. The error lists the candidates.
pub(crate) fn alone(port: u16) -> Result<SocketAddr, AdvertiseError> {
    if let Some(address) = SOMEWHERE.into_iter().find_map(|to| source_toward(to).ok()) {
        return Ok(SocketAddr::new(address, port));
    }
    let candidates: Vec<_> = addresses()?.into_iter().map(|(_, address)| address).collect();
    let v4: Vec<_> = candidates.iter().filter(|address| address.is_ipv4()).collect();
    match (v4.as_slice(), candidates.as_slice()) {
        ([only], _) => Ok(SocketAddr::new(**only, port)),
        ([], [only]) => Ok(SocketAddr::new(*only, port)),
        _ => Err(AdvertiseError::Ambiguous { candidates }),
    }
}

/// The interface on which this host's address was first detected, and the last address of that
/// interface that the host advertised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    interface: String,
    address: IpAddr,
}

impl Origin {
    /// The origin to save when `address` is advertised. An address on another interface is only a
    /// fallback, so the origin then remains `before`.
    pub(crate) fn after(before: Option<Self>, address: IpAddr) -> Option<Self> {
        let holder = addresses().ok().into_iter().flatten().find(|(_, own)| *own == address);
        let current = holder.map(|(interface, address)| Self { interface, address });
        current
            .filter(|current| {
                before.as_ref().is_none_or(|before| before.interface == current.interface)
            })
            .or(before)
    }
}

/// The default address after a restart: `before` if this host still has it, or else the source
/// address toward `peer` or of the default route. The `origin` is preferred once it is available
/// again, for example after a VPN has connected late. No other address is chosen, because at boot
/// the right one may still appear.
///
/// # Errors
/// None of these exists. The error lists the candidates.
pub(crate) fn after_restart(
    before: Option<IpAddr>,
    origin: Option<&Origin>,
    peer: Option<SocketAddr>,
    port: u16,
) -> Result<SocketAddr, AdvertiseError> {
    let own = addresses()?;
    match choose_again(&own, before, origin, peer, |to| source_toward(to).ok()) {
        Some(address) => Ok(SocketAddr::new(address, port)),
        None => {
            let candidates = own.into_iter().map(|(_, address)| address).collect();
            Err(AdvertiseError::Ambiguous { candidates })
        }
    }
}

fn choose_again(
    own: &[(String, IpAddr)],
    before: Option<IpAddr>,
    origin: Option<&Origin>,
    peer: Option<SocketAddr>,
    source_toward: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> Option<IpAddr> {
    // IPv6 autoconfiguration often finishes before DHCP, but a cluster's IP family is fixed.
    let fits = |address: &IpAddr| before.is_none_or(|before| before.is_ipv4() == address.is_ipv4());
    let toward_peer = peer.and_then(&source_toward).filter(fits);
    let at_origin = origin.and_then(|origin| {
        let is_there = |address: &IpAddr| own.contains(&(origin.interface.clone(), *address));
        [before, Some(origin.address), toward_peer].into_iter().flatten().find(is_there)
    });
    at_origin
        .or(before.filter(|before| own.iter().any(|(_, address)| address == before)))
        .or(toward_peer)
        .or_else(|| SOMEWHERE.into_iter().filter_map(source_toward).find(fits))
}

/// Why no underlay address was found.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdvertiseError {
    /// The interface does not exist or has no global address.
    #[error("interface {name} does not exist here or has no usable global address")]
    Interface {
        /// The interface's name.
        name: String,
    },
    /// A loopback address is listed beside others.
    #[error(
        "a loopback address cannot be advertised together with other addresses: peers would connect to themselves"
    )]
    Loopback,
    /// The addresses mix IPv4 and IPv6.
    #[error("the addresses mix IPv4 and IPv6, but a cluster's underlay uses one IP family")]
    Families,
    /// No default route, and none or several global addresses.
    #[error("there is no default route to choose an address by; candidates: {}", List(candidates))]
    Ambiguous {
        /// The global addresses.
        candidates: Vec<IpAddr>,
    },
    /// The kernel does not list its addresses.
    #[error("cannot list this host's addresses")]
    List(#[from] std::io::Error),
}

struct List<'a>(&'a [IpAddr]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        let texts: Vec<_> = self.0.iter().map(IpAddr::to_string).collect();
        f.write_str(&texts.join(", "))
    }
}

fn interface_address(name: &str, family: Option<Family>) -> Result<IpAddr, AdvertiseError> {
    let own = addresses()?.into_iter().filter(|(interface, _)| interface == name);
    let own: Vec<_> = own.map(|(_, address)| address).collect();
    let first_of = |v4: bool| own.iter().copied().find(|address| address.is_ipv4() == v4);
    let found = match family {
        Some(family) => first_of(family == Family::V4),
        None => first_of(true).or_else(|| first_of(false)),
    };
    found.ok_or_else(|| AdvertiseError::Interface { name: name.to_owned() })
}

/// Whether this host has no global address in the IP family of `address`.
pub(crate) fn lacks_family_of(address: IpAddr) -> bool {
    addresses().is_ok_and(|own| own.iter().all(|(_, own)| own.is_ipv4() != address.is_ipv4()))
}

/// This host's global addresses and their interfaces, except overlayd's own.
fn addresses() -> Result<Vec<(String, IpAddr)>, AdvertiseError> {
    let all = interfaces::addresses()?.into_iter().map(|(link, net)| (link, net.addr()));
    Ok(all.filter(|(link, address)| is_global(*address) && !link.starts_with("ov-")).collect())
}

fn is_global(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(a) => !a.is_loopback() && !a.is_link_local() && !a.is_unspecified(),
        IpAddr::V6(a) => !a.is_loopback() && !a.is_unicast_link_local() && !a.is_unspecified(),
    }
}

/// Addresses that only a default route matches (RFC 5737 TEST-NET-2, RFC 9637). Nothing is sent to
/// them.
const SOMEWHERE: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 9),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1)), 9),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_that_is_not_there_is_named() {
        let missing = resolve(&"ovt-none".parse().expect("well formed"), None, 1);
        let error = missing.expect_err("no such interface").to_string();
        assert!(error.contains("ovt-none"), "{error}");
    }

    #[test]
    fn a_lost_address_is_replaced_by_the_source_address_toward_a_peer() {
        let peer = "127.0.0.1:9".parse().expect("an address");
        // A documentation address (RFC 5737), which no host has.
        let gone = "203.0.113.9".parse().expect("an address");
        let found = after_restart(Some(gone), None, Some(peer), 5).expect("lo is up");
        assert_eq!(found.to_string(), "127.0.0.1:5");
        for (_, held) in addresses().expect("a list") {
            let found = after_restart(Some(held), None, Some(peer), 5).expect("it is here");
            assert_eq!(found.ip(), held);
        }
    }

    #[test]
    fn host_returns_to_its_original_interface() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        let (lan, vpn, new_vpn) = (ip("192.0.2.1"), ip("10.8.0.1"), ip("10.8.0.7"));
        let origin = Origin { interface: "vpn0".into(), address: vpn };
        let choose = |on_vpn: Option<IpAddr>, before, source| {
            let mut own = vec![("eth0".to_owned(), lan)];
            own.extend(on_vpn.map(|address| ("vpn0".to_owned(), address)));
            let peer = Some(SocketAddr::new(ip("10.8.0.2"), 1));
            choose_again(&own, Some(before), Some(&origin), peer, |_| Some(source))
        };
        assert_eq!(choose(None, vpn, lan), Some(lan));
        assert_eq!(choose(Some(vpn), lan, lan), Some(vpn));
        assert_eq!(choose(Some(new_vpn), lan, new_vpn), Some(new_vpn));
        assert_eq!(choose(Some(new_vpn), lan, lan), Some(lan), "it is not the path to the peers");
        assert_eq!(choose(None, vpn, ip("2001:db8::1")), None, "the IP family is fixed");
    }
}
