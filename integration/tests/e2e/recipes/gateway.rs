//! The guide "Connect a laptop to a network", with its commands and `deploy/examples/gateway`.

mod client;

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use integration::recipes::code_block;
use integration::{
    Feature, Finished, Internet, Lab, Namespace, Scenario, eventually, recipe_program,
};

use self::client::Client;
use crate::deploy::fleet::{Fleet, RUN};
use crate::transcript::{check_output, run_step};

pub(super) fn scenarios() -> Vec<Scenario> {
    let programs = [Feature::Docker, Feature::Ssh, Feature::Servers, Feature::Recipes];
    let scenario = Scenario::new("recipes::gateway::laptops_join_and_leave", 2, join_and_leave);
    vec![scenario.needs(&[Feature::SERVICES, &programs].concat()).full_tier()]
}

/// The gateway runs on host 1. The laptops' endpoint and the application are on host 2.
fn join_and_leave(lab: &Lab) -> Result<()> {
    let guide = fs::read_to_string(format!("{REPOSITORY}/docs/guides/connect-a-laptop.md"))?;
    let scripts = Vec::from_iter(guide.split("```").filter_map(|block| block.strip_prefix("sh\n")));
    let [create_key, add, connect, disconnect, remove, deploy] = scripts[..] else {
        bail!("expected six scripts")
    };
    let packages = recipe_program("keepalived")?.with_file_name("gateway");
    ensure!(packages.is_dir(), "no packages for the gateway: run integration/recipes.sh");
    let [first, second] = [Client::new(lab, 1, &packages)?, Client::new(lab, 2, &packages)?];
    let _internet = Internet::start(lab, &format!("www.example.com A {OUTSIDE}"))?;
    let (fleet, home) = (Fleet::start(lab)?, lab.host(1).home());
    fleet.up(SHOP)?.ok()?;
    let serve = |service| Internet::serve(lab, &namespace_of(&fleet, 2, service)?);
    let [web, _db] = [serve("web")?, serve("db")?];

    let base_image = format!("{REPOSITORY}/integration/tests/e2e/recipes/gateway/base-image.sh");
    lab.host(1).exec(&["bash", &base_image, &packages.to_string_lossy()])?;
    lab.host(1).exec(&["cp", "-r", &format!("{REPOSITORY}/deploy/examples/gateway"), "."])?;
    // Docker would forward public names to this machine's DNS servers, which the lab cannot reach.
    let lab_dns = format!("services:\n  gateway:\n    dns: {}\n", lab.router());
    fs::write(home.join("gateway/compose.override.yaml"), lab_dns)?;
    on_manager(lab, deploy)?.ok()?;
    for laptop in [&first, &second] {
        let key = format!("{}.pub", laptop.name);
        laptop.sh(&create_key.replace("laptop1", &laptop.name))?.ok()?;
        fs::copy(laptop.home.join(&key), home.join(&key))?;
        on_manager(lab, &add.replace("laptop1", &laptop.name))?.ok()?;
        fs::copy(home.join("shop.conf"), laptop.home.join("shop.conf"))?;
        laptop.sh(connect)?.ok()?;
    }
    run_step(&guide, "getent", |line| first.sh(line))?;
    refuses_bad_peers(lab)?;

    let (vip, container) = (first.resolve("web")?, first.resolve("tasks.web")?);
    ensure!(vip != container && first.resolve("web.shop_default.overlay.internal")? == vip);
    ensure!(first.resolve("www.example.com")? == OUTSIDE);
    for address in [&vip, &container] {
        ensure!(first.get(address)?.ok()?.starts_with(&format!("{container} ")));
        passes_large_packets(&first, address).with_context(|| format!("to {address}"))?;
    }
    stays_in_the_network(&fleet, &first, &second)?;
    obeys_allow_from(&fleet, &first, code_block(&guide, "yaml")?)?;

    let (mut removed, mut kept) = (open(&first, &vip)?, open(&second, &vip)?);
    echo(&mut removed, b"before the removal")?;
    let removal = on_manager(lab, remove)?;
    check_output(code_block(&guide, "text")?, &removal)?;
    let peers = removal.stdout;
    ensure!(peers.starts_with("laptop2 10.98.0.3 ") && peers.lines().count() == 1, "{peers}");
    removed.write_all(b"after the removal")?;
    first.get(&vip)?.fails(CURL_TIMEOUT)?;
    echo(&mut kept, b"still connected").context("the other laptop's connection")?;
    let log = web.stdout();
    ensure!(log.contains("before the removal") && !log.contains("after the removal"), "{log}");

    for restart in ["overlayd service restart vpn_gateway", REPLACE] {
        let started = inspect(&fleet, 1, "gateway", "{{.State.StartedAt}}")?;
        on_manager(lab, restart)?.ok()?;
        ensure!(inspect(&fleet, 1, "gateway", "{{.State.StartedAt}}")? != started);
        eventually(&format!("a laptop reconnects after {restart}"), SOON, || {
            second.get("web")?.ok()
        })?;
        passes_large_packets(&second, &vip).context(restart)?;
        second.get("db")?.fails(CURL_REFUSED)?;
    }
    // A new tunnel starts its handshake at once.
    first.sh(&format!("{disconnect}wg-quick up ./shop.conf"))?.ok()?;
    first.get(&vip)?.fails(CURL_TIMEOUT).map(drop)
}

fn refuses_bad_peers(lab: &Lab) -> Result<()> {
    for (arguments, code, reason) in [
        ("add laptop1 $(wg genkey | wg pubkey)", 1, "exists"),
        ("add laptop3 $(cat laptop2.pub)", 1, "another peer has this key"),
        ("add laptop3 laptop3.pub", 1, "invalid public key"),
        ("remove ../private.key", 1, "invalid name"),
        ("remove laptop3", 1, "no peer"),
        ("add laptop3", 2, "usage"),
    ] {
        on_manager(lab, &format!("overlayd service exec vpn_gateway -- gateway {arguments}"))?
            .explains(code, &[reason])?;
    }
    Ok(())
}

/// Echoes full TCP segments, and datagrams that fill the tunnel, exceed it, and exceed the network.
fn passes_large_packets(laptop: &Client, address: &str) -> Result<()> {
    let mut stream = open(laptop, address)?;
    (0..16).try_for_each(|round| echo(&mut stream, &vec![round; 1 << 16])).context("TCP")?;
    let socket = laptop.namespace.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.connect((address, 80))?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    [1252, 1300, 8000].into_iter().try_for_each(|size| {
        // The server learns the tunnel's MTU from the first reply that exceeds it.
        eventually(&format!("a datagram of {size} bytes returns"), SOON, || {
            socket.send(&vec![0; size])?;
            ensure!(socket.recv(&mut [0; 9000])? == size);
            Ok(())
        })
    })
}

/// Routes other destinations into the tunnel. The gateway itself reaches each of them.
fn stays_in_the_network(fleet: &Fleet<'_>, laptop: &Client, other: &Client) -> Result<()> {
    let (lab, gateway) = (fleet.lab, namespace_of(fleet, 1, "gateway")?);
    let machines = [lab.host(1).namespace(), lab.host(2).namespace(), &other.namespace];
    let servers = machines.into_iter().map(|machine| Internet::serve(lab, machine));
    let _servers = servers.collect::<Result<Vec<_>>>()?;
    laptop.sh(ROUTE_ALL_TCP)?.ok()?;
    on_manager(lab, APPLY_EXTERNAL)?.ok()?;
    let external = eventually("the external service resolves", SOON, || laptop.resolve("billing"))?;
    let [h1, h2] = [1, 2].map(|n| lab.host(n).address());
    let own_host = laptop.resolve("host.docker.internal")?;
    for address in [&*h1, &h2, &own_host, OUTSIDE, &external, "10.98.0.3"] {
        let curl = ["curl", "--noproxy", "*", "-fsSm10", address];
        eventually("the gateway connects", SOON, || gateway.exec(&curl))?;
        laptop.get(address)?.fails(CURL_REFUSED)?;
    }
    Ok(())
}

fn obeys_allow_from(fleet: &Fleet<'_>, laptop: &Client, rules: &str) -> Result<()> {
    let names = ["db", "tasks.db"];
    names.iter().try_for_each(|name| laptop.get(name)?.ok().map(drop))?;
    fs::write(fleet.lab.host(1).home().join("compose.override.yaml"), rules)?;
    fleet.up(SHOP)?.ok()?;
    for name in names {
        eventually("db refuses the laptop", SOON, || laptop.get(name)?.fails(CURL_REFUSED))?;
    }
    fleet.exec(2, "web", "curl -fsSm30 http://db/")?;
    laptop.get("web")?.ok().map(drop)
}

fn on_manager(lab: &Lab, script: &str) -> Result<Finished> {
    let mut command = lab.host(1).command("sh");
    command.args(["-ec", script]);
    lab.host(1).spawn_command(command)?.wait(RUN)
}

fn container_id(fleet: &Fleet<'_>, host: usize, service: &str) -> Result<String> {
    let containers = fleet.containers(service)?;
    let id = containers[host - 1].first().with_context(|| format!("no {service} on h{host}"))?;
    Ok(id.clone())
}

fn inspect(fleet: &Fleet<'_>, host: usize, service: &str, format: &str) -> Result<String> {
    let id = container_id(fleet, host, service)?;
    fleet.engines[host - 1].docker(&["inspect", "--format", format, &id])
}

fn namespace_of(fleet: &Fleet<'_>, host: usize, service: &str) -> Result<Namespace> {
    fleet.engines[host - 1].namespace(&container_id(fleet, host, service)?)
}

fn open(laptop: &Client, address: &str) -> Result<TcpStream> {
    let stream = laptop.namespace.within(|| Ok(TcpStream::connect((address, 80))?))?;
    stream.set_read_timeout(Some(SOON))?;
    stream.set_write_timeout(Some(SOON))?;
    Ok(stream)
}

fn echo(stream: &mut TcpStream, data: &[u8]) -> Result<()> {
    let mut reply = vec![0; data.len()];
    stream.write_all(data)?;
    stream.read_exact(&mut reply)?;
    ensure!(reply == data, "the echo differs");
    Ok(())
}

/// An encrypted network has the smaller MTU.
const SHOP: &str = "
services:
  web: &remote
    <<: *idle
    deploy: {placement: {constraints: [node.hostname == h2]}}
  db: *remote
networks:
  default:
    x-overlayd: {encrypted: true}
";
const APPLY_EXTERNAL: &str = "overlayd apply -p partner -f - <<END
services: {billing: {x-overlayd: {external: ['203.0.113.1:80']}}}
networks: {default: {name: shop_default, external: true}}
END";
const ROUTE_ALL_TCP: &str = "wg set shop peer $(wg show shop peers) allowed-ips 0.0.0.0/0
    ip route add default dev shop table 100
    ip rule add ipproto tcp table 100";
const REPLACE: &str = "cd gateway
    echo '    environment: [VERSION=2]' >> compose.override.yaml
    overlayd up";
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const OUTSIDE: &str = "203.0.113.1";
const CURL_REFUSED: i32 = 7;
const CURL_TIMEOUT: i32 = 28;
const SOON: Duration = Duration::from_secs(30);
