//! Packets of every size pass between hosts with different MTUs, and over narrow paths that send no
//! ICMP.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Host, Lab, Sandbox, Scenario, ask, echo, eventually, eventually_contains,
};
use serde_json::{Value, json};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("mtu::every_size_passes_while_the_path_changes", 2, changing_path)
            .full_tier()
            .needs(Feature::SERVICES),
        Scenario::new("mtu::a_1280_byte_ipv6_underlay_works", 2, narrow_ipv6_underlay)
            .needs(Feature::SERVICES),
        Scenario::new("mtu::a_running_docker_container_follows_the_mtu", 2, docker_container)
            .full_tier()
            .needs(&docker),
    ]
}

fn changing_path(lab: &Lab) -> Result<()> {
    set_link_mtu(lab, 2, 1492)?;
    lab.form_cluster()?;
    let (h1, endpoints) = (lab.host(1), start_endpoints(lab)?);
    working_mtus(lab, 1442, 1362)?;
    every_size_passes(lab, &endpoints)?;
    let pairs = h1.list(&["test"])?;
    let shown = json!([pairs[0]["ipv4"]["mtu"], pairs[0]["ipv6"]["mtu"], pairs[0]["path_mtu"]]);
    ensure!(shown == json!([1442, 1442, 1492]), "{pairs:?}");

    // A switch drops long frames without ICMP, and it does not fragment.
    let narrow = "add chain bridge lab narrow { type filter hook forward priority 1; }; \
        add rule bridge lab narrow meta length > 1280 drop";
    lab.fabric().exec(&["nft", narrow])?;
    working_mtus(lab, 1230, 1280)?;
    every_size_passes(lab, &endpoints)?;
    ensure!(h1.json(&["status"])?["problems"] == json!([]));

    lab.fabric().exec(&["nft", "add rule bridge lab narrow ip frag-off & 0x3fff != 0 drop"])?;
    h1.expect_problem_text("fragments_dropped", TIMEOUT)?;
    working_mtus(lab, 1230, 1150)?;
    every_size_passes(lab, &endpoints)?;

    // The measured path MTU survives an agent restart, even if it cannot be measured again.
    lab.host(2).kill_agent()?;
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    eventually("the limit is still reported", TIMEOUT, || {
        let mtu = &h1.json(&["status"])?["mtu"];
        ensure!(mtu["paths"][0]["drops_fragments"] == true, "{mtu}");
        Ok(())
    })?;

    set_link_mtu(lab, 2, 1500)?;
    lab.fabric().exec(&["nft", "flush chain bridge lab narrow"])?;
    lab.host(2).start_agent(&[])?;
    working_mtus(lab, 1450, 1370)?;
    every_size_passes(lab, &endpoints)
}

fn narrow_ipv6_underlay(lab: &Lab) -> Result<()> {
    for n in [1, 2] {
        set_link_mtu(lab, n, 1280)?;
        lab.host(n).start_agent(&["--advertise", &lab.host(n).address_v6()])?;
    }
    let init = lab.host(1).json(&["init", "--trusted", Lab::TRUSTED])?;
    let token = init["worker_token"].as_str().context("no token")?;
    lab.host(2).overlayd(&["join", &lab.host(1).address_v6(), "--token", token])?.ok()?;
    let endpoints = start_endpoints(lab)?;
    working_mtus(lab, 1210, 1280)?;
    every_size_passes(lab, &endpoints)
}

fn docker_container(lab: &Lab) -> Result<()> {
    set_link_mtu(lab, 2, 1400)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let engine = Engine::start(h1)?;
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h2.expect_network("app")?;
    engine.has_network("app")?;
    let remote = h2.run("app", "remote", &["sleep", "600"])?;
    engine.docker(&["run", "-d", "--network", "app", "--name", "web", "image", "sleep", "600"])?;
    let web = engine.namespace("web")?;
    let inside = |words: &[&str]| web.exec(words);
    let has = |words: &[&str], mtu: &str| {
        eventually_contains(&format!("{words:?} shows {mtu}"), TIMEOUT, mtu, || inside(words))
    };
    has(&["ip", "route", "get", remote.v4()], "mtu 1350")?;
    has(&["ip", "link", "show", "eth0"], "mtu 1450")?;
    inside(&["ping", "-c", "1", "-W", "10", "-s", "4000", remote.v4()])?;

    h1.stop_agent()?;
    set_link_mtu(lab, 1, 1380)?;
    h1.start_agent(&[])?;
    has(&["ip", "link", "show", "eth0"], "mtu 1330")
}

/// Sets the MTU of a host's interface and of its switch port.
fn set_link_mtu(lab: &Lab, host: usize, mtu: u32) -> Result<()> {
    lab.host(host).namespace().ip(&["link", "set", "eth0", "mtu", &mtu.to_string()])?;
    for host in lab.hosts() {
        // Limit GSO to one segment, or large packets would cross the fabric unsegmented.
        host.namespace().ip(&["link", "set", "eth0", "gso_max_segs", "1"])?;
    }
    lab.fabric().ip(&["link", "set", &format!("h{host}"), "mtu", &mtu.to_string()]).map(drop)
}

/// A network's client on host 1, its backend on host 2, and the service's name and published port.
struct Endpoints {
    client: Sandbox,
    backend: Sandbox,
    service: &'static str,
    port: &'static str,
}

fn start_endpoints(lab: &Lab) -> Result<Vec<Endpoints>> {
    let file = "\
name: shop
services:
  open: {networks: [plain], ports: ['7001:7']}
  closed: {networks: [secret], ports: ['7002:7']}
networks:
  plain: {enable_ipv6: true}
  secret: {enable_ipv6: true, driver_opts: {encrypted: 'true'}}
";
    lab.host(1).apply(file)?;
    let start = |(network, service, port)| {
        lab.host(2).expect_network(network)?;
        let (server, flags) = (echo("echo", &["7"]), ["--service", &format!("shop_{service}")]);
        let client = lab.host(1).run(network, "client", &server)?;
        let backend = lab.host(2).run_with(network, "backend", &flags, &server)?;
        Ok(Endpoints { client, backend, service, port })
    };
    let networks = [("shop_plain", "open", "7001"), ("shop_secret", "closed", "7002")];
    networks.into_iter().map(start).collect()
}

/// Waits until both hosts report and have programmed these working MTUs.
fn working_mtus(lab: &Lab, plain: u32, encrypted: u32) -> Result<()> {
    let has = |host: &Host| {
        let networks: Value = host.json(&["status"])?["mtu"]["networks"].take();
        ensure!(
            networks["shop_plain"] == plain && networks["shop_secret"] == encrypted,
            "{networks}"
        );
        host.overlayd(&["verify"])?.ok().map(drop)
    };
    eventually(&format!("the working MTUs are {plain} and {encrypted}"), TIMEOUT, || {
        lab.hosts().iter().try_for_each(has)
    })
}

fn every_size_passes(lab: &Lab, networks: &[Endpoints]) -> Result<()> {
    for Endpoints { client, backend, service, port } in networks {
        let vips = eventually("the service has its backend", TIMEOUT, || {
            let vips = [client.resolve(service, 4)?, client.resolve(service, 6)?].concat();
            let replies = client.exec(&ask(&["each", "7", &vips[0], &vips[1]]))?;
            ensure!(replies.matches(" echo ").count() == 4, "{replies}");
            Ok(vips)
        })?;
        client.exec(&["python3", "-c", SIZES, backend.v4(), backend.v6(), &vips[0], &vips[1]])?;
        backend.exec(&["python3", "-c", SIZES, client.v4(), client.v6()])?;
        for ingress in [lab.host(1).address(), lab.host(1).address_v6()] {
            eventually("a download through the routing mesh completes", TIMEOUT, || {
                let bytes = lab.fabric().exec(&ask(&["big", &ingress, port, "300000"]))?;
                ensure!(bytes.trim() == "300000", "{bytes}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Sends UDP datagrams of many sizes to each address, each only once, and then downloads over TCP.
pub(crate) const SIZES: &str = "\
import socket, sys
for address in sys.argv[1:]:
    family = socket.AF_INET6 if ':' in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as s:
        s.settimeout(10)
        for size in [*range(1500, 1050, -3), 4000, 30000]:
            s.sendto(bytes(size), (address, 7))
            try:
                s.recv(99)
            except OSError:
                sys.exit(f'{size} bytes to {address} are lost')
    with socket.create_connection((address, 7), 10) as s:
        s.send(b'big 300000')
        assert len(s.makefile('rb').read()) == 300000
";

const TIMEOUT: Duration = Duration::from_secs(30);
