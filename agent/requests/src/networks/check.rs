//! Validates a network request on its own, without the cluster state.

use std::net::IpAddr;

use api::error::Failure;
use api::names::{check_name, check_network_name};
use api::types::NetworkRequest;
use codes::ErrorCode;
use gossip::{AddressPlan, NetworkBody, Parents};
use ipam::subnet::{gateway, overlap};
use ipnet::IpNet;
use overlay::{BRIDGE, Sharing};

use crate::lists;

/// Checks a request.
///
/// # Errors
/// The first invalid setting.
pub fn check(request: &NetworkRequest) -> Result<(), Failure> {
    check_network_name(&request.name)?;
    if is_reserved(&request.name) {
        return Err(bad(format!("the network name {} is reserved", request.name))
            .hint("choose another name: Docker and overlayd run reserve bridge, host and none. \
                   An existing network of that name works by its id (overlayd network ls); in a Compose file: `external: true` and `name: ID`"));
    }
    // The size is limited because a network's records outlive the network.
    let labels = request.labels.iter();
    let labels: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
    if labels > MAX_BYTES {
        return Err(bad(format!("the labels take {labels} bytes, but the limit is {MAX_BYTES}")));
    }
    if let Some(value) = request.labels.get(api::compose::HOST_BINDING)
        && value.parse::<IpAddr>().is_err()
    {
        let label = api::compose::HOST_BINDING;
        return Err(bad(format!("label {label} must be an IP address, not {value:?}")));
    }
    if request.internal && request.hosts {
        return Err(bad("an internal network cannot be reachable from hosts".into())
            .hint("remove one of the two options"));
    }
    if request.egress.len() > MAX_EGRESS_NODES {
        return Err(bad(format!("a network can have at most {MAX_EGRESS_NODES} egress nodes")));
    }
    if request.internal && !request.egress.is_empty() {
        return Err(bad("an internal network cannot have egress nodes".into())
            .hint("remove one of the two options"));
    }
    check_subnets(request)?;
    check_plan(request)?;
    check_routes(request)?;
    if let Some(list) = &request.allow_to {
        if request.is_physical() {
            return Err(lists::on_physical_network("allow_to", &request.name));
        }
        lists::allow_to(list)?;
    }
    match &request.driver {
        Some(driver) if driver != NetworkBody::OVERLAY => check_physical(request, driver)?,
        _ if request.parent.is_some() || !request.parents.is_empty() => {
            return Err(bad("an overlay network has no parent".into()).hint(DRIVERS));
        }
        _ if request.mode.is_some() => {
            return Err(bad("an overlay network has no mode".into()).hint(DRIVERS));
        }
        _ => {}
    }
    match request.mtu {
        Some(mtu) if !(1280..=65_000).contains(&mtu) => {
            Err(bad(format!("an MTU of {mtu} bytes is not between 1280 and 65000")))
        }
        _ => Ok(()),
    }
}

/// Whether Docker has a built-in network of this name. A stored network may have such a name, but a
/// new one may not.
pub fn is_reserved(name: &str) -> bool {
    api::compose::ENGINE_NETWORKS.contains(&name)
}

/// The address plan to store in the record, without the values that equal the defaults.
pub fn plan(request: &NetworkRequest) -> AddressPlan {
    let usual = |ip: &&IpAddr| request.subnets.iter().any(|net| gateway(*net) == **ip);
    let whole = |range: &IpNet| request.subnets.contains(range);
    AddressPlan {
        gateways: request.gateways.iter().filter(|ip| !usual(ip)).copied().collect(),
        ranges: request.ip_ranges.iter().map(IpNet::trunc).filter(|net| !whole(net)).collect(),
        aux: request.aux_addresses.clone(),
    }
}

/// The parent interfaces of a request, with no name [bound](super::parents::bind) to a node yet.
pub fn parents(request: &NetworkRequest) -> Parents {
    Parents {
        everywhere: request.parent.clone().unwrap_or_default(),
        by_node: request.parents.clone(),
        ids: Default::default(),
    }
}

/// The requested driver.
pub fn driver(request: &NetworkRequest) -> &str {
    request.driver.as_deref().unwrap_or(NetworkBody::OVERLAY)
}

/// The requested mode, or the driver's default.
pub fn mode(request: &NetworkRequest) -> String {
    let asked = request.mode.as_deref().unwrap_or_default();
    let usual = Sharing::ALL.iter().find(|(_, kind, _)| *kind == driver(request));
    match usual {
        Some((.., mode)) if asked.is_empty() => (*mode).to_owned(),
        _ => asked.to_owned(),
    }
}

fn check_subnets(request: &NetworkRequest) -> Result<(), Failure> {
    let mut families = [false; 2];
    for subnet in &request.subnets {
        let (seen, enabled, longest) = match subnet {
            IpNet::V4(_) => (&mut families[0], request.ipv4, 30),
            IpNet::V6(_) => (&mut families[1], request.ipv6, 126),
        };
        if std::mem::replace(seen, true) {
            return Err(bad(format!(
                "{subnet} is a second subnet in the same address family; only one is allowed"
            )));
        }
        if enabled == Some(false) {
            return Err(bad(format!("{subnet} belongs to an address family that is disabled")));
        }
        if subnet.prefix_len() > longest {
            return Err(bad(format!("{subnet} has no room for endpoints"))
                .hint(format!("use a prefix length of {longest} or less")));
        }
        if subnet.network() != subnet.addr() {
            return Err(bad(format!(
                "{subnet} is an address, not a subnet: its host bits are set"
            ))
            .hint(format!("the subnet is {}", subnet.trunc())));
        }
        ipam::subnet::check(*subnet).map_err(|error| bad(error.to_string()))?;
    }
    if request.ipv4 == Some(false) && request.ipv6 == Some(false) {
        return Err(bad("a network needs IPv4, IPv6 or both".into()));
    }
    Ok(())
}

/// Checks that gateways, ranges and auxiliary addresses lie in the requested subnets.
fn check_plan(request: &NetworkRequest) -> Result<(), Failure> {
    let subnet = |address: IpAddr| {
        let is_same_family = |net: &&IpNet| net.addr().is_ipv4() == address.is_ipv4();
        request.subnets.iter().find(is_same_family).ok_or_else(|| {
            bad(format!("{address} is not in any of the given subnets"))
                .hint("specify its subnet with --subnet")
        })
    };
    let outside = |what: String, net: &IpNet| bad(format!("{what} is not in {net}"));
    let mut families = [false; 2];
    for gateway in &request.gateways {
        if std::mem::replace(&mut families[usize::from(gateway.is_ipv6())], true) {
            return Err(bad(format!(
                "{gateway} is a second gateway in the same address family; only one is allowed"
            )));
        }
        let net = subnet(*gateway)?;
        let reserved = [net.network(), net.broadcast()];
        let is_reserved = gateway.is_ipv4() && reserved.contains(gateway);
        if !net.contains(gateway) || is_reserved {
            return Err(outside(format!("the gateway {gateway}"), net));
        }
    }
    let mut families = [false; 2];
    for range in &request.ip_ranges {
        let net = subnet(range.addr())?;
        if std::mem::replace(&mut families[usize::from(range.addr().is_ipv6())], true) {
            return Err(bad(format!(
                "{range} is a second range in the same address family; only one is allowed"
            )));
        }
        if !net.contains(&range.trunc()) {
            return Err(outside(format!("the range {range}"), net));
        }
    }
    let names: usize = request.aux_addresses.keys().map(|name| name.len() + 16).sum();
    if names > MAX_BYTES {
        return Err(bad(format!("too many auxiliary addresses: {}", request.aux_addresses.len())));
    }
    for (name, address) in &request.aux_addresses {
        if name.is_empty() {
            return Err(bad(format!("auxiliary address {address} has no name"))
                .hint("use the form NAME=IP"));
        }
        let net = subnet(*address)?;
        if !net.contains(address) {
            return Err(outside(format!("the address {address} of {name}"), net));
        }
    }
    Ok(())
}

/// Checks the routes through endpoints. A routed range must lie outside the network. It may not be
/// a default route, because replies to other destinations must leave through the host.
fn check_routes(request: &NetworkRequest) -> Result<(), Failure> {
    let names: usize = request.routes.values().map(|name| name.len() + 17).sum();
    if names > MAX_BYTES {
        return Err(bad(format!("too many routes: {}", request.routes.len())));
    }
    if request.isolated && !request.routes.is_empty() {
        return Err(bad("a network cannot have both policies and routes through endpoints".into())
            .hint("remove one of the two options"));
    }
    for (range, name) in &request.routes {
        check_name("an endpoint", name)?;
        if *range != range.trunc() {
            return Err(bad(format!("{range} is an address, not a range: its host bits are set"))
                .hint(format!("the range is {}", range.trunc())));
        }
        if let Err(error) = ipam::subnet::check_range(*range) {
            return Err(bad(format!("cannot route {range} through an endpoint: {error}")));
        }
        if let Some(own) = request.subnets.iter().find(|own| overlap(**own, *range)) {
            return Err(bad(format!("route {range} overlaps the network's own subnet {own}")));
        }
    }
    Ok(())
}

fn check_physical(request: &NetworkRequest, driver: &str) -> Result<(), Failure> {
    let modes: Vec<_> = Sharing::ALL.iter().filter(|(_, kind, _)| *kind == driver).collect();
    if modes.is_empty() {
        return Err(bad(format!("unknown driver {driver:?}")).hint(DRIVERS));
    }
    if let Some(mode) = &request.mode
        && Sharing::named(driver, mode).is_none()
    {
        let modes: Vec<_> = modes.iter().map(|(.., mode)| *mode).collect();
        let refusal = bad(format!("{driver} has no mode {mode:?}"));
        return Err(if driver == BRIDGE { refusal } else { refusal.hint(modes.join(", ")) });
    }
    let parents = request.parent.iter().chain(request.parents.values());
    let bytes: usize = request.parents.iter().map(|(node, of)| node.len() + of.len()).sum();
    if bytes > MAX_BYTES {
        return Err(bad(format!(
            "the parent interfaces take {bytes} bytes, but the limit is {MAX_BYTES}"
        )));
    }
    for parent in parents.clone() {
        let is_name = |byte: u8| byte.is_ascii_graphic() && byte != b'/';
        if !(1..=15).contains(&parent.len()) || !parent.bytes().all(is_name) {
            return Err(bad(format!("{parent:?} is not a valid interface name")));
        }
    }
    if parents.clone().count() == 0 && driver == BRIDGE {
        return Err(bad(
            "a bridge network needs the name of an existing bridge on the hosts".into()
        )
        .hint("add -o parent=br0, or create an overlay network without -d"));
    }
    if parents.count() == 0 {
        return Err(bad(format!("a {driver} network needs a parent interface on the hosts"))
            .hint("add -o parent=eth0; for a host with a different interface, add --parent NODE=INTERFACE"));
    }
    if request.subnets.is_empty() {
        let refusal = bad(format!("a {driver} network needs the subnet of the physical network"));
        return Err(refusal.hint(WHICH_SUBNET));
    }
    let unfit = [
        (request.encrypted == Some(true), "encrypted", "its frames are not tunnelled"),
        (request.isolated, "isolated", "traffic between its endpoints bypasses the hosts' filters"),
        (
            request.multicast,
            "configured for multicast",
            "the physical network already forwards multicast",
        ),
        (request.hosts, "extended to all hosts", "hosts attach to the physical network directly"),
        (
            !request.routes.is_empty(),
            "given routes",
            "the physical network's routers do the routing",
        ),
        (
            !request.egress.is_empty(),
            "given egress nodes",
            "its endpoints use their own addresses on the physical network",
        ),
    ];
    match unfit.iter().find(|(is_asked, ..)| *is_asked) {
        Some((_, what, why)) => Err(bad(format!("a {driver} network cannot be {what}: {why}"))),
        None => Ok(()),
    }
}

fn bad(message: String) -> Failure {
    Failure::bad_request(ErrorCode::BadRequest, message)
}

/// The generic hint for a physical network without a subnet. The agent may be able to name the
/// subnet instead.
pub const WHICH_SUBNET: &str = "--subnet CIDR";
/// The maximum number of egress nodes of a network.
const MAX_EGRESS_NODES: usize = 8;
/// The limit on the total size of a network's labels. The same limit applies separately to its
/// parents, its routes and its auxiliary addresses.
const MAX_BYTES: usize = 4 * 1024;
const DRIVERS: &str = "use -d overlay for a tunnelled network, or -d bridge, -d macvlan or -d ipvlan for a physical network that the hosts are attached to";

#[cfg(test)]
mod tests {
    use super::*;

    fn request(subnets: &[&str]) -> NetworkRequest {
        let subnets = subnets.iter().map(|s| s.parse().expect("a subnet")).collect();
        NetworkRequest { name: "app".into(), subnets, ..NetworkRequest::default() }
    }

    fn reason(request: &NetworkRequest) -> String {
        check(request).expect_err("bad").to_string()
    }

    #[test]
    fn bad_requests_are_refused_with_their_reason() {
        assert!(check(&request(&["10.1.0.0/24", "fd00::/64"])).is_ok());
        assert!(reason(&request(&["10.1.0.1/24"])).contains("is an address"));
        assert!(reason(&request(&["10.1.0.0/31"])).contains("no room"));
        assert!(reason(&request(&["10.1.0.0/24", "10.2.0.0/24"])).contains("second subnet"));
        assert!(reason(&request(&["224.0.0.0/24"])).contains("cannot be given"));
        assert!(reason(&request(&["fe80::/64"])).contains("cannot be given"));
        let off = NetworkRequest { ipv4: Some(false), ipv6: Some(false), ..request(&[]) };
        assert!(reason(&off).contains("IPv4, IPv6 or both"));
    }

    #[test]
    fn gateways_ranges_and_reserved_addresses_are_of_the_subnets() {
        let with = |gateways: &[&str], ranges: &[&str], aux: &[&str]| NetworkRequest {
            gateways: gateways.iter().map(|ip| ip.parse().expect("an address")).collect(),
            ip_ranges: ranges.iter().map(|net| net.parse().expect("a range")).collect(),
            aux_addresses: aux
                .iter()
                .map(|ip| ((*ip).into(), ip.parse().expect("an address")))
                .collect(),
            ..request(&["10.1.0.0/24", "fd00::/64"])
        };
        assert!(
            check(&with(&["10.1.0.254", "fd00::9"], &["10.1.0.64/26"], &["10.1.0.70"])).is_ok()
        );
        for (wrong, why) in [
            (with(&["10.1.1.1"], &[], &[]), "is not in 10.1.0.0/24"),
            (with(&["10.1.0.255"], &[], &[]), "is not in 10.1.0.0/24"),
            (with(&["fe80::1"], &[], &[]), "is not in fd00::/64"),
            (with(&["10.1.0.1", "10.1.0.2"], &[], &[]), "second gateway"),
            (with(&[], &["10.1.0.0/23"], &[]), "is not in 10.1.0.0/24"),
            (with(&[], &["10.1.0.0/25", "10.1.0.128/25"], &[]), "second range"),
            (with(&[], &[], &["10.2.0.1"]), "is not in 10.1.0.0/24"),
        ] {
            assert!(reason(&wrong).contains(why), "{}", reason(&wrong));
        }
        let unknown = NetworkRequest { gateways: vec![[10, 1, 0, 1].into()], ..request(&[]) };
        assert!(reason(&unknown).contains("not in any of the given subnets"));
    }

    #[test]
    fn physical_networks_need_a_parent_and_a_subnet_and_have_no_tunnels() {
        let lan = NetworkRequest {
            driver: Some("macvlan".into()),
            parent: Some("eth0".into()),
            ..request(&["10.1.0.0/24"])
        };
        assert!(check(&lan).is_ok());
        assert_eq!(mode(&lan), "bridge");
        let with = |change: fn(&mut NetworkRequest)| {
            let mut changed = lan.clone();
            change(&mut changed);
            reason(&changed)
        };
        assert!(with(|lan| lan.parent = None).contains("needs a parent interface"));
        assert!(
            with(|lan| lan.parent = Some("a name that is long".into()))
                .contains("not a valid interface")
        );
        assert!(with(|lan| lan.subnets.clear()).contains("needs the subnet"));
        assert!(with(|lan| lan.mode = Some("l2".into())).contains("no mode"));
        assert!(with(|lan| lan.driver = Some("weave".into())).contains("unknown driver"));
        let mut on_a_bridge = NetworkRequest { driver: Some("bridge".into()), ..lan.clone() };
        assert!(check(&on_a_bridge).is_ok() && mode(&on_a_bridge).is_empty());
        on_a_bridge.parent = None;
        assert!(reason(&on_a_bridge).contains("an existing bridge"));
        assert!(with(|lan| lan.driver = None).contains("has no parent"));
        assert!(with(|lan| lan.encrypted = Some(true)).contains("cannot be encrypted"));
        assert!(with(|lan| lan.isolated = true).contains("cannot be isolated"));
    }
}
