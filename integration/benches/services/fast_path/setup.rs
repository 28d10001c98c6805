//! Sets up pairs of hosts, and the networks and endpoints of their paths.
//!
//! Each pair has its own lab and each path its own network, so that policies and services affect
//! only the path that needs them.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Host, Lab, Namespace, Sandbox, eventually};
use overlay::kernel::current_conntrack_usage;

use super::paths::{Hosts, Path, Route};
use super::traffic::{SOON, Traffic};
use crate::cost::{HIGH_PORT, PORT};

const SLEEP: [&str; 2] = ["sleep", "3600"];

/// Creates a lab whose fabric does not filter.
pub(crate) fn lab(hosts: usize) -> Result<Lab> {
    let lab = Lab::quiet(hosts)?;
    // The fabric models a switch. br_netfilter and the rule for partitions would add the same cost
    // to every path and make the ratios look better.
    lab.fabric().exec(&["sysctl", "-qew", "net.bridge.bridge-nf-call-iptables=0"])?;
    lab.fabric().exec(&["nft", "delete table bridge lab"])?;
    Ok(lab)
}

/// Two hosts, and what runs on them.
pub(super) struct Pair<'a> {
    lab: &'a Lab,
    hosts: Hosts,
    engines: Vec<Engine<'a>>,
    sandboxes: Vec<(&'a Host, Sandbox)>,
}

/// The location of a client or server.
struct End {
    namespace: Namespace,
    address: String,
    /// The network's namespace, for an endpoint of overlayd.
    router: Option<Namespace>,
}

impl End {
    fn new(namespace: &Namespace, address: &str) -> Self {
        Self { namespace: namespace.clone(), address: address.into(), router: None }
    }
}

impl<'a> Pair<'a> {
    pub(super) fn start(lab: &'a Lab, hosts: Hosts) -> Result<Self> {
        let mut engines = Vec::new();
        match hosts {
            Hosts::Bare => {}
            Hosts::Docker => {
                engines = lab.hosts().iter().map(Engine::start).collect::<Result<_>>()?
            }
            Hosts::Off | Hosts::Linux612 | Hosts::Default => {
                for host in lab.hosts() {
                    host.configure("fast_path", (hosts == Hosts::Off).then_some("off"))?;
                    if hosts == Hosts::Linux612 {
                        host.assume_kernel("6.12.0");
                    }
                }
                lab.form_cluster()?;
            }
        }
        Ok(Self { lab, hosts, engines, sandboxes: Vec::new() })
    }

    /// Creates the network and the endpoints of a path.
    pub(super) fn connect(&mut self, path: Path) -> Result<Traffic> {
        let (h1, h2, name) = (self.lab.host(1), self.lab.host(2), path.route.name());
        let on = |host: &Host| End::new(host.namespace(), &host.address());
        let outside = End::new(self.lab.fabric(), self.lab.outside());
        let create =
            |flags: &[&str]| h1.overlayd(&[&["network", "create", name], flags].concat())?.ok();
        let port = match path.route {
            Route::PublishedLocal => 8001,
            Route::PublishedRemote => 8002,
            Route::IsolatedHighPort => HIGH_PORT,
            _ => PORT,
        };
        let [client, server] = match path.route {
            Route::HostToHost => [on(h1), on(h2)],
            Route::OutsideToHost => [outside, on(h1)],
            Route::Plain if self.hosts == Hosts::Docker => {
                let (manager, workers) = (&self.engines[0], &self.engines[1..]);
                manager.form_swarm(workers)?;
                manager.docker(&[
                    "network",
                    "create",
                    "--driver",
                    "overlay",
                    "--attachable",
                    name,
                ])?;
                [container(manager, name, &[])?, container(&workers[0], name, &[])?]
            }
            Route::Outbound if self.hosts == Hosts::Docker => {
                self.engines[0].docker(&["network", "create", name])?;
                [container(&self.engines[0], name, &[])?, outside]
            }
            Route::OutboundDefaultBridge => [container(&self.engines[0], "bridge", &[])?, outside],
            Route::PublishedLocal if self.hosts == Hosts::Docker => {
                self.engines[0].docker(&["network", "create", name])?;
                let [tcp, udp] =
                    ["tcp", "udp"].map(|protocol| format!("--publish={port}:{PORT}/{protocol}"));
                let backend = container(&self.engines[0], name, &[&tcp, &udp])?;
                [outside, End { address: h1.address(), ..backend }]
            }
            Route::Plain => {
                create(&[])?;
                self.endpoints(name, h2)?
            }
            Route::Isolated | Route::IsolatedHighPort => {
                create(&["--isolated"])?;
                let ends = self.endpoints(name, h2)?;
                let target = format!("server:{port}/tcp,{port}/udp");
                h1.overlayd(&["policy", "allow", "--network", name, "client", &target])?.ok()?;
                ends
            }
            Route::PublishedLocal => [outside, self.backend(h1, name, port)?],
            Route::PublishedRemote => [outside, self.backend(h2, name, port)?],
            Route::Outbound => {
                create(&[])?;
                [self.endpoint(h1, name, "client", &[])?, outside]
            }
            Route::OutboundBackend => [self.backend(h1, name, 8003)?, outside],
            Route::PlainOneHost => {
                create(&[])?;
                self.endpoints(name, h1)?
            }
            Route::EncryptedOneHost => {
                create(&["--encrypted"])?;
                self.endpoints(name, h1)?
            }
        };
        let address = server.address.parse().with_context(|| format!("{path} has no address"))?;
        let mut routers: Vec<_> = client.router.into_iter().chain(server.router).collect();
        routers.dedup_by(|a, b| a.path() == b.path());
        let to = SocketAddr::new(address, port);
        Ok(Traffic { path, client: client.namespace, server: server.namespace, to, routers })
    }

    /// Waits until the agents report the intended fast path, with an entry for each endpoint.
    pub(super) fn wait_until_ready(&self) -> Result<()> {
        self.lab.converged()?;
        for host in self.lab.hosts() {
            let endpoints =
                self.sandboxes.iter().filter(|(on, _)| on.name() == host.name()).count();
            if endpoints == 0 || !self.hosts.has_fast_path() {
                continue;
            }
            eventually(&format!("the fast path has {endpoints} local endpoints"), SOON, || {
                let status = &host.local_status()?["fast_path"];
                ensure!(
                    status["active"] == true && status["local_endpoints"] == endpoints,
                    "{status}"
                );
                ensure!(
                    self.hosts != Hosts::Linux612 || status["limits"].is_array(),
                    "the agent does not report the limits of Linux 6.12: {status}"
                );
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns the size of the largest conntrack table, and fails if it is near the limit.
    ///
    /// The tables are not flushed between rounds. A reset connection expires after 10 s, and the
    /// fixed server port limits a path to one entry for each client port.
    pub(super) fn check_conntrack(&self) -> Result<u64> {
        let mut largest = 0;
        for host in self.lab.hosts() {
            for namespace in host.hidden_namespaces().iter().chain([host.namespace()]) {
                let (entries, _) = namespace.within(|| Ok(current_conntrack_usage()?))?;
                largest = largest.max(entries);
            }
        }
        let (_, capacity) = current_conntrack_usage()?;
        ensure!(
            largest < capacity / 10 * 9,
            "a conntrack table is nearly full, with {largest} entries; raise net.netfilter.nf_conntrack_max"
        );
        Ok(largest)
    }

    /// Starts a client on the first host, and a server on `host`.
    fn endpoints(&mut self, network: &str, host: &'a Host) -> Result<[End; 2]> {
        let client = self.endpoint(self.lab.host(1), network, "client", &[])?;
        Ok([client, self.endpoint(host, network, "server", &[])?])
    }

    /// Publishes a service whose only backend is on `host`. Clients connect to the first host.
    fn backend(&mut self, host: &'a Host, project: &str, port: u16) -> Result<End> {
        let ingress = self.lab.host(1);
        let file = ingress.home().join("bench.yaml");
        let service = format!("{{networks: [net], ports: ['{port}:{PORT}', '{port}:{PORT}/udp']}}");
        fs::write(
            &file,
            format!("name: {project}\nservices:\n  web: {service}\nnetworks:\n  net: {{}}\n"),
        )?;
        ingress.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
        let (network, service) = (format!("{project}_net"), format!("{project}_web"));
        eventually("the host knows the service", SOON, || {
            host.overlayd(&["service", "inspect", &service])?.ok()
        })?;
        let backend = self.endpoint(host, &network, "server", &["--service", &service])?;
        Ok(End { address: ingress.address(), ..backend })
    }

    fn endpoint(
        &mut self,
        host: &'a Host,
        network: &str,
        name: &str,
        flags: &[&str],
    ) -> Result<End> {
        let sandbox = host.run_with(network, name, flags, &SLEEP)?;
        let vni = &host.json(&["network", "inspect", network])?["vni"];
        let end = End {
            namespace: Namespace::of_process(sandbox.pid()),
            address: sandbox.v4().into(),
            router: Some(Namespace::at(host.run_dir().join(format!("netns/net-{vni}")))),
        };
        self.sandboxes.push((host, sandbox));
        Ok(end)
    }
}

fn container(engine: &Engine, network: &str, flags: &[&str]) -> Result<End> {
    let run = ["run", "--detach", "--network", network];
    let id = engine.docker(&[&run[..], flags, &["image"], &SLEEP].concat())?;
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = engine.docker(&["inspect", "--format", format, &id])?;
    Ok(End::new(&engine.namespace(&id)?, &address))
}
