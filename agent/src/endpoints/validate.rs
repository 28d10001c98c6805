//! Validates attach requests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use api::error::Failure;
use api::names::{check_name, check_service_name};
use api::types::AttachRequest;
use codes::ErrorCode;
use desired::local::Places;
use desired::{conflicts, macs};
use gossip::{ClusterState, EndpointId, MacAddr, Network, NetworkId, NodeId, Tag};
use keeper::process::{Process, ProcessExt};
use loadbalancer::PLACEHOLDER_MAC;
use requests::names::place;

use crate::cluster::joined::Joined;
use crate::state::Agent;

/// The path of the namespace, and the process whose exit detaches the endpoint.
pub(super) fn sandbox_source(
    request: &AttachRequest,
) -> Result<(PathBuf, Option<Process>), Failure> {
    match (request.pid, &request.netns) {
        (Some(pid), None) => {
            let process = Process::watchable(pid).map_err(|error| {
                Failure::not_found(ErrorCode::NoProcess, format!("process {pid} not found"))
                    .because(&error)
            })?;
            Ok((PathBuf::from(format!("/proc/{pid}/ns/net")), Some(process)))
        }
        (None, Some(path)) => Ok((PathBuf::from(path), None)),
        _ => Err(Failure::bad_request(
            ErrorCode::BadRequest,
            "specify the sandbox by exactly one of pid and netns",
        )),
    }
}

/// Rejects invalid names, interface names and addresses.
pub(super) fn check(request: &AttachRequest) -> Result<(), Failure> {
    for name in request.name.iter().chain(&request.aliases) {
        check_name("an endpoint", name)?;
    }
    if let Some(service) = &request.service {
        check_service_name(service)?;
    }
    if let Some(ifname) = &request.ifname {
        let good = (1..=15).contains(&ifname.len())
            && ifname != "lo"
            && !ifname.contains(['/', ':'])
            && ifname.bytes().all(|b| b.is_ascii_graphic());
        if !good {
            let message = format!("{ifname:?} is not a valid interface name");
            return Err(Failure::bad_request(ErrorCode::BadName, message)
                .hint("use 1 to 15 printable characters, without / and :"));
        }
    }
    if request.dns.len() > MOST_NAME_SERVERS {
        let message = format!("at most {MOST_NAME_SERVERS} DNS servers are allowed");
        return Err(Failure::bad_request(ErrorCode::BadRequest, message));
    }
    if request.dns.contains(&IpAddr::from([127, 0, 0, 11])) {
        let message = "127.0.0.11 is the sandbox's own DNS server and cannot be its upstream";
        return Err(Failure::bad_request(ErrorCode::BadRequest, message));
    }
    // `podman network reload` passes the same address twice.
    let ips: BTreeSet<_> = request.ips.iter().collect();
    let v4 = ips.iter().filter(|ip| ip.is_ipv4()).count();
    if v4 > 1 || ips.len() - v4 > 1 {
        return Err(Failure::bad_request(
            ErrorCode::BadRequest,
            "at most one address of each IP family is allowed",
        ));
    }
    Ok(())
}

/// On a physical network, rejects published ports, a duplicate subnet and a missing parent
/// interface.
pub(crate) fn check_parent(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    publishes: bool,
) -> Result<(), Failure> {
    if !network.body.is_physical() {
        return Ok(());
    }
    let name = &network.settings.name;
    if publishes {
        let message = format!("cannot publish ports on physical network {name}");
        return Err(Failure::bad_request(ErrorCode::PhysicalNetwork, message)
            .hint("connect to the endpoint's own address instead, or add an overlay network: ports are published on that one"));
    }
    let state = joined.state();
    if let Some(first) = desired::older_overlapping_network(&state, network) {
        let first = &first.settings.name;
        let message = format!("network {name} has the same subnet as the older network {first}");
        return Err(Failure::conflict(ErrorCode::SubnetTaken, message).hint(format!(
            "use {first}, and remove the other one: overlayd network rm {}",
            network.id.short()
        )));
    }
    let local = agent.local_node(joined, &state);
    let there = desired::parent(&state, network, &local).and_then(|link| match link {
        Some(_) => desired::physical(&state, network, &local).map(drop),
        None => Ok(()),
    });
    there.map_err(|reason| {
        Failure::conflict(ErrorCode::NoParent, reason).hint(format!(
            "overlayd network inspect {name} shows the parent interface of each host"
        ))
    })
}

/// Rejects a network that conflicts with another network of the sandbox. `is_called` says whether
/// the new endpoint has the given name or alias.
pub(crate) fn check_other_networks(
    state: &ClusterState,
    places: &Places,
    sandbox: &str,
    network: &Network,
    is_called: impl Fn(&str) -> bool,
) -> Result<(), Failure> {
    let others = places.inside(sandbox).filter_map(|(id, _)| state.endpoints.get(id));
    for other in others.filter(|other| other.body.network != network.id) {
        let Some(attached) = state.networks.get(&other.body.network) else { continue };
        let names = || other.body.name.iter().chain(&other.body.aliases);
        let is_gateway = |name: &str| is_called(name) || names().any(|own| own == name);
        if let Some(conflict) = conflicts::between(attached, network, is_gateway) {
            let failure = Failure::conflict(ErrorCode::NetworksConflict, conflict.to_string());
            return Err(failure.hint(conflict.hint()));
        }
    }
    Ok(())
}

/// Parses a requested MAC address and checks that it is free on the network.
///
/// # Errors
/// It is not a unicast address, is reserved, or is taken.
pub(crate) fn wanted_mac(
    text: &str,
    network: &Network,
    ips: &[IpAddr],
    state: &ClusterState,
) -> Result<MacAddr, Failure> {
    let mac = parse_mac(text).map(|mac| mac.0);
    // The lowest bit of the first byte marks a multicast address (IEEE 802, section 8.2).
    let mac = mac.filter(|mac| mac[0] & 1 == 0 && *mac != [0; 6]).ok_or_else(|| {
        Failure::bad_request(
            ErrorCode::BadRequest,
            format!("{text:?} is not a unicast MAC address"),
        )
        .hint("for example 02:00:5e:10:00:01")
    })?;
    // `podman network reload` requests the previous addresses together with the MAC derived from
    // them.
    let is_theirs = macs::of_wanted(&network.body, ips) == Some(MacAddr(mac));
    if macs::is_derived(MacAddr(mac)) && !is_theirs || mac == PLACEHOLDER_MAC.0 {
        let message = format!("{text} is in the MAC address range that overlayd reserves");
        return Err(Failure::conflict(ErrorCode::MacReserved, message)
            .hint("use another first byte, for example 02:00:5e:10:00:01"));
    }
    match state.endpoints.with(Tag::Mac(network.id, MacAddr(mac))).next() {
        None => Ok(MacAddr(mac)),
        Some(owner) => {
            let message = format!("{text} is already the MAC address of {}", place(owner, state));
            Err(Failure::conflict(ErrorCode::MacTaken, message))
        }
    }
}

/// Parses six hexadecimal bytes, separated by `:` or `-`.
pub(crate) fn parse_mac(text: &str) -> Option<MacAddr> {
    let byte = |text: &str| u8::from_str_radix(text, 16).ok().filter(|_| text.len() == 2);
    let bytes: Vec<u8> = text.split([':', '-']).map(byte).collect::<Option<_>>()?;
    bytes.try_into().ok().map(MacAddr)
}

/// Looks up a network that the request has already resolved, and fails if it is gone.
pub(super) fn known_network(state: &ClusterState, id: NetworkId) -> Result<&Network, Failure> {
    let gone = || Failure::not_found(ErrorCode::UnknownNetwork, "the network no longer exists");
    state.networks.get(&id).ok_or_else(gone)
}

/// As [`known_network`], and rejects a network that is being removed.
pub(super) fn live_network(state: &ClusterState, id: NetworkId) -> Result<&Network, Failure> {
    let network = known_network(state, id)?;
    check_network(network, None, state, |_| false).map(|_| network)
}

/// Rejects a network that is being removed, and a taken name. Returns the endpoint on a dead host
/// whose name will be taken over.
pub(super) fn check_network(
    network: &Network,
    name: Option<&str>,
    state: &ClusterState,
    is_lost: impl Fn(NodeId) -> bool,
) -> Result<Option<EndpointId>, Failure> {
    if network.removing {
        let message = format!("network {} is being removed", network.settings.name);
        return Err(Failure::conflict(ErrorCode::NetworkRemoving, message));
    }
    let Some(name) = name else { return Ok(None) };
    let named = || named(state, network.id, name);
    match named().find(|endpoint| !is_lost(endpoint.node)) {
        None => Ok(named().find(|endpoint| endpoint.conflict.is_none()).map(|e| e.body.id)),
        Some(other) => Err(Failure::conflict(
            ErrorCode::NameTaken,
            format!(
                "network {} already has an endpoint {}",
                network.settings.name,
                place(other, state)
            ),
        )
        .hint("choose another --name, or share a name with --alias")),
    }
}

/// The endpoints that claim `name` as their name, not as an alias.
pub(super) fn named<'a>(
    state: &'a ClusterState,
    network: NetworkId,
    name: &'a str,
) -> impl Iterator<Item = &'a gossip::Endpoint> {
    let tagged = state.endpoints.with(Tag::Name(network, name));
    tagged.filter(move |endpoint| endpoint.body.name.as_deref() == Some(name))
}

/// The most upstream DNS servers per sandbox. They are tried in turn, and a query times out after a
/// few seconds.
const MOST_NAME_SERVERS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn an_endpoint_name_is_unique_on_its_network() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.128.0.0/24");
        let db = cluster.network(0, "db", "10.128.1.0/24");
        let web = cluster.endpoint(0, app, "web", "10.128.0.2");
        let mut network = cluster.state.networks[&app].clone();
        let check = |network: &Network, name, lost: bool| {
            check_network(network, name, &cluster.state, |_| lost)
        };
        let refused = check(&network, Some("web"), false).expect_err("taken");
        assert_eq!(refused.to_string(), "network app already has an endpoint web on host0");
        assert_eq!(check(&network, Some("web"), true).expect("its host is lost"), Some(web));
        assert_eq!(check(&network, None, false).expect("without a name"), None);
        assert_eq!(check(&cluster.state.networks[&db], Some("web"), false).expect("free"), None);
        network.removing = true;
        assert!(check(&network, None, false).is_err());
    }

    #[test]
    fn a_requested_mac_must_be_unicast_and_unused() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.128.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.128.0.2");
        let state = &cluster.state;
        let wanted = |text: &str| wanted_mac(text, &state.networks[&app], &[], state);
        let given = wanted("02:AA:00:00:00:01").expect("free");
        assert_eq!(given.to_string(), "02:aa:00:00:00:01");
        for bad in ["", "02:aa", "02:aa:00:00:00:0", "03:aa:00:00:00:01", "00:00:00:00:00:00"] {
            assert!(wanted(bad).is_err(), "{bad:?}");
        }
        let taken = state.endpoints[&web].body.mac.to_string();
        let refused = wanted(&taken).expect_err("web has it").to_string();
        assert_eq!(refused, format!("{taken} is already the MAC address of web on host0"));
        assert!(wanted("02:00:00:00:00:fe").is_err(), "the mesh's placeholder");
        let router = macs::router(cluster.node(0), app).to_string();
        assert!(wanted(&router).is_err(), "a router's");
        let follows = "d2:00:0a:80:00:09";
        assert!(wanted(follows).is_err(), "it is derived from 10.128.0.9");
        let with = |ip: [u8; 4]| wanted_mac(follows, &state.networks[&app], &[ip.into()], state);
        assert!(with([10, 128, 0, 9]).is_ok() && with([10, 128, 0, 8]).is_err());
    }

    #[test]
    fn bad_requests_are_refused_before_anything_is_done() {
        let good = AttachRequest { network: "app".into(), ..AttachRequest::default() };
        assert!(check(&good).is_ok());
        for ifname in ["", "lo", "a/b", "a:b", "a b", "sixteen-letters-", "eth\u{7f}"] {
            let request = AttachRequest { ifname: Some(ifname.into()), ..good.clone() };
            assert!(check(&request).is_err(), "{ifname:?}");
        }
        let ips = ["10.0.0.2", "fd00::2", "10.0.0.3"].map(|ip| ip.parse().expect("an address"));
        assert!(check(&AttachRequest { ips: ips[..2].to_vec(), ..good.clone() }).is_ok());
        assert!(check(&AttachRequest { ips: [ips[0]; 2].into(), ..good.clone() }).is_ok());
        assert!(check(&AttachRequest { ips: ips.to_vec(), ..good.clone() }).is_err());
        assert!(check(&AttachRequest { aliases: vec!["a b".into()], ..good }).is_err());
        assert!(sandbox_source(&AttachRequest::default()).is_err());
    }
}
