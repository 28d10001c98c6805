//! Publishing modes: host mode, selected nodes, one address, port ranges, SNAT, and no backends.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Scenario, ask, echo, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("mesh::ports_are_published_as_the_file_says", 3, as_the_file_says)
            .needs(Feature::SERVICES),
    ]
}

const FILE: &str = "\
name: shop
services:
  hosted:
    networks: [net]
    ports:
      - {target: 7, published: 7001, mode: host}
      - {target: 7, published: 7001, protocol: udp, mode: host}
  masked:
    networks: [net]
    ports:
      - {target: 7, published: 7002, x-overlayd: {source_ip: snat}}
      - {target: 7, published: 7002, protocol: udp, x-overlayd: {source_ip: snat}}
  some:
    networks: [net]
    ports: ['7003:7/tcp', '7003:7/udp']
    x-overlayd: {ingress: [h1]}
  nobody:
    networks: [net]
    ports: ['7004:7/tcp', '7004:7/udp']
  one:
    networks: [net]
    ports: ['127.0.0.1:7005:7/tcp', '127.0.0.1:7005:7/udp']
  ranged:
    networks: [net]
    ports: ['7010-7012:10-12/tcp', '7010-7012:10-12/udp']
  faced:
    networks: [net]
    ports: ['7006:7/tcp', '7006:7/udp']
    x-overlayd: {interface: eth0}
  chosen:
    networks: [net]
    ports: ['7/tcp']
  close:
    networks: [net]
    ports: ['7007:7/tcp', '7007:7/udp']
    x-overlayd: {local_first: true}
  round:
    networks: [net]
    ports: ['7008:7/tcp', '7008:7/udp']
    deploy: {endpoint_mode: dnsrr}
    x-overlayd: {select: {name: [close-1, close-2]}}
networks:
  net: {}
";

fn as_the_file_says(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.namespace().ip(&["link", "add", "extra", "up", "type", "bridge"])?;
    h1.namespace().ip(&["addr", "add", "203.0.113.1/32", "dev", "extra"])?;
    lab.form_cluster()?;
    h1.apply(FILE)?;
    for host in lab.hosts() {
        host.expect_network("shop_net")?;
    }
    let mut backends = Vec::new();
    for (host, name, service) in [
        (h2, "hosted", "hosted"),
        (h2, "masked", "masked"),
        (h2, "some", "some"),
        (h2, "one", "one"),
        (h2, "ranged", "ranged"),
        (h2, "faced", "faced"),
        (h2, "chosen", "chosen"),
        (h1, "close-1", "close"),
        (h2, "close-2", "close"),
    ] {
        let service = format!("shop_{service}");
        let words = echo(name, &["7", "10", "11", "12"]);
        backends.push(host.run_with("shop_net", name, &["--service", &service], &words)?);
    }
    let chosen = h1.json(&["service", "inspect", "shop_chosen"])?["ports"][0]["published"].clone();
    let chosen = chosen.as_u64().context("no port was chosen")?;
    ensure!((30_000..=32_767).contains(&chosen), "{chosen} was chosen");
    let chosen = chosen.to_string();
    let clients = [(lab.router(), false), (lab.router_v6(), true)];
    for (source, six) in clients {
        let answers = |host: &Host, port: &str, name: &str, client: &str| {
            let at = if six { host.address_v6() } else { host.address() };
            answers(lab, (&at, port), &format!("{name} {client}"))
        };
        let refuses = |host: &Host, port: &str| {
            let at = if six { host.address_v6() } else { host.address() };
            refuses(lab, (&at, port))
        };
        answers(h2, "7001", "hosted", source)?;
        for host in [h1, h3] {
            refuses(host, "7001")?;
        }
        answers(h1, "7003", "some", source)?;
        for host in [h2, h3] {
            refuses(host, "7003")?;
        }
        for host in lab.hosts() {
            for port in ["7010", "7011", "7012"] {
                answers(host, port, "ranged", source)?;
            }
            answers(host, "7006", "faced", source)?;
            refuses(host, "7004")?;
            refuses(host, "7005")?;
            let at = if six { host.address_v6() } else { host.address() };
            let said = lab.fabric().exec(&ask(&["each", &chosen, &at]))?;
            let tcp = said.lines().next().unwrap_or_default();
            ensure!(tcp.contains(&format!(" chosen {source} ")), "{said}");
            // With SNAT, the backend sees the ingress node's address.
            answers(host, "7002", "masked", &if six { host.address_v6() } else { host.address() })?;
        }
    }
    // A host with a local backend always uses it. Other hosts balance across all backends.
    // With `dnsrr`, they do not publish the port.
    let many = |host: &Host, port: &str| {
        let at = host.address();
        let times = [at.as_str(); 20];
        lab.fabric().exec(&ask(&[&["each", port], &times[..]].concat()))
    };
    for (host, name) in [(h1, "close-1"), (h2, "close-2")] {
        for port in ["7007", "7008"] {
            answers(lab, (&host.address(), port), &format!("{name} {}", lab.router()))?;
            let said = many(host, port)?;
            ensure!(said.matches(&format!(" {name} ")).count() == 40, "not {name} alone: {said}");
        }
    }
    refuses(lab, (&h3.address(), "7008"))?;
    let said = many(h3, "7007")?;
    ensure!(said.contains(" close-1 ") && said.contains(" close-2 "), "{said}");
    // The port is published only on that interface's addresses.
    let said = h1.exec(&ask(&["each", "7006", "203.0.113.1", "127.0.0.1"]))?;
    ensure!(said.matches(" ECONNREFUSED").count() == 4, "another interface: {said}");
    for host in lab.hosts() {
        let said = host.exec(&ask(&["each", "7005", "127.0.0.1"]))?;
        let good = said.matches(&format!(" one {} ", host.address())).count();
        ensure!(good == 2, "127.0.0.1 of {}: {said}", host.name());
    }
    Ok(())
}

/// Checks that TCP and UDP both return `said`: the server's name and the client's address.
fn answers(lab: &Lab, to: (&str, &str), said: &str) -> Result<()> {
    eventually(&format!("{} port {} answers {said}", to.0, to.1), TIMEOUT, || {
        let lines = asked(lab, to)?;
        ensure!(lines.iter().all(|line| line.contains(&format!(" {said} "))), "{lines:?}");
        Ok(())
    })
}

/// Checks that TCP and UDP are both refused without a timeout.
fn refuses(lab: &Lab, to: (&str, &str)) -> Result<()> {
    eventually(&format!("{} port {} refuses", to.0, to.1), TIMEOUT, || {
        let lines = asked(lab, to)?;
        ensure!(lines.iter().all(|line| line.ends_with(" ECONNREFUSED")), "{lines:?}");
        Ok(())
    })
}

/// The TCP and UDP responses that an external client gets.
fn asked(lab: &Lab, (address, port): (&str, &str)) -> Result<Vec<String>> {
    let said = lab.fabric().exec(&ask(&["each", port, address]))?;
    ensure!(said.lines().count() == 2, "{said}");
    Ok(said.lines().map(str::to_owned).collect())
}

const TIMEOUT: Duration = Duration::from_secs(15);
