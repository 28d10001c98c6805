//! DNS and load balancing follow the tunnel that the traffic uses, from an endpoint's first request
//! on.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Sandbox, Scenario, eventually};

use crate::drain::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("reachability::first_endpoint_avoids_a_blocked_tunnel", 3, blocked_tunnel),
        Scenario::new("reachability::first_endpoint_avoids_unreachable_hosts", 3, first_endpoint)
            .full_tier(),
        Scenario::new("reachability::each_transport_has_its_own_verdict", 2, transports),
        Scenario::new("reachability::returning_host_is_not_blamed_on_a_port", 2, returning_host)
            .full_tier(),
        Scenario::new("reachability::packet_loss_is_measured", 2, loss).full_tier(),
        Scenario::new("reachability::packet_loss_is_named_without_a_handshake", 2, lost_handshakes)
            .full_tier(),
    ]
}

fn blocked_tunnel(lab: &Lab) -> Result<()> {
    create_services(lab)?;
    let _backends = [backend(lab.host(2), "plain")?, backend(lab.host(3), "plain")?];
    lab.converged()?;
    first_endpoint_sees(lab, "plain", "dns: h2 h3, vip: h2 h3")?;
    block(lab.host(3), 7948)?;
    first_endpoint_sees(lab, "plain", "dns: h2, vip: h2")
}

fn first_endpoint(lab: &Lab) -> Result<()> {
    create_services(lab)?;
    let _backends = [backends(lab.host(2))?, backends(lab.host(3))?];
    lab.converged()?;
    for network in NETWORKS {
        first_endpoint_sees(lab, network, "dns: h2 h3, vip: h2 h3")?;
    }
    lab.cut(&[3], &[1, 2])?;
    lab.host(1).expect_node("h3", "down", SOON)?;
    for network in NETWORKS {
        first_endpoint_sees(lab, network, "dns: h2, vip: h2")?;
    }
    Ok(())
}

/// Runs [`CLIENT`] as the only endpoint of host 1.
fn first_endpoint_sees(lab: &Lab, network: &str, expected: &str) -> Result<()> {
    let args = ["run", "--network", network, "--", "python3", "-c", CLIENT, network];
    let seen = lab.host(1).overlayd(&args)?.ok()?;
    ensure!(seen.trim() == expected, "on {network}: {seen}");
    Ok(())
}

/// Two hosts share a plain and an encrypted network, and one port at a time is blocked in one
/// direction.
fn transports(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    create_services(lab)?;
    let _backends = (backends(h1)?, backends(h2)?);
    // Use separate clients, because inside a backend the service's name resolves to that backend.
    let client = |network| h1.run(network, "client", &["sleep", "600"]);
    let clients = [client(NETWORKS[0])?, client(NETWORKS[1])?];
    for (port, blocked) in [(7948, "plain"), (7949, "secret")] {
        block(h2, port)?;
        eventually("status names only the blocked port", SOON, || {
            let status = h1.json(&["status"])?;
            let problems = status["problems"].as_array().context("no problems")?.iter();
            let found: Vec<_> =
                problems.filter(|problem| problem["code"] == "tunnel_blocked").collect();
            let is_named = |text: String| text.contains(&format!("UDP port {port}"));
            ensure!(found.len() == 1 && is_named(found[0].to_string()), "{found:?}");
            Ok(())
        })?;
        for (network, client) in NETWORKS.into_iter().zip(&clients) {
            let hosts = if network == blocked { "h1" } else { "h1 h2" };
            eventually(&format!("{network} uses {hosts}"), SOON, || {
                let seen = client.exec(&["python3", "-c", CLIENT, network])?;
                ensure!(seen.trim() == format!("dns: {hosts}, vip: {hosts}"), "{seen}");
                Ok(())
            })?;
        }
        h2.exec(&["nft", "delete table inet ovt-blocked"])?;
    }
    Ok(())
}

/// Each `status` logs the problems that it finds, so the events show those of any moment.
fn returning_host(lab: &Lab) -> Result<()> {
    create_services(lab)?;
    let _backends = (backends(lab.host(1))?, backends(lab.host(2))?);
    let await_peers = |state: &str| {
        eventually(&format!("each host sees the other as {state}"), SOON, || {
            for host in lab.hosts() {
                host.json(&["status", "--local"])?;
            }
            for host in lab.hosts() {
                let nodes = host.list(&["node", "ls"])?;
                let peer = nodes.iter().find(|node| node["this"] != true).context("no peer")?;
                ensure!(peer["state"] == state, "{peer}");
            }
            Ok(())
        })
    };
    lab.converged()?;
    lab.cut(&[1], &[2])?;
    await_peers("down")?;
    lab.heal()?;
    await_peers("alive")?;
    let events = lab.host(1).overlayd(&["events", "--since", "1h"])?.ok()?;
    ensure!(events.contains("members_down") && !events.contains("_blocked"), "{events}");
    Ok(())
}

/// Joins and restarts raise no alarm. The underlay then drops 30 % of the VXLAN packets.
fn loss(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    create_services(lab)?;
    let _backends = (backends(h1)?, backends(h2)?);
    h2.kill_agent()?;
    h2.start_agent(&[])?;
    lab.converged()?;
    h1.overlayd(&["test"])?.ok()?;
    for host in [h1, h2] {
        let status = eventually("both tunnels are measured", SOON, || {
            let status = host.overlayd(&["status"])?.ok()?;
            ensure!(status.matches(" % loss, ").count() == 2, "{status}");
            Ok(status)
        })?;
        ensure!(!status.contains("packet_loss"), "{status}");
    }

    let rules = "table bridge ovt-loss { chain f { type filter hook forward priority 0;
        udp dport 7948 numgen random mod 100 < 30 drop; }; }";
    lab.fabric().exec(&["nft", rules])?;
    let test = h1.overlayd(&["test"])?;
    let losses = test.stdout.matches("% packet loss on udp/7948").count();
    ensure!(test.code == 1 && losses == 2, "{test}");
    ensure!(!test.stdout.contains("--mtu") && !test.stdout.contains("udp/7949"), "{test}");
    eventually("status and the metrics show the loss", 2 * SOON, || {
        h1.overlayd(&["status"])?.prints(&["packet_loss: the tunnel to h2 on UDP port 7948"])?;
        let metrics = h1.metrics()?;
        for name in ["loss_ratio", "rtt_seconds"] {
            let series = format!("overlayd_peer_{name}{{peer=\"h2\",transport=\"vxlan\"}} ");
            let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
            let value: f64 = value.context(series)?.parse()?;
            ensure!(value > 0.0 && value < 1.0, "{name} is {value}");
        }
        Ok(())
    })
}

/// Every WireGuard handshake initiation (type 1) is lost, and a third of the other datagrams.
fn lost_handshakes(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let rules = "table inet ovt-loss { chain in { type filter hook input priority -350;
        udp dport 7949 @th,64,8 1 drop; udp dport 7949 numgen inc mod 3 0 drop; }; }";
    for host in lab.hosts() {
        host.exec(&["nft", rules])?;
    }
    let test = lab.host(1).spawn(&["test"])?.wait(2 * SOON)?;
    ensure!(test.stdout.matches("packet loss on udp/7949").count() == 2, "{test}");
    Ok(())
}

fn create_services(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let file = "services: {plain: {networks: [plain]}, secret: {networks: [secret]}}
networks: {plain: {name: plain}, secret: {name: secret, driver_opts: {encrypted: 'true'}}}";
    lab.host(1).apply(file)?;
    lab.converged()
}

/// Starts a backend on each network.
fn backends(host: &Host) -> Result<Vec<Sandbox>> {
    NETWORKS.into_iter().map(|network| backend(host, network)).collect()
}

/// Starts a backend whose name and response are the host's name.
fn backend(host: &Host, network: &str) -> Result<Sandbox> {
    let server = ["python3", "-c", SERVER, host.name()];
    let mut backend = host.run_with(network, host.name(), &["--service", network], &server)?;
    backend.job().expect_output("ready", SOON)?;
    Ok(backend)
}

fn block(host: &Host, port: u16) -> Result<()> {
    let rules = format!(
        "table inet ovt-blocked {{ chain in {{ type filter hook input priority -350; udp dport {port} drop; }}; }}"
    );
    host.exec(&["nft", &rules]).map(drop)
}

/// Prints the backends that resolve by name, and those that respond through a service's VIP. A lost
/// request is an error.
const CLIENT: &str = "
import socket, sys
def resolves(name):
    try: return socket.gethostbyname(f'{name}.{sys.argv[1]}.overlay.internal')
    except OSError: return None
def ask():
    with socket.create_connection((sys.argv[1], 80), 5) as s:
        s.send(b'x'); return s.recv(99).decode()
names = [name for name in ['h1', 'h2', 'h3'] if resolves(name)]
print('dns:', ' '.join(names) + ', vip:', *sorted({ask() for _ in range(40)}))
";

/// Each network has a service of the same name.
const NETWORKS: [&str; 2] = ["plain", "secret"];
const SOON: Duration = Duration::from_secs(30);
