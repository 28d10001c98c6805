//! The fast path for traffic that otherwise crosses a network's router: isolated endpoints,
//! published ports and outbound connections. Encrypted networks use it within a host.

mod full_caches;
mod high_ports;
mod published;
mod site;
pub(crate) mod sockets;
mod survival;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Scenario, eventually};
use rustix::process::Signal;

use site::Site;
pub(crate) use site::{allow, elements, routers};
use sockets::{End, Route, Station, TCP, TEXT};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let mut all = vec![
        Scenario::new("fast_path_routed::skips_routers_and_keeps_their_rules", 2, every_path)
            .full_tier(),
        Scenario::new(
            "fast_path_routed::survives_a_crash_and_the_end_of_isolation_without_offloads",
            2,
            survival::crash_and_end_of_isolation,
        ),
        Scenario::new("fast_path_routed::skips_routers_on_nic_links_and_linux_6_12", 2, |lab| {
            use_older_servers(lab).and_then(|()| every_path(lab))
        })
        .full_tier(),
        Scenario::new(WITHOUT_OFFLOADS, 2, |lab| {
            lab.use_nic_links()?;
            transfer_on_every_path(&Site::start(lab)?)
        })
        .full_tier(),
        Scenario::new("fast_path_routed::skips_routers_on_the_kernel_of_a_guest", 0, |lab| {
            lab.in_a_guest(&[(WITHOUT_OFFLOADS, Feature::Vxlan)])
        })
        .needs(&[Feature::Root, Feature::Programs, Feature::Guest])
        .full_tier(),
        Scenario::new("fast_path_routed::full_caches_cost_no_connection", 2, full_caches::run)
            .full_tier(),
    ];
    all.extend(high_ports::scenarios().map(Scenario::full_tier));
    all.extend(published::scenarios().map(Scenario::full_tier));
    all.extend(survival::scenarios().map(Scenario::full_tier));
    all
}

const SOON: Duration = Duration::from_secs(20);
/// Receivers verify the checksums of translated packets only on links without offloads.
const WITHOUT_OFFLOADS: &str = "fast_path_routed::skips_routers_without_offloads";

fn use_older_servers(lab: &Lab) -> Result<()> {
    lab.use_nic_links()?;
    lab.hosts().iter().for_each(|host| host.assume_kernel("6.12.0"));
    Ok(())
}

fn every_path(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    transfer_on_every_path(&site)?;
    handshakes_skip_the_routers(&site)?;
    published::services_are_counted(&site)?;
    published::resets_close_conntrack_entries(&site)?;
    host_firewall_applies(&site)?;
    icmp_errors_arrive(&site)?;
    encrypted_traffic_stays_encrypted(&site)?;
    site.revocation_cuts([site.open_fast("allowed")?, site.open("allowed")?])?;
    denials_are_counted(lab)
}

fn transfer_on_every_path(site: &Site<'_>) -> Result<()> {
    for connection in site.open_fast("")? {
        connection.transfer(End::Server)?;
        if connection.route.protocol == TCP {
            connection.close(End::Client)?;
        }
    }
    site.lab.hosts().iter().try_for_each(|host| host_uses_its_own_ports(site, host))
}

/// Only these requests belong to a socket of the host, as forged VXLAN packets do. TCP would hide
/// their loss by retransmitting.
fn host_uses_its_own_ports(site: &Site<'_>, host: &Host) -> Result<()> {
    let client = Station::new(host.namespace().clone(), &host.address(), &host.address_v6())?;
    let mut routes = site.routes("published")?;
    routes.retain(|route| client.addresses.contains(&route.target.ip()));
    let connections = eventually("the host's connections skip the routers", SOON, || {
        let open = routes
            .iter()
            .map(|route| Route { client: &client, source: route.target.ip(), ..*route }.open());
        let connections = open.collect::<Result<Vec<_>>>()?;
        site.are_fast(&connections).map(|()| connections)
    })?;
    connections.iter().try_for_each(|connection| connection.transfer(End::Client))?;
    let forged = host.exec(&["nft", "list counter inet overlayd forged_tunnel"])?;
    ensure!(forged.contains("packets 0 "), "{} dropped its own packets: {forged}", host.name());
    Ok(())
}

fn handshakes_skip_the_routers(site: &Site<'_>) -> Result<()> {
    eventually("no router sees a whole connection", SOON, || {
        let mut ports = Vec::new();
        for name in [
            "allowed, local",
            "allowed, remote",
            "allowed, open client",
            "allowed, high",
            "outbound",
        ] {
            for connection in
                site.open(name)?.iter().filter(|connection| connection.route.protocol == TCP)
            {
                connection.close(End::Server)?;
                ports.push((connection.port, connection.route));
            }
        }
        // The counters of the last measurement are still installed.
        for netns in routers(site.lab.hosts()) {
            let seen = elements(&netns, "inet ovt ports")?;
            for (port, route) in &ports {
                ensure!(
                    seen.iter().all(|element| element["elem"]["val"] != *port),
                    "{route} was routed"
                );
            }
        }
        Ok(())
    })
}

/// A rule in the host's `forward` hook stops open connections in both directions, and new ones.
fn host_firewall_applies(site: &Site<'_>) -> Result<()> {
    let nft =
        |script| site.lab.hosts().iter().try_for_each(|host| host.exec(&["nft", script]).map(drop));
    let mut open = Vec::new();
    for from in [End::Client, End::Server] {
        for connection in site.open("outbound")?.into_iter().chain(site.open("published")?) {
            connection.exchange(from, 2, 100)?;
            open.push((connection, from));
        }
    }
    nft("add table inet ovt; add chain inet ovt c { type filter hook forward priority -10; }
         add rule inet ovt c meta l4proto tcp reject with tcp reset
         add rule inet ovt c meta l4proto udp reject with icmpx type admin-prohibited")?;
    for (connection, from) in open {
        connection.is_cut(from)?;
        connection.route.is_rejected()?;
    }
    nft("delete table inet ovt")
}

/// The routers have no conntrack entry to which these errors are related.
fn icmp_errors_arrive(site: &Site<'_>) -> Result<()> {
    let reject = "add table inet ovt; add chain inet ovt c { type filter hook input priority 0; }
                  add rule inet ovt c th dport 80 reject with icmpx type admin-prohibited";
    for (server, name) in [("db1", "allowed, local"), ("db2", "allowed, remote")] {
        let netns = &site.stations[server].netns;
        netns.exec(&["nft", reject])?;
        for route in site.routes(name)? {
            eventually("the client gets the ICMP error", SOON, || route.is_rejected())?;
        }
        netns.exec(&["nft", "delete table inet ovt"])?;
    }
    Ok(())
}

fn encrypted_traffic_stays_encrypted(site: &Site<'_>) -> Result<()> {
    let (h1, h2) = (site.lab.host(1), site.lab.host(2));
    let far = Station::in_sandbox(h2.run("shop_secret", "far", &["sleep", "3600"])?)?;
    let links = h1.exec(&["ip", "-brief", "link"])?;
    for (network, expected) in [("shop_back", true), ("shop_secret", false)] {
        let vni = h1.json(&["network", "inspect", network])?["vni"].as_u64().context("no VNI")?;
        ensure!(links.contains(&format!("ov-x{vni:x}@")) == expected, "{network}: {links}");
    }

    let path = site.lab.directory().join("underlay.pcap");
    let mut tcpdump = h1.command("tcpdump");
    tcpdump.args("-i eth0 --immediate-mode -U -s 300 -Z root -w".split(' ')).arg(&path);
    let mut tcpdump = h1.spawn_command(tcpdump)?;
    tcpdump.until("it listens", SOON, |text| text.contains("listening on").then_some(()))?;
    let mut secret = site.routes("encrypted")?;
    secret.extend(site.routes("allowed, encrypted")?);
    for route in secret.clone() {
        // The local server becomes the client, so that one client is isolated.
        let (client, target) = (route.server, (far.addresses[route.family], 80).into());
        let source = client.addresses[route.family];
        secret.push(Route { client, source, server: &far, target, ..route });
    }
    for route in &secret {
        eventually("it connects", SOON, || route.open())?.transfer(End::Client)?;
    }
    let shows =
        |capture: &str, route: &Route<'_>| capture.contains(&format!("{TEXT} {}", route.target));
    let capture = eventually("the capture shows an unencrypted network", SOON, || {
        let plain = site.open("allowed, remote")?;
        let capture = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        ensure!(plain.iter().all(|connection| shows(&capture, &connection.route)));
        Ok(capture)
    })?;
    tcpdump.stop(Signal::TERM, SOON)?;
    for route in &secret {
        ensure!(!shows(&capture, route), "{route} is readable on the underlay");
    }
    Ok(())
}

fn denials_are_counted(lab: &Lab) -> Result<()> {
    eventually("the denials are listed", SOON, || {
        let refused = lab.host(1).json(&["policy", "refused"])?;
        let flows = refused["flows"].as_array().context("no list of flows")?;
        for (from, to) in
            [("client", "db1"), ("client", "admin"), ("open1", "admin"), ("app", "vault")]
        {
            for protocol in ["tcp", "udp"] {
                let mut pair = flows.iter().filter(|flow| flow["from"] == from && flow["to"] == to);
                let is_listed = pair.any(|flow| flow["protocol"] == protocol && flow["port"] == 80);
                ensure!(is_listed, "no {protocol} from {from} to {to}: {refused}");
            }
        }
        Ok(())
    })
}
