//! Five typical Compose applications, unedited and spread over three hosts. The images are
//! stand-ins that behave like the real programs on the network.

use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use integration::{
    Engine, Feature, Lab, Scenario, binary, eventually, eventually_equals, fetch_compose,
};
use serde_json::Value;

use crate::compose::image;
use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("stacks::five_applications_from_their_files", 3, all)
            .needs(&needs)
            .full_tier(),
    ]
}

fn all(lab: &Lab) -> Result<()> {
    let engines = at_once(lab.hosts(), Engine::start)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    engines.iter().try_for_each(Engine::install_client)?;
    images(lab, &engines)?;
    let hosts = Hosts { lab, engines: &engines };
    voting(&hosts).context("voting")?;
    wordpress(&hosts).context("wordpress")?;
    traefik(&hosts).context("traefik")?;
    monitoring(&hosts).context("monitoring")?;
    kafka(&hosts).context("kafka")?;
    for host in lab.hosts() {
        eventually("the host has no problem", TIMEOUT, || {
            let status = host.json(&["status"])?;
            // The lab has no upstream DNS server, and some of these programs look for updates.
            let problems = status["problems"].as_array().context("a list")?;
            ensure!(
                problems.iter().all(|problem| problem["code"] == "dns_upstream_down"),
                "{status}"
            );
            Ok(())
        })?;
    }
    at_once(engines, |engine| {
        drop(engine);
        Ok(())
    })
    .map(drop)
}

/// A vote on any host passes through the queue, worker and database, and appears in the results on
/// any host.
fn voting(hosts: &Hosts<'_>) -> Result<()> {
    hosts.start("voting", [&["vote", "worker"], &["redis", "result"], &["db"]])?;
    eventually("a worker on two networks is one", TIMEOUT, || {
        let worker = hosts.lab.host(3).json(&["service", "inspect", "voting_worker"])?;
        ensure!(worker["backends"] == 1 && worker["ready"] == 1, "{worker}");
        Ok(())
    })?;
    for (host, count) in hosts.addresses().zip(1..) {
        eventually("a vote is taken", TIMEOUT, || {
            hosts.ask(&["--data", "cats", &format!("{host}:5000")])
        })?;
        for host in hosts.addresses() {
            eventually_equals("it is counted", TIMEOUT, format!("cats: {count}\n"), || {
                hosts.ask(&[&format!("{host}:5001")])
            })?;
        }
    }
    Ok(())
}

/// A post made through one host can be read through all hosts.
fn wordpress(hosts: &Hosts<'_>) -> Result<()> {
    hosts.start("wordpress", [&[], &["wordpress"], &["db"]])?;
    let mut posts = String::new();
    for host in hosts.addresses() {
        let post = format!("written at {host}");
        eventually("a post is taken", TIMEOUT, || {
            hosts.ask(&["--data", &post, &format!("{host}:8000")])
        })?;
        posts += &format!("{post}\n");
        for host in hosts.addresses() {
            eventually("the post is shown", TIMEOUT, || {
                let page = hosts.ask(&[&format!("{host}:8000")])?;
                ensure!(page == posts, "{page}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// The proxy routes to local containers by label, and to containers on any host by service name.
fn traefik(hosts: &Hosts<'_>) -> Result<()> {
    hosts.start("traefik", [&["reverse-proxy", "whoami"], &["whoami"], &["whoami"]])?;
    let containers = hosts.containers("whoami")?;
    let client = format!("X-Forwarded-For: {}\n", hosts.lab.router());
    for (site, backends) in [("whoami", &containers[..1]), ("everywhere", &containers)] {
        let (site, mut unseen) = (format!("Host: {site}.localhost"), backends.to_vec());
        eventually(&format!("{site} leads to all"), TIMEOUT, || {
            for host in hosts.addresses() {
                let page = hosts.ask(&["--header", &site, &host])?;
                let is_it = |name: &String| page == format!("Hostname: {name}\n{client}");
                ensure!(backends.iter().any(is_it), "{page}");
                unseen.retain(|name| !is_it(name));
            }
            ensure!(unseen.is_empty(), "{unseen:?} are not asked");
            Ok(())
        })?;
    }
    Ok(())
}

/// One Prometheus finds the exporters of all hosts by DNS.
fn monitoring(hosts: &Hosts<'_>) -> Result<()> {
    let exporter = "node-exporter";
    hosts.start("monitoring", [&["prometheus", exporter], &[exporter], &[exporter]])?;
    let mut exporters = hosts.containers(exporter)?;
    exporters.sort();
    for host in hosts.addresses() {
        eventually("all hosts are measured", TIMEOUT, || {
            let page = hosts.ask(&[&format!("{host}:9090/api/v1/query?query=node_uname_info")])?;
            let found: Vec<Value> = serde_json::from_str(&page)?;
            let mut names: Vec<_> =
                found.iter().filter_map(|one| one["nodename"].as_str()).collect();
            names.sort_unstable();
            ensure!(names == exporters, "{page}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Brokers redirect clients to each other: containers by service name, and host processes by
/// `localhost` port.
fn kafka(hosts: &Hosts<'_>) -> Result<()> {
    hosts.start("kafka", [&["kafka-1"], &["kafka-2", "kafka-ui"], &["kafka-3"]])?;
    let client = directory("programs").join("kafka.py");
    // Each topic has a different leader.
    for topic in ["orders", "bills", "parcels"] {
        for (host, port) in hosts.lab.hosts().iter().zip([29092, 39092, 49092]) {
            let (client, server) = (client.to_string_lossy(), format!("localhost:{port}"));
            let send = ["/usr/bin/python3", &client, &server, topic, host.name()];
            eventually("a message is taken", TIMEOUT, || host.exec(&send))?;
        }
        for host in hosts.addresses() {
            eventually("all are shown", TIMEOUT, || {
                let page = hosts.ask(&[&format!("{host}:8090/{topic}")])?;
                ensure!(page == r#"["h1", "h2", "h3"]"#, "{page}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

struct Hosts<'a> {
    lab: &'a Lab,
    engines: &'a [Engine<'a>],
}

impl Hosts<'_> {
    /// Applies a file, and runs the printed command on each host with that host's services.
    fn start(&self, name: &str, places: [&[&str]; 3]) -> Result<()> {
        let (manager, directory) = (self.lab.host(1), directory(name));
        let mut apply = manager.command(binary()?);
        apply.current_dir(&directory).args(["apply", "-f", "compose.yaml"]);
        let applied = manager.spawn_command(apply)?.wait(TIMEOUT)?;
        let mut commands = applied.stderr.lines().filter_map(|line| line.strip_prefix("    "));
        let next = commands.next_back().with_context(|| format!("{applied}"))?;
        let mut all = places.concat();
        all.sort_unstable();
        all.dedup();
        let printed = next
            .strip_suffix(&all.join(" "))
            .with_context(|| format!("no command that starts {all:?}: {applied}"))?;

        let mut jobs = Vec::new();
        for (engine, services) in self.engines.iter().zip(places) {
            for network in manager.list(&["network", "ls"])? {
                let network = network["name"].as_str().context("a name")?;
                if network.starts_with(name) {
                    engine.has_network(network)?;
                }
            }
            if !services.is_empty() {
                let mut command = engine.host.script(&format!(r#"{printed} "$@""#))?;
                command.current_dir(&directory).args(services);
                jobs.push(engine.host.spawn_command(command)?);
            }
        }
        jobs.into_iter().try_for_each(|job| job.wait(TIMEOUT)?.ok().map(drop))
    }

    /// Sends a request from outside the cluster, and returns the response.
    fn ask(&self, args: &[&str]) -> Result<String> {
        let curl = ["curl", "-sS", "--fail-with-body", "-m", "10"];
        self.lab.fabric().exec(&[&curl, args].concat())
    }

    fn addresses(&self) -> impl Iterator<Item = String> {
        self.lab.hosts().iter().map(|host| host.address())
    }

    /// The short id, which is also the hostname, of the service's container on each host.
    fn containers(&self, service: &str) -> Result<Vec<String>> {
        let filter = format!("label=com.docker.compose.service={service}");
        let list = ["ps", "--quiet", "--filter", &filter];
        self.engines.iter().map(|engine| engine.docker(&list)).collect()
    }
}

/// Creates the stacks' images in each engine.
fn images(lab: &Lab, engines: &[Engine<'_>]) -> Result<()> {
    let archive = lab.directory().join("images.tar");
    let mut make = lab.command("/usr/bin/python3");
    let made = make.arg(directory("images.py")).arg(&archive).output()?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let archive = archive.to_string_lossy();
    at_once(engines, |engine| engine.docker(&["load", "--quiet", "--input", &archive]))?;
    image(&engines[2], "db")
}

/// Runs a task for all hosts in parallel, because the tasks mostly wait.
pub(crate) fn at_once<T: Send, R: Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let work = &work;
    thread::scope(|scope| {
        let jobs: Vec<_> = all.into_iter().map(|one| scope.spawn(move || work(one))).collect();
        jobs.into_iter().map(|job| job.join().map_err(|_| anyhow!("it panicked"))?).collect()
    })
}

fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/stacks").join(name)
}
