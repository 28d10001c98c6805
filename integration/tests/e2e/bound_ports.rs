//! A port on loopback or on one interface is closed to clients that route its address through the
//! host.

use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use integration::{Feature, Lab, Namespace, Scenario, ask, echo, eventually};

use crate::fast_path_routed::sockets::{TCP, UDP};
use crate::vips::{Flow, Path};

pub(crate) fn scenarios() -> Vec<Scenario> {
    Scenario::new("ports::a_bound_port_is_closed_to_other_links", 2, closed_to_other_links)
        .needs(Feature::SERVICES)
        .on_both_paths_if_full()
        .into()
}

const FILE: &str = "\
name: shop
services:
  local:
    networks: [net]
    ports:
      - '127.0.0.1:7001:7/tcp'
      - '127.0.0.1:7001:7/udp'
      - {target: 7, published: 7002, host_ip: 127.0.0.9, mode: host}
      - {target: 7, published: 7002, host_ip: 127.0.0.9, mode: host, protocol: udp}
  listed:
    networks: [net]
    ports: ['7003:7/tcp', '7003:7/udp']
    x-overlayd: {sources: [0.0.0.0/0]}
  faced:
    networks: [net]
    ports:
      - '7005:7/tcp'
      - '7005:7/udp'
      - {target: 7, published: 7006, mode: host}
      - {target: 7, published: 7006, mode: host, protocol: udp}
    x-overlayd: {interface: lan}
  front:
    networks: [net]
    ports: ['7007:7/tcp', '7007:7/udp']
    x-overlayd: {interface: eth0}
  moved: {networks: [net], ports: ['7005:7/tcp', '7005:7/udp'], x-overlayd: {interface: other}}
networks:
  net: {}
  back: {}
";

/// The host's addresses on its link `lan`.
const LAN: [&str; 2] = ["203.0.113.1", "2001:db8:77::1"];
const ON_LOOPBACK: [(&str, &str); 4] =
    [("127.0.0.1", "7001"), ("127.0.0.9", "7002"), ("127.0.0.1", "7003"), ("127.0.0.1", "7004")];
const ON_LAN: [(&str, &str); 4] =
    [(LAN[0], "7005"), (LAN[1], "7005"), (LAN[0], "7006"), (LAN[1], "7006")];
const TIMEOUT: Duration = Duration::from_secs(20);

fn closed_to_other_links(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let lan = neighbour(lab, h1.namespace(), "lan", ["203.0.113", "2001:db8:77"])?;
    // This link stands for a second LAN, and for Docker's bridge.
    let other = neighbour(lab, h1.namespace(), "other", ["172.31.0", "2001:db8:78"])?;
    lab.form_cluster()?;
    h1.apply(FILE)?;
    h1.overlayd(&["network", "create", "apart"])?.ok()?;
    h2.expect_network("shop_net")?;
    let serve = |name, flags: &[&str]| h1.run_with("shop_net", name, flags, &echo(name, &["7"]));
    let _backends = [
        serve("local", &["--service", "shop_local"])?,
        serve("listed", &["--service", "shop_listed"])?,
        serve("faced", &["--service", "shop_faced"])?,
        serve("front", &["--service", "shop_front"])?,
        serve("before", &["--service", "shop_moved"])?,
    ];
    let own = serve("own", &["-p", "127.0.0.1:7004:7/tcp", "-p", "127.0.0.1:7004:7/udp"])?;
    let apart = h1.run("apart", "apart", &["sleep", "600"])?;
    let address = h1.address();
    let on_eth0 = [(address.as_str(), "7007")];

    served(&|| h1.command("env"), &[ON_LOOPBACK, ON_LAN].concat())?;
    served(&|| lan.command("env"), &ON_LAN)?;
    served(&|| own.command("env"), &ON_LAN)?;
    served(&|| h2.command("env"), &on_eth0)?;
    served(&|| other.command("env"), &[(LAN[0], "7003")])?;
    served(&|| apart.command("env"), &[(LAN[0], "7003")])?;

    let all = [&ON_LOOPBACK[..], &ON_LAN, &on_eth0].concat();
    route_loopback_out(&other)?;
    closed(&|| other.command("env"), &all)?;
    route_loopback_out(&Namespace::of_process(apart.pid()))?;
    closed(&|| apart.command("env"), &all)?;

    let why = |from: &str, to: &str| h2.overlayd(&["why", from, to]);
    why("outside", "h1:7007")?.ok()?;
    for (done, text) in [
        (why("outside", "h1:7001")?, "on 127.0.0.1 only"),
        (why("outside", "h1:7005")?, "on interface lan only"),
        (h1.overlayd(&["why", "apart", &format!("{address}:7007")])?, "on interface eth0 only"),
        (h1.overlayd(&["policy", "test", "172.31.0.2", "shop_local:7001"])?, "on 127.0.0.1 only"),
    ] {
        ensure!(done.code == 1 && done.to_string().contains(text), "{text}: {done}");
    }
    binding_cuts_open_flows(lab, &lan, &other)?;
    h1.overlayd(&["verify"])?.ok()?;
    move_keeps_ports_apart(lab, &lan, &other)
}

/// Binds the port of `listed` to the link `lan`, while both links have flows through it.
fn binding_cuts_open_flows(lab: &Lab, lan: &Namespace, other: &Namespace) -> Result<()> {
    let address = LAN[0].parse()?;
    let (mut kept, mut cut) = (Vec::new(), Vec::new());
    for protocol in [TCP, UDP] {
        kept.push(Path::new(lan, address, 7003).open_to(protocol, "listed")?);
        cut.push(Path::new(other, address, 7003).open_to(protocol, "listed")?);
    }
    lab.host(1).apply(&FILE.replace("{sources:", "{interface: lan, sources:"))?;
    lab.converged()?;
    kept.iter().try_for_each(|flow| flow.expect_backend("listed"))?;
    cut.iter().try_for_each(Flow::expect_drop)
}

/// Moves `moved` to another network. It has the port number of `faced`, on the link `other`.
fn move_keeps_ports_apart(lab: &Lab, lan: &Namespace, other: &Namespace) -> Result<()> {
    let host = lab.host(1);
    let faced = Path::new(lan, LAN[0].parse()?, 7005);
    let moved = Path::new(other, "172.31.0.1".parse()?, 7005);
    moved.open_to(TCP, "before")?;
    host.apply(&FILE.replace("moved: {networks: [net]", "moved: {networks: [back]"))?;
    let flags = ["--service", "shop_moved"];
    let _backend = host.run_with("shop_back", "after", &flags, &echo("after", &["7"]))?;
    lab.converged()?;
    for protocol in [TCP, UDP] {
        moved.open_to(protocol, "after")?;
        faced.open(protocol)?.expect_backend("faced")?;
    }
    closed(&|| other.command("env"), &ON_LAN)
}

/// A machine on a new `link` of its default gateway.
pub(crate) fn neighbour(
    lab: &Lab,
    gateway: &Namespace,
    link: &str,
    [v4, v6]: [&str; 2],
) -> Result<Namespace> {
    let machine = lab.namespace(link)?;
    let path = machine.path().display();
    let near = format!(
        "ip link add {link} up type veth peer name eth0 netns {path}
         ip addr add {v4}.1/24 dev {link}; ip addr add {v6}::1/64 dev {link} nodad"
    );
    gateway.exec(&["sh", "-ec", &near])?;
    let far = format!(
        "ip link set eth0 up; ip addr add {v4}.2/24 dev eth0; ip addr add {v6}::2/64 dev eth0 nodad
         ip route add default via {v4}.1; ip route add default via {v6}::1"
    );
    machine.exec(&["sh", "-ec", &far])?;
    Ok(machine)
}

/// Makes a client send its packets for 127.0.0.0/8 to its default gateway.
fn route_loopback_out(client: &Namespace) -> Result<()> {
    let script = "ip addr flush dev lo; sysctl -qw net.ipv4.conf.all.route_localnet=1
        ip route get 127.0.0.1 | grep -q via";
    client.exec(&["sh", "-ec", script]).map(drop)
}

/// Builds a command that runs its arguments on a client.
type Client<'a> = &'a (dyn Fn() -> Command + Sync);

fn served(client: Client<'_>, ports: &[(&str, &str)]) -> Result<()> {
    eventually("the ports respond", TIMEOUT, || expect(client, ports, true))
}

fn closed(client: Client<'_>, ports: &[(&str, &str)]) -> Result<()> {
    expect(client, ports, false)
}

/// Asks all ports at once, over TCP and UDP.
fn expect(client: Client<'_>, ports: &[(&str, &str)], is_served: bool) -> Result<()> {
    let check = |&(address, port): &(&str, &str)| {
        let output = client().args(ask(&["each", port, address])).output()?;
        let lines = String::from_utf8(output.stdout)?;
        // A reply has three words, and an error one.
        let as_expected = |line: &&str| (line.split(' ').count() == 5) == is_served;
        ensure!(lines.lines().filter(as_expected).count() == 2, "port {port}: {lines}");
        Ok(())
    };
    thread::scope(|scope| {
        let checks: Vec<_> = ports.iter().map(|port| scope.spawn(|| check(port))).collect();
        checks.into_iter().try_for_each(|done| done.join().map_err(|_| anyhow!("panicked"))?)
    })
}
