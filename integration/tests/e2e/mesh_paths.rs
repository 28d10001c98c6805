//! Return paths of the routing mesh: ICMP errors, packet sizes, asymmetric routes, and a backend
//! with another default route.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Job, Lab, Scenario, ask, echo, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("mesh::icmp_errors_and_large_packets_return", 3, errors_and_sizes)
            .needs(Feature::SERVICES),
        Scenario::new(
            "mesh::a_backend_on_two_networks_replies_on_the_network_of_the_request",
            2,
            two_networks,
        )
        .needs(Feature::SERVICES),
    ]
}

const FILE: &str = "\
name: shop
services:
  echo:
    networks: [net]
    ports: ['7000:7/tcp', '7000:7/udp', '7009:9/tcp', '7009:9/udp']
networks:
  net: {enable_ipv6: true}
  other: {}
";

fn errors_and_sizes(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.apply(FILE)?;
    for host in lab.hosts() {
        host.expect_network("shop_net")?;
    }
    let backend =
        h2.run_with("shop_net", "echo", &["--service", "shop_echo"], &echo("echo", &["7"]))?;
    let client = |words: &[&str]| lab.fabric().exec(&ask(words));

    for (at, other, source) in [
        (h1.address(), h3.address(), lab.router()),
        (h1.address_v6(), h3.address_v6(), lab.router_v6()),
    ] {
        eventually("the echo is served", TIMEOUT, || {
            for address in [&at, &other] {
                let said = client(&["each", "7000", address])?;
                ensure!(said.matches(&format!(" echo {source} ")).count() == 2, "{said}");
            }
            Ok(())
        })?;
        // The backend does not listen on this port.
        let said = client(&["each", "7009", &at])?;
        ensure!(said.matches(" ECONNREFUSED").count() == 2, "{said}");
        // The client uses one source port to connect through two nodes at the same time.
        for (protocol, port) in [("tcp", "5555"), ("udp", "5556")] {
            let said = client(&["same", protocol, port, "7000", &at, &other])?;
            ensure!(said.matches(&format!("echo {source} ")).count() == 4, "{protocol}: {said}");
        }
        // The sender learns the tunnel's path MTU.
        let mtu = client(&["mtu", &at, "7000"])?;
        ensure!(mtu.trim() == "1450", "the path's MTU is learnt as {mtu}");
        ensure!(client(&["big", &at, "7000", "3000000"])?.trim() == "3000000", "not all comes");
    }

    // The return path from the ingress node to the client has an even smaller MTU.
    let narrow = |way: &str| -> Result<()> {
        for (family, to, bits) in [("-4", lab.router(), 32), ("-6", lab.router_v6(), 128)] {
            let to = format!("{to}/{bits}");
            let route = [family, "route", way, &to, "dev", "eth0", "mtu", "1300"];
            h1.namespace().ip(&route)?;
        }
        Ok(())
    };
    narrow("add")?;
    for at in [h1.address(), h1.address_v6()] {
        let got = client(&["big", &at, "7000", "300000"])?;
        ensure!(got.trim() == "300000", "of 300000 bytes over a narrow way {got} came");
    }
    for (family, source) in [("-4", lab.router()), ("-6", lab.router_v6())] {
        let route = backend.exec(&["ip", family, "route", "get", source])?;
        ensure!(route.contains("mtu 1300"), "the backend has not learnt it: {route}");
    }
    narrow("del")
}

fn two_networks(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(FILE)?;
    for network in ["shop_net", "shop_other"] {
        h2.expect_network(network)?;
    }
    // The first network has the default route, and the port is published on the other.
    let sandbox = lab.namespace("both")?;
    let path = sandbox.path().to_string_lossy().into_owned();
    for (network, name, flags) in [
        ("shop_other", "both-other", &[][..]),
        ("shop_net", "both-net", &["--service", "shop_echo"][..]),
    ] {
        let attach = ["attach", "--network", network, "--name", name, "--netns", &path];
        h2.overlayd(&[&attach, flags].concat())?.ok()?;
    }
    let words = echo("echo", &["7"]);
    let (program, args) = words.split_first().context("a command")?;
    let mut command = sandbox.command(program);
    command.args(args);
    let mut server = Job::start(command, &h2.jobs())?;
    server.expect_output("ready", TIMEOUT)?;

    let neighbour = h1.run("shop_net", "neighbour", &["sleep", "600"])?;
    for (host, source) in [
        (h1.address(), lab.router()),
        (h2.address(), lab.router()),
        (h1.address_v6(), lab.router_v6()),
        (h2.address_v6(), lab.router_v6()),
    ] {
        eventually(&format!("{host} is served"), TIMEOUT, || {
            let said = lab.fabric().exec(&ask(&["each", "7000", &host]))?;
            ensure!(said.matches(&format!(" echo {source} ")).count() == 2, "{said}");
            Ok(())
        })?;
    }
    for (name, source) in [(4, neighbour.v4()), (6, neighbour.v6())] {
        let vip = neighbour.resolve("echo", name)?.pop().context("an address")?;
        let said = neighbour.exec(&ask(&["each", "7", &vip]))?;
        ensure!(said.matches(&format!(" echo {source} ")).count() == 2, "by VIP: {said}");
    }
    Ok(())
}

const TIMEOUT: Duration = Duration::from_secs(15);
