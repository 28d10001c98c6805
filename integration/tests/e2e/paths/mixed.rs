//! Hosts 1 and 2 are trusted, and host 3 is not. So hosts 1 and 2 have both tunnel ports.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Sandbox, ask, echo, eventually, eventually_contains, eventually_equals};

use super::wire::{Connection, expect_wire};
use super::{TIMEOUT, VXLAN, expect_paths, run};
use crate::fast_path_hosts::{bridged_bytes, network_namespaces};

const STACK: &str = "\
name: shop
services:
  one: {networks: [app], ports: ['7001:7', '7001:7/udp']}
  two: {networks: [app], ports: ['7002:7', '7002:7/udp']}
  three: {networks: [app], ports: ['7003:7', '7003:7/udp']}
networks:
  app: {external: true}
";
const SERVICES: [&str; 3] = ["one", "two", "three"];
const FLOATING: &str = "10.200.0.222";

pub(super) fn both_ports(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster_with(3, &["--trusted", "192.0.2.1,192.0.2.2"])?;
    let options =
        format!("--subnet 10.200.0.0/24 --aux-address vrrp={FLOATING} --multicast --egress h3");
    run(h1, &format!("network create app {options}"))?.ok()?;
    h1.apply(STACK)?;
    lab.converged()?;
    let mut servers = Vec::new();
    for (host, service) in lab.hosts().iter().zip(SERVICES) {
        let flags = ["--service", &format!("shop_{service}")];
        let name = format!("on-{}", host.name());
        servers.push(host.run_with("app", &name, &flags, &echo(service, &["7", "8"]))?);
    }
    expect_paths(h1, &["h2"], &["h3"])?;
    expect_paths(h3, &[], &["h1", "h2"])?;
    run(h1, "test")?.prints(&["All 6 paths work (8 tunnels tested)", "2 plain, 4 encrypted"])?;

    let plain = Connection::to_name(&servers[0], "two", 7)?;
    let encrypted = Connection::to_name(&servers[0], "three", 7)?;
    let published = Connection::from_outside(lab, &h2.address(), 7001)?;
    for (connection, marker) in [(&plain, "to-h2"), (&encrypted, "to-h3"), (&published, "mesh")] {
        connection.say(marker)?;
        expect_wire(lab, marker, marker != "to-h3")?;
    }
    trusted_pair_is_fast(lab, &servers)?;
    every_port_reaches_every_backend(lab)?;
    each_broadcast_arrives_once(lab, &servers)?;
    egress_and_floating_address_work(lab, &servers)?;
    untrusted_vxlan_is_dropped(lab)?;
    encryption_needs_no_rule_or_process(lab, &servers)?;

    // A policy does not close a published port.
    run(h1, "policy allow shop_one shop_two:8,8/udp --network app")?.ok()?;
    let replies = |from: &Sandbox| {
        Ok(from.exec(&ask(&["each", "8", servers[1].v4()]))?.matches(" two ").count())
    };
    eventually_equals("the policy refuses host 3", TIMEOUT, 0, || replies(&servers[2]))?;
    run(h1, "policy allow shop_three shop_two:8,8/udp --network app")?.ok()?;
    for client in [&servers[0], &servers[2]] {
        eventually_equals("the policy admits its clients", TIMEOUT, 2, || replies(client))?;
    }

    run(h3, "network update app --encrypted")?.explains(1, &["app"])?;
    run(h2, "network update app --encrypted")?.ok()?;
    for (connection, marker) in [(&plain, "late-h2"), (&encrypted, "late-h3"), (&published, "late")]
    {
        connection.say(marker)?;
        expect_wire(lab, marker, false)?;
    }
    ensure!(h3.json(&["network", "inspect", "app"])?["encrypted"] == true);
    run(h1, "network update app --encrypted=false")?.explains(1, &["cannot be undone"])?;
    lab.hosts().iter().try_for_each(|host| host.expect_no_drift(TIMEOUT))
}

fn encryption_needs_no_rule_or_process(lab: &Lab, servers: &[Sandbox]) -> Result<()> {
    let h1 = lab.host(1);
    h1.kill_agent()?;
    h1.kill_keeper()?;
    h1.exec(&["nft", "flush ruleset"])?;
    for (server, marker) in [(&servers[1], "agentless-to-two"), (&servers[2], "agentless-to-3rd")] {
        let pattern = data_encoding::HEXLOWER.encode(marker.as_bytes());
        // Userspace WireGuard carries nothing without the keeper.
        let ping = format!("ping -n -c 3 -i 0.2 -W 1 -p {pattern} {}; true", server.v4());
        servers[0].exec(&["sh", "-c", &ping])?;
    }
    expect_wire(lab, "agentless-to-two", true)?;
    expect_wire(lab, "agentless-to-3rd", false)?;
    h1.start_agent(&[])?;
    lab.all_alive()
}

fn trusted_pair_is_fast(lab: &Lab, servers: &[Sandbox]) -> Result<()> {
    const BYTES: usize = 500_000;
    let h1 = lab.host(1);
    // The guest's kernel may be too old for the programs.
    let must_be_fast = h1.local_status()?["fast_path"]["active"] == true;
    eventually("the transfer bypasses the bridge", TIMEOUT, || {
        let before = bridged_bytes(h1)?;
        let received = servers[0].exec(&ask(&["big", servers[1].v4(), "7", &BYTES.to_string()]))?;
        let bridged = bridged_bytes(h1)? - before;
        ensure!(received.trim() == BYTES.to_string(), "{received}");
        ensure!(bridged < BYTES / 2 || !must_be_fast, "{bridged} bytes took the bridge");
        Ok(())
    })?;
    network_namespaces(h1).try_for_each(|ns| ns.exec(&["nft", "delete table bridge ovt"]).map(drop))
}

fn every_port_reaches_every_backend(lab: &Lab) -> Result<()> {
    let client = lab.outside();
    for address in lab.hosts().iter().map(|host| host.address()) {
        for (port, service) in ["7001", "7002", "7003"].into_iter().zip(SERVICES) {
            eventually(&format!("{address}:{port} responds"), TIMEOUT, || {
                let replies = lab.fabric().exec(&ask(&["from", client, port, &address]))?;
                ensure!(
                    replies.matches(&format!(" {service} {client} ")).count() == 2,
                    "{replies}"
                );
                Ok(())
            })?;
            let bytes = lab.fabric().exec(&ask(&["big", &address, port, "100000"]))?;
            ensure!(bytes.trim() == "100000", "{address}:{port}: {bytes}");
        }
    }
    Ok(())
}

/// Prints each datagram that arrives on port 9.
const LISTENER: &str = "
import socket
listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
listener.bind(('', 9))
print('ready', flush=True)
while True:
    print(listener.recv(99).decode(), flush=True)
";
/// Broadcasts each argument.
const BROADCASTER: &str = "
import socket, sys, time
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
for text in sys.argv[1:]:
    sender.sendto(text.encode(), ('10.200.0.255', 9))
    time.sleep(0.2)
";

fn each_broadcast_arrives_once(lab: &Lab, servers: &[Sandbox]) -> Result<()> {
    let mut listeners = Vec::new();
    for (host, server) in lab.hosts().iter().zip(servers) {
        let mut command = server.command("python3");
        command.args(["-c", LISTENER]);
        let mut listener = host.spawn_command(command)?;
        listener.expect_output("ready", TIMEOUT)?;
        listeners.push(listener);
    }
    for (server, name) in servers.iter().zip(SERVICES) {
        let [first, last] = ["first", "last"].map(|word| format!("{word}-{name}"));
        server.exec(&["python3", "-c", BROADCASTER, &first, &last])?;
        for listener in &mut listeners {
            listener.expect_output(&last, TIMEOUT)?;
            ensure!(listener.stdout().matches(&first).count() == 1, "{}", listener.stdout());
        }
    }
    Ok(())
}

fn egress_and_floating_address_work(lab: &Lab, servers: &[Sandbox]) -> Result<()> {
    let mut command = lab.fabric().command("python3");
    command.args(&echo("outside", &["7"])[1..]);
    let _outside = lab.host(1).spawn_command(command)?;
    let seen = format!("outside {} ", lab.host(3).address());
    eventually_contains("host 1 leaves through host 3", TIMEOUT, &seen, || {
        servers[0].exec(&ask(&["each", "7", lab.outside()]))
    })?;
    let address = format!("{FLOATING}/24");
    for index in [2, 1] {
        servers[index].exec(&["ip", "addr", "add", &address, "dev", "eth0"])?;
        let reply = format!("tcp {FLOATING} {} ", SERVICES[index]);
        eventually_contains("the floating address responds", TIMEOUT, &reply, || {
            servers[0].exec(&ask(&["each", "7", FLOATING]))
        })?;
        servers[index].exec(&["ip", "addr", "del", &address, "dev", "eth0"])?;
    }
    Ok(())
}

/// Host 3 sends VXLAN with the network's VNI and its own router's MAC, as it would below level 7.
fn untrusted_vxlan_is_dropped(lab: &Lab) -> Result<()> {
    let (h1, h3) = (lab.host(1), lab.host(3));
    let vni = h1.json(&["network", "inspect", "app"])?["vni"].to_string();
    let router = network_namespaces(h3).next().context("h3 has no network")?;
    let link = router.ip(&["-brief", "link", "show", "br0"])?;
    let mac = link.split_whitespace().nth(2).context("the router has no MAC")?;
    let dropped =
        || anyhow::Ok(h1.local_status()?["data_plane"]["dropped"]["untrusted_address"].take());
    ensure!(dropped()?.is_null(), "frames were dropped before");
    h3.with_agent_paused(|| {
        h3.namespace().sh(&format!(
            "nft flush chain inet overlayd check_vxlan_sender
            ip link add ovt-vx address {mac} type vxlan id {vni} remote {} dstport {VXLAN}
            ip addr add 198.18.0.1/24 dev ovt-vx; ip link set ovt-vx up
            ping -c 1 -W 1 198.18.0.2 || ip link del ovt-vx",
            h1.address()
        ))
    })?;
    eventually("the frames are counted", TIMEOUT, || dropped()?.as_u64().context("no counter"))
        .map(drop)
}
