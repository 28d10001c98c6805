//! The guide "Connect hosts through your own VPN". Host 1 is public, and hosts 2 and 3 are each
//! behind a NAT router.

mod vpn;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use integration::{
    Engine, Feature, Host, Lab, Namespace, Sandbox, Scenario, ask, echo, eventually,
};
use serde_json::json;

use crate::encrypted::translate;
use crate::mtu::SIZES;
use crate::transcript::run_step;

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Recipes]].concat();
    let docker = [&needs[..], &[Feature::Docker]].concat();
    [
        Scenario::new("recipes::nat::a_new_cluster_works_through_a_hub", 3, new_cluster)
            .needs(&docker),
        Scenario::new("recipes::nat::status_links_the_guide_that_connects_a_pair", 3, apart)
            .needs(&needs),
        Scenario::new("recipes::nat::tunnels_restart_under_running_agents", 3, tunnel_restarts)
            .needs(&needs),
        Scenario::new("recipes::nat::a_second_address_leaks_no_cleartext", 3, second_address)
            .needs(&needs),
        Scenario::new("recipes::nat::only_a_host_route_releases_a_vpn_peer", 3, moved_route)
            .needs(&needs),
        Scenario::new("recipes::nat::agents_start_before_a_1280_byte_tunnel", 3, late_tunnel)
            .needs(&needs),
    ]
    .map(Scenario::full_tier)
    .into()
}

/// The hub runs Docker, whose firewall drops forwarded packets.
fn new_cluster(lab: &Lab) -> Result<()> {
    let _engine = Engine::start(lab.host(1))?;
    lab.host(1).exec(&["iptables", "-P", "FORWARD", "DROP"])?;
    add_routers(lab)?;
    form_cluster_on_vpn(lab)?;
    let services = start_services(lab)?;
    expect_mtus(lab, 1370, 1290)?;
    expect_traffic(lab, &services)?;
    let report = run_step(&vpn::read_guide()?, "overlayd test", |line| {
        lab.host(1).spawn(&arguments(line))?.wait(TIMEOUT)
    })?;
    ensure!(!report.contains("NAT"), "a pair was skipped: {report}");
    Ok(())
}

/// An existing cluster moves to the VPN with its running endpoints.
fn apart(lab: &Lab) -> Result<()> {
    add_routers(lab)?;
    lab.form_cluster()?;
    let services = start_services(lab)?;
    for host in &lab.hosts()[1..] {
        host.expect_problem("apart", true)?;
        let status = host.overlayd(&["status", "--local"])?;
        ensure!(status.stdout.contains("docs/guides/connect-through-nat.md"), "{status}");
    }
    for Service { name, client, backend, .. } in &services {
        ensure!(client.ping(backend.v4()).is_err(), "{name} works without the VPN");
    }

    vpn::configure(lab, None)?;
    lab.hosts().iter().try_for_each(vpn::up)?;
    for host in lab.hosts() {
        advertise_tunnel(host)?;
        host.stop_agent()?;
        host.start_agent(&[])?;
    }
    expect_mtus(lab, 1370, 1290)?;
    expect_traffic(lab, &services)
}

fn tunnel_restarts(lab: &Lab) -> Result<()> {
    let [router, _] = add_routers(lab)?;
    router.exec(&["nft", RECORD_PORTS])?;
    form_cluster_on_vpn(lab)?;
    let services = start_services(lab)?;
    expect_traffic(lab, &services)?;
    for host in [lab.host(2), lab.host(1)] {
        vpn::down(host)?;
        for Service { name, client, backend, .. } in &services {
            ensure!(client.ping(backend.v4()).is_err(), "{name} works without the tunnel");
        }
        host.expect_problem("address_missing", true)?;
        vpn::up(host)?;
        expect_traffic(lab, &services).with_context(|| format!("{}'s new tunnel", host.name()))?;
    }
    // This agent never sees its address missing, only on a new device.
    let h3 = lab.host(3);
    h3.with_agent_paused(|| vpn::down(h3).and_then(|()| vpn::up(h3)))?;
    expect_traffic(lab, &services)?;

    // Without the tunnel, the default route matches the peers. Cleartext must not follow it.
    has_seen_only_the_tunnel(&router)
}

/// Hosts prefer `eth0`, where the public host responds to those behind NAT.
fn second_address(lab: &Lab) -> Result<()> {
    let routers = add_routers(lab)?;
    vpn::configure(lab, None)?;
    for router in &routers {
        router.exec(&["nft", RECORD_PORTS])?;
    }
    for host in lab.hosts() {
        vpn::up(host)?;
        host.configure("advertise", Some("eth0,wg0"))?;
    }
    lab.form_cluster()?;
    let services = start_services(lab)?;
    expect_traffic(lab, &services)?;

    // The VPN stops under a running agent, and is still down when the next agent starts.
    let h2 = lab.host(2);
    let Service { client, backend, .. } = &services[0];
    vpn::down(h2)?;
    ensure!(client.ping(backend.v4()).is_err(), "the network works without the tunnel");
    h2.kill_agent()?;
    h2.start_agent(&[])?;
    h2.expect_no_drift(TIMEOUT)?;
    ensure!(client.ping(backend.v4()).is_err(), "the network works without the tunnel");
    vpn::up(h2)?;
    expect_traffic(lab, &services)?;
    routers.iter().try_for_each(has_seen_only_the_tunnel)
}

fn moved_route(lab: &Lab) -> Result<()> {
    add_routers(lab)?;
    form_cluster_on_vpn(lab)?;
    let _services = start_services(lab)?;
    let h2 = lab.host(2);
    let expect_confined = |expected: [bool; 2]| {
        eventually("the rules confine the VPN's peers", TIMEOUT, || {
            let set = h2.exec(&["nft", "list set inet overlayd vpn_peers4"])?;
            ensure!(["10.99.0.1", "10.99.0.3"].map(|peer| set.contains(peer)) == expected, "{set}");
            Ok(())
        })
    };
    expect_confined([true, true])?;

    // The VPN keeps its address while it is down, and a LAN's subnet covers the peers.
    h2.exec(&["sh", "-ec", "ip address add 10.99.7.2/16 dev eth0; ip link set wg0 down"])?;
    h2.kill_agent()?;
    h2.start_agent(&[])?;
    h2.expect_no_drift(TIMEOUT)?;
    expect_confined([true, true])?;

    // The VPN runs without its route, so the LAN's still matches the first peer.
    h2.namespace().sh("ip link set wg0 up && ip route flush dev wg0")?;
    h2.namespace().sh("ip route add 10.99.0.3 via 10.99.7.1")?;
    expect_confined([true, false])
}

fn has_seen_only_the_tunnel(router: &Namespace) -> Result<()> {
    let ports = router.exec(&["nft", "list set ip ovt-seen ports"])?;
    let has = |port| ports.split([' ', ',', '\t']).any(|word| word == port);
    ensure!(has("51820") && !has("7948"), "{ports}");
    Ok(())
}

/// Hosts join by their configuration, and host 3 then reboots. The MTU is Tailscale's.
fn late_tunnel(lab: &Lab) -> Result<()> {
    let [hub, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    add_routers(lab)?;
    vpn::configure(lab, Some(1280))?;
    lab.hosts().iter().try_for_each(advertise_tunnel)?;
    vpn::up(hub)?;
    hub.start_agent(&[])?;
    let init = hub.json(&["init"])?;
    let token = init["manager_token"].as_str().context("no token")?;
    for host in [h2, h3] {
        host.set_agent_variable("OVERLAYD_TOKEN", token);
        host.start_agent(&["--join", "10.99.0.1"])?;
        host.expect_problem("address_missing", true)?;
        vpn::up(host)?;
    }
    lab.all_alive()?;

    h3.stop_agent()?;
    h3.overlayd(&["teardown"])?.ok()?;
    vpn::down(h3)?;
    h3.start_agent(&[])?;
    h3.expect_problem("address_missing", true)?;
    vpn::up(h3)?;
    lab.all_alive()?;
    let services = start_services(lab)?;
    expect_mtus(lab, 1230, 1280)?;
    expect_traffic(lab, &services)
}

fn add_routers(lab: &Lab) -> Result<[Namespace; 2]> {
    Ok([translate(lab, 2)?, translate(lab, 3)?])
}

fn advertise_tunnel(host: &Host) -> Result<()> {
    let setting = vpn::block_with("advertise:")?;
    let (key, value) = setting.trim().split_once(": ").context("expected one setting")?;
    host.configure(key, Some(value))
}

fn form_cluster_on_vpn(lab: &Lab) -> Result<()> {
    vpn::configure(lab, None)?;
    for host in lab.hosts() {
        host.start_agent(&[])?;
        vpn::up(host)?;
    }
    let (hub, commands) = (lab.host(1), vpn::block_with("--advertise wg0")?);
    let [init, join] = Vec::from_iter(commands.lines())[..] else {
        bail!("expected two commands: {commands}")
    };
    let created = hub.json(&arguments(init))?;
    let join = join.replace("OVL1-...", created["manager_token"].as_str().context("no token")?);
    for host in &lab.hosts()[1..] {
        host.overlayd(&arguments(&join))?.ok()?;
    }
    lab.all_alive()
}

/// A command line without its program and its comment.
fn arguments(line: &str) -> Vec<&str> {
    line.split_whitespace().skip(1).take_while(|word| *word != "#").collect()
}

/// A service on a network of the same name, with a client on host 2 and a backend on host 3.
struct Service {
    name: &'static str,
    published_port: &'static str,
    client: Sandbox,
    backend: Sandbox,
}

fn start_services(lab: &Lab) -> Result<[Service; 2]> {
    lab.host(1).apply(STACK)?;
    let start = |name, published_port| -> Result<Service> {
        lab.hosts().iter().try_for_each(|host| host.expect_network(name))?;
        let (server, flags) = (echo("echo", &["7"]), ["--service", &format!("shop_{name}")]);
        let client = lab.host(2).run(name, "client", &server)?;
        let backend = lab.host(3).run_with(name, "backend", &flags, &server)?;
        Ok(Service { name, published_port, client, backend })
    };
    Ok([start("plain", "7001")?, start("secret", "7002")?])
}

fn expect_mtus(lab: &Lab, plain: u32, encrypted: u32) -> Result<()> {
    eventually("the networks' MTUs fit the tunnel", TIMEOUT, || {
        for host in lab.hosts() {
            let mtus = &host.local_status()?["mtu"]["networks"];
            ensure!(mtus["plain"] == plain && mtus["secret"] == encrypted, "{mtus}");
        }
        Ok(())
    })
}

/// Waits for a healthy cluster. Then packets of every size must pass at the first attempt, and so
/// must a download from the hub's public address.
fn expect_traffic(lab: &Lab, services: &[Service]) -> Result<()> {
    let public = lab.host(1).address();
    eventually("the services respond, and no host has a problem", TIMEOUT, || {
        for host in lab.hosts() {
            let problems = &host.local_status()?["problems"];
            ensure!(*problems == json!([]), "{}: {problems}", host.name());
        }
        for Service { name, published_port, client, .. } in services {
            let replies = client.exec(&ask(&["each", "7", name]))?
                + &lab.fabric().exec(&ask(&["each", published_port, &public]))?;
            ensure!(replies.matches(" echo ").count() == 4, "{replies}");
        }
        lab.hosts().iter().try_for_each(|host| host.overlayd(&["verify"])?.ok().map(drop))
    })?;
    for Service { name, published_port, client, backend } in services {
        client.exec(&["python3", "-c", SIZES, name, backend.v6()]).context(*name)?;
        backend.exec(&["python3", "-c", SIZES, client.v4()]).context(*name)?;
        let bytes = lab.fabric().exec(&ask(&["big", &public, published_port, "300000"]))?;
        ensure!(bytes.trim() == "300000", "{name}: {bytes}");
    }
    Ok(())
}

const STACK: &str = "\
name: shop
services:
  plain: {networks: [plain], ports: ['7001:7', '7001:7/udp']}
  secret: {networks: [secret], ports: ['7002:7', '7002:7/udp']}
networks:
  plain: {name: plain, enable_ipv6: true}
  secret: {name: secret, enable_ipv6: true, driver_opts: {encrypted: 'true'}}
";
/// Records the UDP ports that the host behind a router sends to.
const RECORD_PORTS: &str = "table ip ovt-seen { set ports { type inet_service; flags dynamic; };
    chain seen { type filter hook prerouting priority -300; iifname lan add @ports { udp dport }; }; }";
const TIMEOUT: Duration = Duration::from_secs(60);
