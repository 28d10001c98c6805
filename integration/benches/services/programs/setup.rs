//! The hosts, containers and servers of each variant. Servers run on host 1, and a VIP's clients on
//! host 2.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Job, Lab, Namespace, Release, eventually};

use super::workload::{CORE, HTTP_PORT, REDIS_PORT, prepare, serve};
use crate::underlay::Underlay;
use crate::wireguard_go::{self, Tunnel};
use crate::work;

/// What connects the client and the server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Variant {
    Bare,
    Docker,
    Swarm,
    WireGuardGo,
    /// All hosts are on a trusted range.
    Plain,
    /// The two hosts are on a trusted range. A third is public, and has an endpoint on their network.
    Mixed,
    /// All hosts are public.
    Encrypted,
    PreviousPlain,
    /// The previous release, with encrypted networks.
    PreviousEncrypted,
}

impl Variant {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Bare => "bare hosts",
            Self::Docker => "Docker's bridge",
            Self::Swarm => "Swarm",
            Self::WireGuardGo => "wireguard-go",
            Self::Plain => "plain",
            Self::Mixed => "plain, with a public host",
            Self::Encrypted => "encrypted",
            Self::PreviousPlain => "previous release, plain",
            Self::PreviousEncrypted => "previous release, encrypted",
        }
    }

    pub(super) fn hosts(self) -> usize {
        if self == Self::Mixed { 3 } else { 2 }
    }

    fn release(self) -> Option<Release> {
        matches!(self, Self::PreviousPlain | Self::PreviousEncrypted).then_some(Release::Previous)
    }

    fn is_encrypted(self) -> bool {
        matches!(self, Self::Encrypted | Self::PreviousEncrypted)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    Direct,
    Vip,
    PublishedLocal,
    PublishedRemote,
    Outbound,
}

/// The kind of a path's endpoints.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Container,
    /// A container that is also on a second network, as a proxy is.
    TwoNetworks,
    /// A namespace that is added with `overlayd attach`.
    Attached,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::TwoNetworks => "two-networks",
            Self::Attached => "attached",
        }
    }

    fn network(self) -> String {
        format!("{}_default", self.name())
    }
}

pub(super) struct Path {
    pub(super) variant: Variant,
    pub(super) route: Route,
    pub(super) kind: Kind,
    pub(super) client: Namespace,
    pub(super) address: String,
    /// The distance from the servers' own ports to those that the client uses.
    pub(super) port_offset: u16,
}

impl fmt::Display for Path {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let route = match self.route {
            Route::Direct => return formatter.write_str(self.variant.name()),
            Route::Vip => "VIP, remote backend",
            Route::PublishedLocal => "published port, local backend",
            Route::PublishedRemote => "published port, remote backend",
            Route::Outbound => "outbound",
        };
        write!(formatter, "{}: {route} ({})", self.variant.name(), self.kind.name())
    }
}

pub(super) struct Setup<'a> {
    pub(super) paths: Vec<Path>,
    lab: &'a Lab,
    variant: Variant,
    servers: Vec<Job>,
    engines: Vec<Engine<'a>>,
    tunnel: Option<Tunnel>,
}

impl<'a> Setup<'a> {
    pub(super) fn start(lab: &'a Lab, variant: Variant, kinds: &[Kind]) -> Result<Self> {
        let mut setup = Self {
            paths: Vec::new(),
            lab,
            variant,
            servers: Vec::new(),
            engines: Vec::new(),
            tunnel: None,
        };
        setup.serve(lab.fabric())?;
        match variant {
            Variant::Bare => {
                setup.add(Route::Direct, Kind::Container, lab.host(1).namespace(), lab.outside());
            }
            Variant::Docker => setup.start_bridge()?,
            Variant::Swarm => setup.start_swarm()?,
            Variant::WireGuardGo => setup.start_wireguard_go()?,
            Variant::Plain | Variant::PreviousPlain => setup.start_cluster(kinds)?,
            Variant::Mixed | Variant::Encrypted | Variant::PreviousEncrypted => {
                setup.start_cluster(&[Kind::Container])?;
            }
        }
        if !lab.host(1).has_agent() {
            setup.disable_conntrack_events()?;
        }
        setup.paths.iter().try_for_each(prepare)?;
        Ok(setup)
    }

    /// Agents listen for these events, which turns them on in every namespace of the machine.
    /// The variants without agents would not pay for them on their own hosts.
    fn disable_conntrack_events(&self) -> Result<()> {
        let mut namespaces: Vec<_> = self.paths.iter().map(|path| path.client.clone()).collect();
        namespaces.extend(self.lab.hosts().iter().map(|host| host.namespace().clone()));
        for engine in &self.engines {
            namespaces.extend(engine.namespaces()?);
        }
        let command = ["sysctl", "-qew", "net.netfilter.nf_conntrack_events=0"];
        namespaces.iter().try_for_each(|namespace| namespace.exec(&command).map(drop))
    }

    fn start_bridge(&mut self) -> Result<()> {
        let lab = self.lab;
        let engine = Engine::start(lab.host(1))?;
        engine.docker(&["network", "create", "own"])?;
        let [http, redis] = [HTTP_PORT, REDIS_PORT].map(|port| format!("--publish={port}:{port}"));
        let server = container(&engine, &["own"], &[&http, &redis])?;
        self.engines.push(engine);
        self.add(Route::PublishedLocal, Kind::Container, lab.fabric(), &lab.host(1).address());
        self.add(Route::Outbound, Kind::Container, &server, lab.outside());
        self.serve(&server)
    }

    fn start_swarm(&mut self) -> Result<()> {
        let lab = self.lab;
        let engines = [Engine::start(lab.host(1))?, Engine::start(lab.host(2))?];
        let [manager, worker] = &engines;
        manager.form_swarm(&engines[1..])?;
        manager.docker(&["network", "create", "--driver", "overlay", "own"])?;
        let [http, redis] = [HTTP_PORT, REDIS_PORT].map(|port| format!("--publish={port}:{port}"));
        let flags = ["--name=web", "--constraint=node.role==manager", &http, &redis];
        let server = swarm_task(manager, manager, &flags)?;
        let client = swarm_task(manager, worker, &["--constraint=node.role==worker"])?;
        let vip = eventually("the service resolves", TIMEOUT, || {
            let answer = client.exec(&["dig", "+short", "@127.0.0.11", "web"])?;
            Ok(answer.trim().parse::<Ipv4Addr>()?)
        })?;
        // Swarm's load balancers inherit this from the machine's first namespace, where an ordinary
        // daemon has enabled it.
        for namespace in [manager.namespaces()?, worker.namespaces()?].concat() {
            namespace.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=1"])?;
        }
        self.engines.extend(engines);
        self.add(Route::Vip, Kind::Container, &client, &vip.to_string());
        self.add(Route::PublishedLocal, Kind::Container, lab.fabric(), &lab.host(1).address());
        self.add(Route::PublishedRemote, Kind::Container, lab.fabric(), &lab.host(2).address());
        self.serve(&server)
    }

    fn start_wireguard_go(&mut self) -> Result<()> {
        let lab = self.lab;
        let program = wireguard_go::program().context("there is no wireguard-go")?;
        self.tunnel = Some(Tunnel::start(lab, &program, [CORE; 2])?);
        self.add(Route::Direct, Kind::Container, lab.host(2).namespace(), &Tunnel::address(1));
        self.serve(lab.host(1).namespace())
    }

    fn start_cluster(&mut self, kinds: &[Kind]) -> Result<()> {
        let lab = self.lab;
        for host in &lab.hosts()[..2] {
            host.install(self.variant.release());
            self.engines.push(Engine::start(host)?);
        }
        self.form_cluster()?;
        lab.host(1).overlayd(&["network", "create", SECOND_NETWORK])?.ok()?;
        for &kind in kinds {
            let (service, vip) = self.define_service(kind)?;
            let server = self.endpoint(1, kind, Some(&service))?;
            let client = self.endpoint(2, kind, None)?;
            self.serve(&server)?;
            self.add(Route::Vip, kind, &client, &vip);
            if kind == Kind::Container {
                self.add(Route::PublishedRemote, kind, lab.fabric(), &lab.host(2).address());
            }
            // The other routes do not pass between hosts.
            if self.variant.is_encrypted() {
                continue;
            }
            self.add(Route::PublishedLocal, kind, lab.fabric(), &lab.host(1).address());
            if kind == Kind::Container {
                self.add(Route::Outbound, kind, &server, lab.outside());
            }
        }
        if self.variant == Variant::Mixed {
            lab.host(3).expect_network(&Kind::Container.network())?;
            self.attach(3, &Kind::Container.network(), None)?;
        }
        lab.converged()?;
        if self.variant.is_encrypted() {
            // The keepers encrypt, so they must share the programs' core.
            lab.hosts().iter().try_for_each(|host| work::keep_on(CORE, host.namespace()))?;
        }
        Ok(())
    }

    /// Forms the variant's cluster, and checks the paths that host 1 reports.
    fn form_cluster(&self) -> Result<()> {
        let (lab, hosts) = (self.lab, self.lab.hosts());
        match self.variant {
            Variant::Mixed => {
                let pair = format!("{}/32,{}/32", hosts[0].address(), hosts[1].address());
                lab.form_cluster_with(3, &["--trusted", &pair])?;
                Underlay::Plain.expect(&hosts[0], &hosts[1..2])?;
                Underlay::Encrypted.expect(&hosts[0], &hosts[2..])
            }
            Variant::PreviousPlain => lab.form_cluster(),
            Variant::PreviousEncrypted => lab.form_cluster_with(2, &["--encrypted"]),
            variant => {
                let underlay =
                    if variant.is_encrypted() { Underlay::Encrypted } else { Underlay::Plain };
                lab.form_cluster_with(2, underlay.init_flags())?;
                underlay.expect(&hosts[0], &hosts[1..])
            }
        }
    }

    /// Returns the service's name and its IPv4 VIP, once both hosts know it.
    fn define_service(&self, kind: Kind) -> Result<(String, String)> {
        let project = kind.name();
        let ports = [HTTP_PORT, REDIS_PORT].map(|port| format!("{}:{port}", port + kind as u16));
        let stack = format!("name: {project}\nservices: {{web: {{ports: {ports:?}}}}}");
        self.lab.host(1).apply(&stack)?;
        let name = format!("{project}_web");
        let service = eventually("host 2 knows the service", TIMEOUT, || {
            self.lab.host(2).json(&["service", "inspect", &name])
        })?;
        let vip = service["networks"][0]["vips"][0].as_str().context("the service has no VIP")?;
        Ok((name, vip.into()))
    }

    fn endpoint(&self, host: usize, kind: Kind, service: Option<&str>) -> Result<Namespace> {
        let network = kind.network();
        let label = service.map(|service| format!("--label=overlayd.service={service}"));
        let flags = Vec::from_iter(label.as_deref());
        let engine = &self.engines[host - 1];
        match kind {
            Kind::Container => container(engine, &[&network], &flags),
            Kind::TwoNetworks => container(engine, &[&network, SECOND_NETWORK], &flags),
            Kind::Attached => self.attach(host, &network, service),
        }
    }

    fn attach(&self, host: usize, network: &str, service: Option<&str>) -> Result<Namespace> {
        let name = format!("attached{host}");
        let namespace = self.lab.namespace(&name)?;
        let path = namespace.path().display().to_string();
        let mut args = vec!["attach", "--network", network, "--name", &name, "--netns", &path];
        if let Some(service) = service {
            args.extend(["--service", service]);
        }
        self.lab.host(host).overlayd(&args)?.ok()?;
        Ok(namespace)
    }

    fn serve(&mut self, namespace: &Namespace) -> Result<()> {
        self.servers.extend(serve(namespace, &self.lab.host(1).jobs())?);
        Ok(())
    }

    fn add(&mut self, route: Route, kind: Kind, client: &Namespace, address: &str) {
        let is_published = matches!(route, Route::PublishedLocal | Route::PublishedRemote);
        self.paths.push(Path {
            variant: self.variant,
            route,
            kind,
            client: client.clone(),
            address: address.into(),
            port_offset: if is_published { kind as u16 } else { 0 },
        });
    }
}

/// Starts an idle container, and returns its network namespace.
fn container(engine: &Engine, networks: &[&str], flags: &[&str]) -> Result<Namespace> {
    networks.iter().try_for_each(|network| engine.has_network(network))?;
    let run = ["run", "--detach", "--network", networks[0]];
    let id = engine.docker(&[&run[..], flags, &["image", "sleep", "3600"]].concat())?;
    for network in &networks[1..] {
        engine.docker(&["network", "connect", network, &id])?;
    }
    engine.namespace(&id)
}

/// Creates an idle service whose `flags` place it on `node`, and returns its task's namespace.
fn swarm_task(manager: &Engine, node: &Engine, flags: &[&str]) -> Result<Namespace> {
    let create = ["service", "create", "--detach", "--no-resolve-image", "--network", "own"];
    // With an image's ID, Swarm tries no pull.
    let image = node.docker(&["image", "inspect", "--format", "{{.Id}}", "image"])?;
    let service = manager.docker(&[&create[..], flags, &[&image, "sleep", "3600"]].concat())?;
    eventually("the task runs", TIMEOUT, || {
        let format = "--format={{.CurrentState}} {{.Error}}";
        let states = manager.docker(&["service", "ps", "--no-trunc", format, &service])?;
        ensure!(states.starts_with("Running"), "{states}");
        node.namespace(&node.docker(&["ps", "--quiet"])?)
    })
}

const SECOND_NETWORK: &str = "x-second";
const TIMEOUT: Duration = Duration::from_secs(30);
