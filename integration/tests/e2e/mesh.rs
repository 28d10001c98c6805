//! The routing mesh: a published port works on every node and preserves the client's address.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Namespace, Sandbox, Scenario, ask, eventually, is_full_run};

use crate::servers::Servers;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("mesh::client_addresses_are_preserved", 3, |lab| every_client(lab, FILE))
            .needs(Feature::SERVICES),
        Scenario::new("mesh::client_addresses_are_preserved_on_an_encrypted_network", 3, |lab| {
            every_client(lab, &FILE.replace("net: {}", "net: {x-overlayd: {encrypted: true}}"))
        })
        .full_tier()
        .needs(Feature::SERVICES),
    ]
}

const FILE: &str = "\
name: shop
services:
  web:
    networks: [net]
    ports: ['8080:80']
  db:
    networks: [net]
    ports: ['5432:5432']
  echo:
    networks: [net]
    ports: ['7000:7/tcp', '7000:7/udp']
  speed:
    networks: [net]
    ports: ['5201:5201/tcp', '5201:5201/udp']
networks:
  net: {}
  other: {}
";

/// Servers on host 2. Host 1 has clients in both networks; host 3 has no endpoint at all.
fn every_client(lab: &Lab, file: &str) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.apply(file)?;
    for host in lab.hosts() {
        host.expect_network("shop_net")?;
        let strict = host.exec(&["sysctl", "-n", "net.ipv4.conf.all.rp_filter"])?;
        ensure!(strict.trim() == "1", "{} filters by reverse path: {strict}", host.name());
    }
    let mut servers = Servers::start(h2, "shop", "net")?;
    let same = h1.run("shop_net", "same", &["sleep", "600"])?;
    let beside = h2.run("shop_net", "beside", &["sleep", "600"])?;
    let other = h1.run("shop_other", "other", &["sleep", "600"])?;

    let outside = [
        (lab.router(), lab.router_v6()),
        // A client behind a router.
        (lab.outside(), lab.outside_v6()),
    ];
    let clients = [
        Client::new("outside", Place::Namespace(lab.fabric()))
            .asks(lab.hosts().iter().map(Ask::at_host), outside[0]),
        Client::new("host 1 itself", Place::Host(h1))
            .asks([Ask::at_host(h1)], own(h1))
            .asks([Ask::localhost()], own(h1))
            .asks([Ask::at_host(h2), Ask::at_host(h3)], own(h1)),
        Client::new("host 2, where the servers are", Place::Host(h2))
            .asks([Ask::localhost(), Ask::at_host(h2)], own(h2))
            .asks([Ask::at_host(h1), Ask::at_host(h3)], own(h2)),
        Client::new("host 3, which has no endpoint", Place::Host(h3))
            .asks([Ask::localhost(), Ask::at_host(h3)], own(h3))
            .asks([Ask::at_host(h1), Ask::at_host(h2)], own(h3)),
        // The client's host applies DNAT only to node addresses that it knows. It knows only the
        // IPv4 underlay address of other nodes, so IPv6 requests to them are masqueraded.
        Client::new("a sandbox of the network", Place::Sandbox(&same))
            .asks([Ask::at_host(h1)], (same.v4(), same.v6()))
            .asks([Ask::at_host(h2), Ask::at_host(h3)], (same.v4(), &h1.address_v6())),
        Client::new("a sandbox beside the servers", Place::Sandbox(&beside))
            .asks([Ask::at_host(h2)], (beside.v4(), beside.v6()))
            .asks([Ask::at_host(h1), Ask::at_host(h3)], (beside.v4(), &h2.address_v6())),
        Client::new("a sandbox of another network", Place::Sandbox(&other))
            .asks([Ask::at_host(h1)], (other.v4(), other.v6()))
            // This client's traffic is masqueraded to its host's address, like all outbound
            // traffic.
            .asks([Ask::at_host(h2), Ask::at_host(h3)], own(h1)),
    ];
    let mut wrong = Vec::new();
    // The first client gets a longer timeout, because it waits until the port is published
    // everywhere.
    let mut time_limit = Duration::from_secs(15);
    for client in &clients {
        if let Err(error) = client.is_seen(time_limit) {
            wrong.push(format!("{}: {error:#}", client.what));
        }
        time_limit = Duration::from_secs(3);
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));

    // The source address of a client behind a router is preserved too.
    for (source, address) in [(outside[1].0, h3.address()), (outside[1].1, h3.address_v6())] {
        let said = lab.fabric().exec(&ask(&["from", source, "7000", &address]))?;
        let good = said.lines().filter(|line| line.contains(&format!(" echo {source} "))).count();
        ensure!(good == 2, "asked from {source} at {address}: {said}");
    }

    // Repeat with real servers. The default tier does so only for the external client.
    for client in clients.iter().take(if is_full_run() { clients.len() } else { 1 }) {
        for (at, source) in client.asked.iter().take(2) {
            let published = |_: &str, port: u16| {
                let port = match port {
                    80 => 8080,
                    7 => 7000,
                    same => same,
                };
                Ok((at.clone(), port))
            };
            servers
                .see(source, |words| client.place.exec(words), published)
                .with_context(|| format!("{}, asking {at}", client.what))?;
        }
    }
    Ok(())
}

/// A target's IPv4 and IPv6 address.
pub(crate) struct Ask(String, String);

impl Ask {
    pub(crate) fn at_host(host: &Host) -> Self {
        Self(host.address(), host.address_v6())
    }

    pub(crate) fn localhost() -> Self {
        Self("127.0.0.1".into(), "::1".into())
    }
}

/// Where commands run.
pub(crate) enum Place<'a> {
    Host(&'a Host),
    Namespace(&'a Namespace),
    Sandbox(&'a Sandbox),
}

impl Place<'_> {
    pub(crate) fn exec(&self, words: &[&str]) -> Result<String> {
        match self {
            Self::Host(host) => host.exec(words),
            Self::Namespace(namespace) => namespace.exec(words),
            Self::Sandbox(sandbox) => sandbox.exec(words),
        }
    }
}

/// A client, with the source address that the server must see for each target.
pub(crate) struct Client<'a> {
    pub(crate) what: &'static str,
    place: Place<'a>,
    asked: Vec<(String, String)>,
}

impl<'a> Client<'a> {
    pub(crate) fn new(what: &'static str, place: Place<'a>) -> Self {
        Self { what, place, asked: Vec::new() }
    }

    pub(crate) fn asks<S: AsRef<str>>(
        mut self,
        places: impl IntoIterator<Item = Ask>,
        source: (S, S),
    ) -> Self {
        let (v4, v6) = (source.0.as_ref(), source.1.as_ref());
        for place in places {
            self.asked.push((place.0, v4.to_owned()));
            self.asked.push((place.1, v6.to_owned()));
        }
        self
    }

    /// Checks that each protocol at each address reaches the echo server with the expected source
    /// address.
    pub(crate) fn is_seen(&self, time_limit: Duration) -> Result<()> {
        let addresses: Vec<&str> = self.asked.iter().map(|(address, _)| address.as_str()).collect();
        let words = [&["each", "7000"], addresses.as_slice()].concat();
        eventually("the echo server sees the right client", time_limit, || {
            let said = self.place.exec(&ask(&words))?;
            let mut wrong = Vec::new();
            for (address, source) in &self.asked {
                for protocol in ["tcp", "udp"] {
                    let asked = format!("{protocol} {address} ");
                    let line = said.lines().find(|line| line.starts_with(&asked));
                    let line = line.context("not asked")?;
                    if !line.starts_with(&format!("{asked}echo {source} ")) {
                        wrong.push(format!("{line}, not {source}"));
                    }
                }
            }
            ensure!(wrong.is_empty(), "{}", wrong.join("; "));
            Ok(())
        })
    }
}

/// A host's addresses.
pub(crate) fn own(host: &Host) -> (String, String) {
    (host.address(), host.address_v6())
}
