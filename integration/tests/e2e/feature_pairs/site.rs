//! Builds the model's cluster in a lab, and performs the steps on it.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, NameServer, Namespace, Sandbox, eventually};
use serde_json::{Value, json};

use super::connections::{
    self, Client, Connection, Family, HOST_PORT, Link, NAME, NAMED_ADDRESS, NEIGHBOUR, OUTSIDE,
    PRIVATE_PORT, PUBLIC_PORT, Target, hosts,
};
use super::model::{Model, Network, SERVICES};
use super::plan::Step;
use super::traffic::{Probe, Traffic};
use crate::services::write;

/// The model changes a service's networks without regard to its restrictions.
const LIFT: &[&str] = &["--lift-restrictions"];

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
const SOON: Duration = Duration::from_secs(20);

pub(super) struct Site<'a> {
    lab: &'a Lab,
    pub(super) traffic: Arc<Traffic>,
    sandboxes: Vec<Sandbox>,
    _name_server: NameServer,
}

impl<'a> Site<'a> {
    pub(super) fn start(lab: &'a Lab, model: &Model) -> Result<Self> {
        let (traffic, _name_server) =
            (Arc::new(Traffic::new()?), lab.name_server(NAME, NAMED_ADDRESS)?);
        let mut site = Self { lab, traffic, sandboxes: Vec::new(), _name_server };
        site.add_neighbours()?;
        site.add_servers()?;
        hosts().try_for_each(|host| site.configure_fast_path(model, host))?;
        lab.form_cluster()?;

        // The first network must be the older one, so it is applied alone.
        let front = &model.compose_file()["networks"]["front"];
        let services = json!({SERVICES[0]: {"networks": ["front"]}});
        let first = json!({"name": "shop", "networks": {"front": front}, "services": services});
        site.apply(&first, &[])?;
        site.apply(&model.compose_file(), LIFT)?;
        site.count_cleartext(model)?;
        site.settle(model)?;
        (0..model.containers.len()).try_for_each(|index| site.run_container(model, index))?;
        site.settle(model)?;
        Ok(site)
    }

    /// Runs the command of a step, and waits for its effect. `model` is the state after the step.
    pub(super) fn perform(&mut self, step: &Step, model: &Model) -> Result<()> {
        let overlayd = |args: &[&str]| self.lab.host(1).overlayd(args)?.ok().map(drop);
        match *step {
            Step::Remove { service, by_pruning: false } => {
                overlayd(&["service", "rm", SERVICES[service]])?;
            }
            Step::EditService(..)
            | Step::EditNetwork(..)
            | Step::Remove { by_pruning: true, .. }
            | Step::Restore(_) => self.apply(&model.compose_file(), &[])?,
            Step::Move(..) => self.apply(&model.compose_file(), LIFT)?,
            Step::Start(_) => self.run_container(model, model.containers.len() - 1)?,
            Step::Drain { container, is_drained } => {
                let (service, name) = (
                    SERVICES[model.containers[container].service],
                    model.container_name(container),
                );
                let undo: &[_] = if is_drained { &[] } else { &["--undo"] };
                overlayd(&[&["service", "drain", service, &name], undo].concat())?;
            }
            Step::RestartAgent { host, is_killed, .. } => {
                self.configure_fast_path(model, host)?;
                let host = self.host(host);
                if is_killed { host.kill_agent() } else { host.stop_agent() }?;
                host.start_agent(&[])?;
            }
            Step::KillKeeper { host } => {
                self.host(host).kill_keeper()?;
                self.host(host).settled_traces()?;
            }
        }
        self.settle(model)
    }

    /// The model's connections, with their addresses in the cluster.
    pub(super) fn probes(&self, model: &Model) -> Result<Vec<Probe>> {
        let endpoints = self.lab.host(1).list(&["endpoint", "ls"])?;
        let services = self.lab.host(1).list(&["service", "ls"])?;
        let allocated = |Connection { target, family, .. }| {
            let addresses = match target {
                Target::Container { container, network, .. } => {
                    let name = model.container_name(container);
                    &on(network, endpoints.iter().filter(|endpoint| endpoint["name"] == name))?["ips"]
                }
                Target::Vip { service, network, .. } => {
                    let name = format!("shop_{}", SERVICES[service]);
                    let service = services.iter().find(|service| service["name"] == name)?;
                    &on(network, service["networks"].as_array()?.iter())?["vips"]
                }
                _ => return None,
            };
            let addresses = addresses.as_array()?.iter().filter_map(|ip| ip.as_str()?.parse().ok());
            addresses.into_iter().find(|ip: &IpAddr| ip.is_ipv6() == (family == Family::V6))
        };
        let probe = |connection: Connection| {
            let address = connection.target.fixed_address(connection.family);
            let address = address.or_else(|| allocated(connection));
            let address = address.with_context(|| format!("no address for {connection:?}"))?;
            Ok(Probe {
                connection,
                address: SocketAddr::new(address, connection.target.port()),
                obstacles: model.obstacles(&connection),
                servers: model.servers(&connection),
            })
        };
        connections::all(model).into_iter().map(probe).collect()
    }

    /// Checks that the link between the hosts has carried VXLAN frames of the plain networks only.
    pub(super) fn check_encryption(&self, model: &Model) -> Result<()> {
        for (network, settings) in &model.networks {
            let counter = format!("list counter bridge ovt-cleartext {}", network.name());
            let counter = self.lab.fabric().exec(&["nft", &counter])?;
            ensure!(counter.contains("packets 0 ") == settings.is_encrypted, "{counter}");
        }
        Ok(())
    }

    fn count_cleartext(&self, model: &Model) -> Result<()> {
        for name in model.networks.keys().map(|network| network.name()) {
            let vni = &self.lab.host(1).json(&["network", "inspect", name])?["vni"];
            let table = format!(
                "table bridge ovt-cleartext {{ counter {name} {{ }}; chain frames {{
                    type filter hook forward priority 0
                    udp dport 7948 @th,96,24 {vni} counter name {name}
                }}; }}"
            );
            self.lab.fabric().exec(&["nft", &table])?;
        }
        Ok(())
    }

    fn host(&self, number: u8) -> &'a Host {
        self.lab.host(number.into())
    }

    fn apply(&self, file: &Value, flags: &[&str]) -> Result<()> {
        let path = write(self.lab.host(1), "shop.yaml", &file.to_string())?;
        self.lab
            .host(1)
            .overlayd(&[&["apply", "--prune", "-f", &path], flags].concat())?
            .ok()
            .map(drop)
    }

    fn configure_fast_path(&self, model: &Model, host: u8) -> Result<()> {
        let setting = if model.fast_path_of(host) { "on" } else { "off" };
        self.host(host).configure("fast_path", Some(setting))
    }

    /// Waits until every host has programmed the latest records, on the path that the model has.
    fn settle(&self, model: &Model) -> Result<()> {
        self.lab.converged()?;
        for number in hosts() {
            let host = self.host(number);
            eventually("the fast path follows its setting", SOON, || {
                let state = &host.local_status()?["fast_path"];
                ensure!(state["active"] == model.fast_path_of(number), "{state}");
                Ok(())
            })?;
        }
        Ok(())
    }

    fn run_container(&mut self, model: &Model, index: usize) -> Result<()> {
        let (container, name) = (&model.containers[index], model.container_name(index));
        let mut networks = container.networks.iter().map(|network| network.name());
        let first = networks.next().context("a container has a network")?;
        let service = format!("shop_{}", SERVICES[container.service]);
        let mut flags = vec!["--service", &service];
        flags.extend(networks.flat_map(|network| ["--network", network]));
        let sandbox =
            self.host(container.host).run_with(first, &name, &flags, &["sleep", "3600"])?;
        let namespace = Namespace::of_process(sandbox.pid());
        for port in [PUBLIC_PORT, PRIVATE_PORT] {
            self.traffic.serve(&namespace, (Ipv6Addr::UNSPECIFIED, port).into(), &name)?;
        }
        self.traffic.add_client(Client::Container(index), namespace);
        self.sandboxes.push(sandbox);
        Ok(())
    }

    /// Adds the second link, and a neighbour on each link.
    fn add_neighbours(&self) -> Result<()> {
        let (lan, side) = (self.lab.namespace("lan")?, self.lab.namespace("side")?);
        let plug =
            |bridge_side: &Namespace, port: &str, bridge: &str, end: &Namespace, link: Link| {
                let (end, peer) = (end.path().display(), link.interface());
                let add = format!("ip link add {port} type veth peer name {peer} netns {end}");
                shell(bridge_side, &[add, format!("ip link set {port} master {bridge} up")])
            };
        let bring_up = |link: Link, machine| {
            let (interface, [v4, v6]) =
                (link.interface(), FAMILIES.map(|family| link.address(machine, family)));
            vec![
                format!("echo 0 > /proc/sys/net/ipv6/conf/{interface}/accept_dad"),
                format!("ip address add {v4}/24 dev {interface}"),
                format!("ip address add {v6}/64 dev {interface} nodad"),
                format!("ip link set {interface} up"),
            ]
        };
        plug(self.lab.fabric(), "lan", "br0", &lan, Link::Lan)?;
        side.ip(&["link", "add", Link::Side.interface(), "type", "bridge"])?;
        for number in hosts() {
            let host = self.host(number);
            plug(&side, host.name(), Link::Side.interface(), host.namespace(), Link::Side)?;
            shell(host.namespace(), &bring_up(Link::Side, number))?;
            // The fabric's bridge takes the MAC of its new port if that is the lowest.
            host.namespace().ip(&["neighbour", "flush", "all"])?;
            self.traffic.add_client(Client::Host(number), host.namespace().clone());
        }
        for (namespace, own, other) in [(lan, Link::Lan, Link::Side), (side, Link::Side, Link::Lan)]
        {
            let mut script = bring_up(own, NEIGHBOUR);
            for host in hosts() {
                script.extend(FAMILIES.map(|family| {
                    let [to, via] = [other, own].map(|link| link.address(host, family));
                    format!("ip route add {to} via {via}")
                }));
            }
            let gateway = own.address(own.loopback_gateway(), Family::V4);
            script.extend([
                "ip address flush dev lo".into(),
                "echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet".into(),
                format!("ip route add 127.0.0.1 via {gateway}"),
            ]);
            shell(&namespace, &script)?;
            self.traffic.add_client(Client::Neighbour(own), namespace);
        }
        Ok(())
    }

    /// Starts the servers outside and on the hosts.
    fn add_servers(&self) -> Result<()> {
        let outside = OUTSIDE.iter().flat_map(|target| FAMILIES.map(|f| target.fixed_address(f)));
        let mut outside: Vec<_> = outside.flatten().collect();
        outside.dedup();
        for address in outside {
            let nodad = if address.is_ipv6() { "nodad" } else { "" };
            shell(self.lab.fabric(), &[format!("ip address add {address} dev outside {nodad}")])?;
            self.traffic.serve(self.lab.fabric(), (address, PUBLIC_PORT).into(), "outside")?;
        }
        for number in hosts() {
            let host = self.host(number);
            for link in [Link::Lan, Link::Side] {
                for address in FAMILIES.map(|family| link.address(number, family)) {
                    self.traffic.serve(
                        host.namespace(),
                        (address, HOST_PORT).into(),
                        host.name(),
                    )?;
                }
            }
        }
        Ok(())
    }
}

/// The item that is on a network.
fn on<'a>(network: Network, mut items: impl Iterator<Item = &'a Value>) -> Option<&'a Value> {
    items.find(|item| item["network"] == network.name())
}

fn shell(namespace: &Namespace, lines: &[String]) -> Result<()> {
    namespace.exec(&["sh", "-ec", &lines.join("\n")]).map(drop)
}
