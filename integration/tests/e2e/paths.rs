//! Two hosts use plain VXLAN only between trusted addresses. The lab's addresses are public unless a
//! scenario trusts them.

mod mixed;
mod upgrade;
pub(crate) mod wire;

use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Lab, Release, Sandbox, Scenario, echo, eventually, eventually_contains,
};
use serde_json::json;

use self::wire::{Connection, block_port, expect_wire, unblock_ports};
use crate::several_links::make_private_link;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenario = |name, hosts, test: fn(&Lab) -> Result<()>| {
        Scenario::new(name, hosts, test).needs(Feature::SERVICES)
    };
    let in_kernel = [Feature::SERVICES, &[Feature::Wireguard]].concat();
    vec![
        scenario("paths::public_hosts_are_encrypted_by_default", 2, |lab| {
            public_hosts(with_wireguard(lab, "userspace")?)
        }),
        scenario("paths::a_mixed_cluster_uses_both_ports", 3, |lab| {
            mixed::both_ports(with_wireguard(lab, "userspace")?)
        })
        .full_tier(),
        scenario("paths::a_failover_to_a_public_link_is_encrypted", 2, failover).full_tier(),
        scenario("paths::vxlan_stays_off_the_public_link", 2, private_link_only),
        scenario("paths::the_first_public_member_breaks_no_connection", 3, first_public_member)
            .full_tier(),
        scenario("paths::a_host_behind_nat_sends_no_vxlan_to_a_trusted_range", 2, behind_nat)
            .full_tier(),
        scenario("paths::raising_the_level_encrypts_public_paths", 2, upgrade::encrypts)
            .needs_release(Release::Previous),
        scenario("paths::raising_the_level_can_keep_a_range_plain", 2, upgrade::keeps_plain)
            .needs_release(Release::Previous),
        scenario("paths::raising_the_level_connects_a_host_behind_nat", 2, upgrade::crosses_nat)
            .needs_release(Release::Previous),
        Scenario::new(IN_KERNEL[0], 2, |lab| public_hosts(with_wireguard(lab, "kernel")?))
            .needs(&in_kernel),
        Scenario::new(IN_KERNEL[1], 3, |lab| mixed::both_ports(with_wireguard(lab, "kernel")?))
            .needs(&in_kernel),
        Scenario::new("paths::by_the_kernel_of_a_guest", 0, |lab| {
            lab.in_a_guest(&[(IN_KERNEL[0], Feature::Wireguard)])
        })
        .needs(&[Feature::Root, Feature::Programs, Feature::Guest])
        .full_tier(),
        // On a slow machine, three emulated hosts exceed the 20 s timeout of `overlayd test`.
        Scenario::new("paths::mixed_by_the_kernel_of_a_guest", 0, |lab| {
            lab.in_a_guest_with_icount(&[(IN_KERNEL[1], Feature::Wireguard)])
        })
        .needs(&[Feature::Root, Feature::Programs, Feature::Guest])
        .full_tier(),
    ]
}

const IN_KERNEL: [&str; 2] =
    ["paths::public_hosts_with_kernel_wireguard", "paths::a_mixed_cluster_with_kernel_wireguard"];
const TIMEOUT: Duration = Duration::from_secs(30);
const VXLAN: u16 = 7948;
const WIREGUARD: u16 = 7949;
const IDLE: &[&str] = &["sleep", "3600"];
const STACK: &str = "\
name: shop
services:
  db: {networks: [app], ports: ['7001:7']}
networks:
  app: {name: app}
";

fn with_wireguard<'a>(lab: &'a Lab, backend: &str) -> Result<&'a Lab> {
    lab.hosts().iter().try_for_each(|host| host.configure("wireguard", Some(backend)))?;
    Ok(lab)
}

/// A client on host 1 and a server on host 2, with two open connections: one to the VIP, and one from
/// outside through the published port of host 1.
struct Shop {
    connections: [Connection; 2],
    _sandboxes: [Sandbox; 2],
}

impl Shop {
    fn start(lab: &Lab) -> Result<Self> {
        let (h1, h2) = (lab.host(1), lab.host(2));
        h1.apply(STACK)?;
        h2.expect_network("app")?;
        let server =
            h2.run_with("app", "server", &["--service", "shop_db"], &echo("db", &["7"]))?;
        let client = h1.run("app", "client", IDLE)?;
        let connections = [
            Connection::to_name(&client, "db", 7)?,
            Connection::from_outside(lab, &h1.address(), 7001)?,
        ];
        Ok(Self { connections, _sandboxes: [client, server] })
    }

    /// Sends `marker` on both connections, and checks whether it is readable between the hosts.
    fn expect(&self, lab: &Lab, marker: &str, is_readable: bool) -> Result<()> {
        for (index, connection) in self.connections.iter().enumerate() {
            let marker = format!("{marker}-{index}");
            connection.say(&marker)?;
            expect_wire(lab, &marker, is_readable)?;
        }
        Ok(())
    }
}

fn run(host: &Host, line: &str) -> Result<integration::Finished> {
    host.spawn(&Vec::from_iter(line.split(' ')))?.wait(TIMEOUT * 4)
}

/// Waits until `status` on `host` lists exactly these peers as plain and as encrypted.
fn expect_paths(host: &Host, plain: &[&str], encrypted: &[&str]) -> Result<()> {
    eventually(&format!("{} has the expected paths", host.name()), TIMEOUT * 2, || {
        let paths = host.local_status()?["paths"].take();
        ensure!(
            paths["plain"] == json!(plain) && paths["encrypted"] == json!(encrypted),
            "{paths}"
        );
        Ok(())
    })
}

fn public_hosts(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    lab.form_cluster_with(2, &[])?;
    let shop = Shop::start(lab)?;
    shop.expect(lab, "by-default", false)?;
    ensure!(h1.exec(&["ss", "-Hanu", "sport = :7948"])?.is_empty(), "h1 has a VXLAN socket");
    run(h1, "status")?.prints(&["encrypted: h2", "trusted ranges: private"])?;
    run(h1, "test")?.prints(&["All 2 paths work (2 tunnels tested)", "0 plain, 2 encrypted"])?;
    run(h1, "why client db:7")?.prints(&["h1 to h2 and back, encrypted", "UDP port 7949"])?;

    run(h1, "cluster set trusted=192.0.2.9/24")?.explains(2, &["write 192.0.2.0/24"])?;
    let squatter = h2.namespace().within(|| Ok(UdpSocket::bind(("0.0.0.0", VXLAN))?))?;
    run(h1, "cluster set trusted=192.0.2.0/24")?.explains(1, &["not applied yet on h2"])?;
    drop(squatter);
    h2.expect_no_drift(TIMEOUT)?;
    run(h1, "cluster set trusted=192.0.2.0/24")?.prints(&["trusted=192.0.2.0/24"])?;
    shop.expect(lab, "trusted", true)?;
    expect_paths(h2, &["h1"], &[])?;

    block_port(h2, WIREGUARD)?;
    for line in ["cluster set trusted=none", "network update app --encrypted"] {
        run(h1, line)?.explains(1, &["nothing was changed", "udp/7949"])?;
    }
    shop.expect(lab, "refused", true)?;
    unblock_ports(h2)?;
    run(h2, "cluster set trusted=none")?.ok()?;
    shop.expect(lab, "none-trusted", false)?;

    h1.kill_agent()?;
    h1.kill_keeper()?;
    h1.start_agent(&[])?;
    shop.connections[0].say("restarted")?;
    expect_wire(lab, "restarted", false)?;
    lab.hosts().iter().try_for_each(|host| host.expect_no_drift(TIMEOUT))
}

/// Hosts 1 and 2 advertise a private address first, and a public one second.
fn failover(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    make_private_link(lab)?;
    for host in [h1, h2] {
        host.configure("advertise", Some("eth1,eth0"))?;
    }
    lab.form_cluster_with(2, &[])?;
    let shop = Shop::start(lab)?;
    expect_paths(h1, &["h2"], &[])?;
    expect_paths(h2, &["h1"], &[])?;
    shop.expect(lab, "private-link", false)?;

    // The default route now matches the private addresses.
    for host in [h1, h2] {
        host.namespace().ip(&["link", "set", "eth1", "down"])?;
    }
    shop.expect(lab, "link-down", false)?;
    expect_paths(h1, &[], &["h2"])?;

    for host in [h1, h2] {
        host.namespace().ip(&["link", "set", "eth1", "up"])?;
    }
    expect_paths(h1, &["h2"], &[])?;
    shop.expect(lab, "link-up", false).context("back on the private link")
}

/// The hosts advertise only their private link, and have a public one with the default route. Each
/// interface of host 1 gets an address of the other kind too.
fn private_link_only(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    make_private_link(lab)?;
    lab.hosts().iter().try_for_each(|host| host.configure("advertise", Some("eth1")))?;
    h1.namespace().ip(&["addr", "add", "10.98.0.1/24", "dev", "eth0"])?;
    lab.form_cluster_with(2, &[])?;
    run(h1, "network create app")?.ok()?;
    lab.converged()?;
    let server = lab.host(2).run("app", "server", &echo("db", &["7"]))?;
    let client = h1.run("app", "client", IDLE)?;
    let connection = Connection::to_address(&client, server.v4(), 7)?;
    connection.say("private-link")?;
    eventually_contains("h1 knows the link of h2", TIMEOUT, "10.99.0.2", || {
        Ok(std::fs::read_to_string(h1.data_dir().join("underlay"))?)
    })?;
    h1.namespace().ip(&["addr", "add", "203.0.113.9/32", "dev", "eth1"])?;
    h1.expect_no_drift(TIMEOUT)?;
    connection.say("second-address")?;

    h1.namespace().ip(&["link", "set", "eth1", "down"])?;
    let expect_silence = |marker: &str| {
        let send =
            format!("for n in 1 2 3 4 5; do echo {marker} >/dev/udp/{}/7; done", server.v4());
        client.exec(&["bash", "-c", &send])?;
        expect_wire(lab, marker, false)
    };
    expect_silence("link-down")?;
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    h1.expect_no_drift(TIMEOUT)?;
    expect_silence("new-agent")?;
    run(h1, "status")?.prints(&["through an untrusted interface"])?;

    h1.namespace().ip(&["link", "set", "eth1", "up"])?;
    connection.say("link-up")
}

/// Its join gives every network a second port, and a lower MTU.
fn first_public_member(lab: &Lab) -> Result<()> {
    let [h1, h3] = [1, 3].map(|number| lab.host(number));
    lab.form_cluster_with(2, &["--trusted", "192.0.2.1,192.0.2.2"])?;
    let shop = Shop::start(lab)?;
    shop.expect(lab, "private", true)?;
    h3.start_agent(&[])?;
    thread::scope(|scope| {
        let changes = scope.spawn(|| {
            h3.join(h1)?;
            expect_paths(h1, &["h2"], &["h3"])?;
            h1.expect_no_drift(TIMEOUT)?;
            run(h1, "node rm h3 --force")?.ok()?;
            expect_paths(lab.host(2), &["h1"], &[])?;
            lab.hosts()[..2].iter().try_for_each(|host| host.expect_no_drift(TIMEOUT))
        });
        while !changes.is_finished() {
            shop.connections.iter().try_for_each(|connection| connection.say("meanwhile"))?;
            thread::sleep(Duration::from_millis(10));
        }
        changes.join().expect("it does not panic")
    })?;
    shop.expect(lab, "private-again", true)
}

/// Both advertised addresses are trusted, but NAT hides that of host 2.
fn behind_nat(lab: &Lab) -> Result<()> {
    let site = crate::hub::sites::Site::new(lab, &[2])?;
    lab.form_cluster_with(2, &["--trusted", "private,192.0.2.1"])?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    run(h1, "network create app")?.ok()?;
    h2.expect_network("app")?;
    let server = h1.run("app", "server", &echo("db", &["7"]))?;
    let client = h2.run("app", "client", IDLE)?;
    Connection::to_address(&client, server.v4(), 7)?.say("across-nat")?;
    expect_wire(lab, "across-nat", false)?;
    ensure!(!site.has_sent_vxlan()?, "VXLAN has left the site");
    expect_paths(h1, &[], &["h2"])?;
    expect_paths(h2, &[], &["h1"])
}
