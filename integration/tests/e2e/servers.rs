//! Real servers behind a service see their clients' addresses.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Lab, Nginx, Postgres, Sandbox, Scenario, ask, echo, eventually, iperf,
};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("servers::by_virtual_address_they_see_their_clients", 2, by_virtual_address)
            .full_tier()
            .needs(Feature::SERVICES),
    ]
}

const FILE: &str = "\
name: shop
services:
  web: {networks: [net]}
  db: {networks: [net]}
  echo: {networks: [net]}
  speed: {networks: [net]}
networks:
  net: {enable_ipv6: true}
";

fn by_virtual_address(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(FILE)?;
    h2.expect_network("shop_net")?;
    let mut servers = Servers::start(h2, "shop", "net")?;
    for host in [h1, h2] {
        let name = format!("client-{}", host.name());
        let client = host.run("shop_net", &name, &["sleep", "600"])?;
        let own = [client.v4(), client.v6()];
        for (family, own) in [(4, own[0]), (6, own[1])] {
            let vip = |name: &str, port| Ok((one_address(&client, name, family)?, port));
            servers.see(own, |words| client.exec(words), vip)?;
        }
    }
    Ok(())
}

/// One server of each kind, each the only backend of its service.
pub(crate) struct Servers {
    web: Nginx,
    db: Postgres,
    echo: Sandbox,
    speed: Sandbox,
}

impl Servers {
    /// Starts the servers on `host`, for the services `<project>_web`, `_db`, `_echo` and `_speed`.
    pub(crate) fn start(host: &Host, project: &str, network: &str) -> Result<Self> {
        let network = format!("{project}_{network}");
        let service = |name: &str| format!("{project}_{name}");
        Ok(Self {
            web: Nginx::start(host, &network, "nginx", &["--service", &service("web")])?,
            db: Postgres::start(host, &network, "postgres", &["--service", &service("db")])?,
            echo: host.run_with(
                &network,
                "udp-echo",
                &["--service", &service("echo")],
                &echo("echo", &["7"]),
            )?,
            speed: host.run_with(&network, "iperf", &["--service", &service("speed")], &iperf())?,
        })
    }

    /// Sends a request to each server through `exec`, and checks that it logs `source` as the
    /// client. `at` maps a service and port to the target address and port.
    pub(crate) fn see(
        &mut self,
        source: &str,
        exec: impl Fn(&[&str]) -> Result<String>,
        at: impl Fn(&str, u16) -> Result<(String, u16)>,
    ) -> Result<()> {
        let count = |clients: Vec<String>| clients.iter().filter(|c| *c == source).count();

        let before = count(self.web.clients());
        let page = eventually("nginx is served", TIMEOUT, || {
            let (ip, port) = at("web", 80)?;
            let host = if ip.contains(':') { format!("[{ip}]") } else { ip };
            exec(&["curl", "-sS", "-f", "-m", "2", &format!("http://{host}:{port}/")])
        })?;
        ensure!(page == "hello from nginx\n", "{page}");
        // nginx logs a request after responding.
        eventually("nginx has seen the client", TIMEOUT, || {
            let clients = self.web.clients();
            ensure!(count(clients.clone()) > before, "nginx saw {clients:?}, not {source}");
            Ok(())
        })?;

        let before = count(self.db.clients());
        let address = eventually("PostgreSQL is served", TIMEOUT, || {
            let (ip, port) = at("db", 5432)?;
            let to = format!("host={ip} port={port} user=postgres connect_timeout=2");
            exec(&["psql", "-At", "-d", &to, "-c", "select host(inet_client_addr())"])
        })?;
        ensure!(address.trim() == source, "PostgreSQL says {address}, not {source}");
        eventually("PostgreSQL has seen the client", TIMEOUT, || {
            let clients = self.db.clients();
            ensure!(count(clients.clone()) > before, "PostgreSQL saw {clients:?}, not {source}");
            Ok(())
        })?;

        eventually("the echo is served", TIMEOUT, || {
            let (ip, port) = at("echo", 7)?;
            let said = exec(&ask(&["each", &port.to_string(), &ip]))?;
            for protocol in ["tcp", "udp"] {
                let line = said.lines().find(|line| line.starts_with(protocol));
                let line = line.context("no answer")?;
                ensure!(line.contains(&format!(" echo {source} ")), "{line}");
                let log = self.echo.job().stdout();
                ensure!(log.contains(&format!("{protocol} {source} ")), "the echo saw {log}");
            }
            Ok(())
        })?;

        for protocol in [&[][..], &["--udp", "--bitrate", "100M"]] {
            eventually("iperf3 is served", TIMEOUT, || {
                let (ip, port) = at("speed", 5201)?;
                let port = port.to_string();
                let to = ["iperf3", "--bytes", "1M", "--client", &ip, "--port", &port];
                exec(&[&to, protocol].concat())
            })?;
        }
        eventually("iperf3 has seen the client", TIMEOUT, || {
            let log = self.speed.job().stdout();
            ensure!(
                log.contains(&format!("Accepted connection from {source},")),
                "iperf3 saw {log}"
            );
            Ok(())
        })
    }
}

/// The only address of a name.
fn one_address(client: &Sandbox, name: &str, family: u8) -> Result<String> {
    let mut found = client.resolve(name, family)?;
    ensure!(found.len() == 1, "{name} is {found:?}");
    found.pop().context("one address")
}

const TIMEOUT: Duration = Duration::from_secs(15);
