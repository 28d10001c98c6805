//! Published ports while nodes join and leave, without backends, on an internal network, and with a
//! backend that has its own default route.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Feature, Host, Job, Lab, Scenario, ask, echo, eventually, is_full_run};

use crate::fast_path_routed::sockets::TCP;
use crate::vips::Path;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("mesh::nodes_come_and_go_with_their_ports", 3, nodes_come_and_go)
            .needs(Feature::SERVICES),
        Scenario::new("mesh::a_port_without_backends_is_refused_at_once", 2, nobody_serves)
            .needs(Feature::SERVICES),
        Scenario::new("mesh::an_internal_network_publishes_and_stays_closed", 2, internal)
            .needs(Feature::SERVICES),
        Scenario::new("mesh::a_backend_with_its_own_default_route_serves", 2, own_way_out)
            .needs(Feature::SERVICES),
    ]
}

pub(crate) const FILE: &str = "\
name: shop
services:
  echo:
    networks: [net]
    ports: ['7000:7/tcp', '7000:7/udp']
networks:
  net: {}
";

fn nodes_come_and_go(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let before = h3.traces()?;
    lab.form_cluster_of(2)?;
    h1.apply(FILE)?;
    h2.expect_network("shop_net")?;
    let words = echo("echo", &["7"]);
    let _echo = h2.run_with("shop_net", "echo", &["--service", "shop_echo"], &words)?;
    served(lab, h1)?;
    // The port is ready on the local host as soon as `apply` returns.
    for port in ["7001", "7000"] {
        h1.apply(&FILE.replace("7000", port))?;
        let said = h1.exec(&ask(&["each", port, "127.0.0.1", "::1"]))?;
        ensure!(said.matches(" echo ").count() == 4, "{said}");
    }
    let join = || {
        let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
        h3.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok()
    };
    let free = || {
        eventually("nothing of the port is left", TIMEOUT, || {
            ensure!(h3.hidden_namespaces().is_empty(), "a network is left");
            let _server = serve(h3.command("python3"), h3, "own", "7000")?;
            let said = lab.fabric().exec(&ask(&["each", "7000", &h3.address()]))?;
            ensure!(said.matches(" own ").count() == 2, "{said}");
            Ok(())
        })
    };

    // A joining node publishes existing ports, and a leaving node releases them.
    h3.start_agent(&[])?;
    join()?;
    served(lab, h3)?;
    h3.overlayd(&["node", "leave"])?.ok()?;
    free()?;
    served(lab, h1)?;

    // A removed node releases them too.
    join()?;
    served(lab, h3)?;
    h1.overlayd(&["node", "rm", "h3", "--force"])?.ok()?;
    free()?;
    served(lab, h1)?;
    h3.stop_agent()?;
    h3.overlayd(&["teardown"])?.ok()?;
    h3.traces()?.same_as(&before)
}

fn nobody_serves(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let h1 = lab.host(1);
    let file = FILE.replace("net: {}", "net: {enable_ipv6: false}");
    h1.apply(&file)?;
    for host in lab.hosts() {
        // Wait for the reservation first, to check that datagrams are rejected and not swallowed by
        // the reserving socket.
        eventually("the port is published", TIMEOUT, || {
            let sockets = host.exec(&["ss", "-Haun", "sport = :7000"])?;
            ensure!(sockets.contains("0.0.0.0:7000"), "{sockets}");
            ensure!(
                !sockets.contains("[::]:7000"),
                "of a family that the network lacks: {sockets}"
            );
            let rules = host.exec(&["nft", "list", "map", "inet", "overlayd", "mesh_pub4"])?;
            ensure!(rules.matches(". 7000 :").count() == 2, "{rules}");
            Ok(())
        })?;
        let refused = |from: &dyn Fn(&[&str]) -> Result<String>, addresses: &[&str]| {
            let said = from(&ask(&[&["each", "7000"], addresses].concat()))?;
            ensure!(said.lines().all(|line| line.ends_with(" ECONNREFUSED")), "{said}");
            ensure!(said.lines().count() == 2 * addresses.len(), "{said}");
            Ok(())
        };
        let (v4, v6) = (host.address(), host.address_v6());
        refused(&|words| lab.fabric().exec(words), &[&v4, &v6])?;
        refused(&|words| host.exec(words), &["127.0.0.1", "::1", &v4, &v6])?;
    }
    Ok(())
}

fn internal(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(&FILE.replace("net: {}", "net: {internal: true}"))?;
    for host in lab.hosts() {
        host.expect_network("shop_net")?;
    }
    let words = echo("echo", &["7"]);
    let backend = h2.run_with("shop_net", "echo", &["--service", "shop_echo"], &words)?;
    let client = h1.run("shop_net", "client", &["sleep", "600"])?;
    for host in lab.hosts() {
        served(lab, host)?;
    }

    // Direct traffic is blocked both out of and into the network.
    let outside = serve(lab.fabric().command("python3"), h1, "outside", "9000")?;
    let said = h1.exec(&ask(&["each", "9000", lab.router(), lab.router_v6()]))?;
    ensure!(said.matches(" outside ").count() == 4, "{said}");
    for sandbox in [&backend, &client] {
        let said = sandbox.exec(&ask(&["each", "9000", lab.router(), lab.router_v6()]))?;
        ensure!(!said.contains(" outside "), "an internal network has a way out: {said}");
        ensure!(!said.contains(" TimeoutError"), "it is not told: {said}");
    }
    let said = h2.exec(&ask(&["each", "7", backend.v4(), backend.v6()]))?;
    ensure!(!said.contains(" echo "), "an internal network has a way in: {said}");
    drop(outside);

    // Without published ports, the internal network has no uplink to the host.
    let file = FILE.replace("    ports: ['7000:7/tcp', '7000:7/udp']\n", "");
    h1.apply(&file.replace("net: {}", "net: {internal: true}"))?;
    for host in lab.hosts() {
        eventually("the uplink is gone", TIMEOUT, || {
            let links = host.exec(&["ip", "-br", "link"])?;
            // The fast path's handoff link stays. It passes nothing to the host's IP stack.
            let is_uplink = |link: &str| link.starts_with("ov-") && !link.starts_with("ov-x");
            ensure!(!links.lines().any(is_uplink), "{links}");
            Ok(())
        })?;
    }
    client.ping(backend.v4())
}

/// An externally configured namespace keeps its default route. The full tier also tries an internal
/// network.
fn own_way_out(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let networks = [("{}", "open"), ("{internal: true}", "inner")];
    for (network, name) in networks.into_iter().take(if is_full_run() { 2 } else { 1 }) {
        h1.apply(&FILE.replace("net: {}", &format!("net: {network}")))?;
        h2.expect_network("shop_net")?;
        let there = lab.namespace(name)?;
        for line in [
            "link set lo up",
            "link add own0 type bridge",
            "addr add 203.0.113.2/24 dev own0",
            "addr add 2001:db8:77::2/64 dev own0 nodad",
            "link set own0 up",
            "route add default via 203.0.113.1",
            "-6 route add default via 2001:db8:77::1",
        ] {
            there.ip(&line.split(' ').collect::<Vec<_>>())?;
        }
        let path = there.path().display().to_string();
        let attach = ["attach", "--network", "shop_net", "--name", "echo", "--netns", &path];
        h2.overlayd(&[&attach[..], &["--service", "shop_echo"]].concat())?.ok()?;
        // UDP is not checked: a wildcard socket would reply from the address of the default route.
        let _server = serve(there.command("python3"), h2, "echo", "7")?;
        for host in lab.hosts() {
            for (address, client) in
                [(host.address(), lab.router()), (host.address_v6(), lab.router_v6())]
            {
                let path = Path::new(lab.fabric(), address.parse()?, 7000);
                path.open_to(TCP, "echo")?.expect_client(client)?;
            }
        }
        let routes = there.ip(&["route"])?;
        ensure!(routes.contains("default via 203.0.113.1 dev own0"), "{routes}");
        h2.overlayd(&["detach", "shop_net/echo"])?.ok()?;
        let file = h1.home().join("stack.yaml");
        let file = file.to_string_lossy();
        eventually("host 1 removes the unused stack", TIMEOUT, || {
            h1.overlayd(&["rm", "-f", &file])?.ok()
        })?;
        // Wait until the network is gone, because the next round reuses its name.
        eventually("host 2 has lost the network", TIMEOUT, || {
            h2.overlayd(&["network", "inspect", "shop_net"])?.fails(1)
        })?;
        let routes = there.ip(&["route", "show", "table", "all"])?;
        ensure!(!routes.contains("eth"), "left behind: {routes}");
    }
    Ok(())
}

/// Starts the echo server and waits until it listens. Its output is stored with the jobs of `host`.
fn serve(mut command: Command, host: &Host, name: &str, port: &str) -> Result<Job> {
    command.args(&echo(name, &[port])[1..]);
    let mut server = Job::start(command, &host.jobs())?;
    server.expect_output("ready", TIMEOUT)?;
    Ok(server)
}

/// Checks that the host forwards external TCP and UDP to the echo server in both families,
/// preserving the source address.
fn served(lab: &Lab, host: &Host) -> Result<()> {
    eventually(&format!("{} serves the port", host.name()), TIMEOUT, || {
        let words = ["each", "7000", &host.address(), &host.address_v6()];
        let said = lab.fabric().exec(&ask(&words))?;
        let seen = [lab.router(), lab.router_v6()].map(|own| format!(" echo {own} "));
        let good = said.lines().filter(|line| seen.iter().any(|seen| line.contains(seen)));
        ensure!(good.count() == 4, "{said}");
        Ok(())
    })
}

const TIMEOUT: Duration = Duration::from_secs(20);
