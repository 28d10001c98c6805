//! One unedited file used by `overlayd apply` and by Compose 1 and 2.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use integration::{
    COMPOSE, Engine, Feature, Lab, Scenario, docker_client, eventually, fetch_compose,
};

use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("compose::one_application_on_three_hosts", 3, guestbook)
            .full_tier()
            .needs(&needs),
        Scenario::new("compose::the_first_to_read_a_file_makes_its_networks", 2, either_first)
            .full_tier()
            .needs(&needs),
    ]
}

/// The application of `deploy/examples/guestbook`.
fn guestbook(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let engines = [Engine::start(h1)?, Engine::start(h2)?, Engine::start(h3)?];
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let file = example().join("compose.yaml");
    let applied = h2.overlayd(&["apply", "-f", &file.to_string_lossy()])?;
    let start = " -p guestbook api db web\n";
    ensure!(applied.code == 0 && applied.stderr.ends_with(start), "{applied:?}");
    for ((engine, tier), compose) in engines.iter().zip(["db", "api", "web"]).zip([1, 2, 2]) {
        image(engine, tier)?;
        engine.has_network(NETWORK)?;
        up(engine, compose, &example(), &["--no-deps", tier])?;
    }

    // A request goes from host 1 through hosts 3 and 2 to the database on host 1. Each tier sees
    // its client's real address.
    let client = ["run", "-d", "--network", NETWORK, "--name", "client", "image", "sleep", "600"];
    engines[0].docker(&client)?;
    h1.expect_endpoint(&format!("{NETWORK}/client"))?;
    // Look up the container's name: `guestbook_web_1` in Compose 1, `guestbook-web-1` in Compose 2.
    let web = engines[2].docker(&["ps", "--format", "{{.Names}}"])?;
    h1.expect_endpoint(&format!("{NETWORK}/{web}"))?;
    let client = h1.json(&["endpoint", "inspect", &format!("{NETWORK}/client")])?;
    let client = client["ips"][0].as_str().context("an address")?.to_owned();
    let service = h1.json(&["service", "inspect", "guestbook_web"])?;
    let vip = service["networks"][0]["vips"][0]
        .as_str()
        .with_context(|| format!("no address: {service}"))?;
    let mesh = format!("{}:8080", h1.address());
    let fetch = |host: &str| {
        let curl = ["exec", "client", "curl", "-4sSf", "-m", "5", &format!("http://{host}/")];
        engines[0].docker(&curl)
    };
    let hello = format!("hello {client}, visitor ");
    for host in ["web", &web, vip, &mesh] {
        eventually(&format!("{host} answers"), TIMEOUT, || {
            let page = fetch(host)?;
            ensure!(page.starts_with(&hello), "{page}");
            Ok(())
        })?;
    }
    // The published port works on every host.
    // nginx also logs an attempt that times out.
    let mut attempts = 0;
    for host in lab.hosts() {
        let url = format!("http://{}:8080/", host.address());
        let curl = || {
            attempts += 1;
            lab.fabric().exec(&["curl", "-sSf", "-m", "5", &url])
        };
        let page = eventually("the host publishes the port", TIMEOUT, curl)?;
        ensure!(page.starts_with(&format!("hello {}, visitor ", lab.router())), "{page}");
    }
    eventually("the server has logged its clients", TIMEOUT, || {
        let log = engines[2].docker(&["logs", &web])?;
        let served =
            |who: &str| log.lines().filter(|line| line.starts_with(&format!("{who} "))).count();
        ensure!(served(&client) >= 4 && (3..=attempts).contains(&served(lab.router())), "{log}");
        Ok(())
    })?;

    // A second database would have different data, so it is reported and gets no traffic.
    image(&engines[2], "db")?;
    up(&engines[2], 2, &example(), &["--no-deps", "db"])?;
    h2.expect_problem_text("service_second_replica", TIMEOUT)?;
    let mut before = 0;
    for _ in 0..6 {
        let page = fetch("web")?;
        let number = page.trim_start_matches(&hello).parse()?;
        ensure!(number > before.max(7), "visitor {number} comes after {before}");
        before = number;
    }
    Ok(())
}

/// Compose and `apply` each accept a network that the other has created, even after Compose has
/// removed it locally.
fn either_first(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    let engines = [Engine::start(h1)?, Engine::start(h2)?];
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let project = |name: &str, port: u16, networks: &str| -> Result<PathBuf> {
        let directory = h1.home().join(name);
        std::fs::create_dir_all(&directory)?;
        let web = format!(
            "{{image: image, command: [sleep, '600'], stop_grace_period: 0s, ports: ['{port}:80']}}"
        );
        let text = format!("services: {{web: {web}}}\n{networks}");
        std::fs::write(directory.join("compose.yaml"), text)?;
        Ok(directory)
    };
    let apply = |directory: &Path| {
        let file = directory.join("compose.yaml");
        h1.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()
    };
    let serves = |service: &str, count: usize| {
        eventually(&format!("{count} serve {service}"), TIMEOUT, || {
            let service = h2.json(&["service", "inspect", service])?;
            ensure!(service["ready"] == count, "{service}");
            Ok(())
        })
    };

    let early = project(
        "early",
        8086,
        "networks: {default: {name: EarlyNet, driver: overlayd, ipam: {driver: overlayd}}}\n",
    )?;
    up(&engines[0], 2, &early, &[])?;
    eventually("the cluster has it", TIMEOUT, || h1.json(&["network", "inspect", "EarlyNet"]))?;
    apply(&early)?;
    engines[1].has_network("EarlyNet")?;
    up(&engines[1], 2, &early, &[])?;
    serves("early_web", 2)?;

    // This project declares its network as a Swarm stack file does.
    let late = project("late", 8087, "networks: {default: {driver: overlay, attachable: true}}\n")?;
    apply(&late)?;
    for engine in &engines {
        engine.has_network("late_default")?;
        up(engine, 2, &late, &[])?;
    }
    serves("late_web", 2)?;
    for _ in 0..3 {
        run(&engines[1], 2, &late, &["down"])?;
        up(&engines[1], 2, &late, &[])?;
        serves("late_web", 2)?;
    }

    // `host_binding_ipv4` restricts the service's port, and the `-p` of any container on the
    // network.
    let option = "com.docker.network.bridge.host_binding_ipv4: 127.0.0.1";
    let networks = format!("networks: {{default: {{driver_opts: {{{option}}}}}}}\n");
    let bound = project("bound", 8089, &networks)?;
    apply(&bound)?;
    engines[1].has_network("bound_default")?;
    up(&engines[1], 2, &bound, &[])?;
    serves("bound_web", 1)?;
    let own = "run -d --stop-timeout 0 --name own --network bound_default -p 8090:80 -p 8091:81/sctp image sleep 600";
    engines[1].docker(&own.split(' ').collect::<Vec<_>>())?;
    for command in [["service", "inspect", "bound_web"], ["endpoint", "inspect", "own"]] {
        eventually("the port is on loopback", TIMEOUT, || {
            let shown = h2.json(&command)?;
            ensure!(shown["ports"][0]["host_ip"] == "127.0.0.1", "{shown}");
            Ok(())
        })?;
    }

    // Docker's network names are case-sensitive, whichever program creates the network. The project
    // name `cased-` also covers a name that is not a valid DNS label.
    h1.overlayd(&["network", "create", "Proxy"])?.ok()?;
    let driver = ["-d", "overlayd", "--ipam-driver", "overlayd"];
    engines[1].docker(&[&["network", "create"], &driver[..], &["Edge"]].concat())?;
    let cased = h1.home().join("cased-");
    std::fs::create_dir_all(&cased)?;
    std::fs::write(cased.join("compose.yaml"), CASED)?;
    engines[0].has_network("Edge")?;
    apply(&cased)?;
    for (engine, service) in engines.iter().zip(["client", "Web-"]) {
        for network in ["cased-_BackEnd", "MyNet", "Proxy"] {
            engine.has_network(network)?;
        }
        up(engine, 2, &cased, &["--no-deps", service])?;
    }
    for name in ["web-", "Web-.cased-_BackEnd", "tasks.web-.MyNet"] {
        eventually(&format!("{name} responds"), TIMEOUT, || {
            let url = format!("http://{name}/");
            engines[0].docker(&["exec", "client", "curl", "-sSf", "-m", "5", &url])
        })?;
    }
    // Two services share a host port and another project's network. Each host runs one of them.
    let twins = h1.home().join("twins");
    std::fs::create_dir_all(&twins)?;
    let twin = |port: &str| {
        format!(
            "{{image: image, command: [sleep, '600'], stop_grace_period: 0s, ports: ['{port}']}}"
        )
    };
    let (a, b) = (twin("8092:80"), twin("127.0.0.1:8092:81"));
    let text =
        format!("services: {{a: {a}, b: {b}}}\nnetworks: {{default: {{name: late_default}}}}");
    std::fs::write(twins.join("compose.yaml"), text)?;
    apply(&twins)?;
    for (engine, (service, compose)) in engines.iter().zip([("a", 1), ("b", 2)]) {
        up(engine, compose, &twins, &[service])?;
        serves(&format!("twins_{service}"), 1)?;
    }
    let shown = h2.json(&["service", "inspect", "twins_b"])?;
    let port = &shown["ports"][0];
    ensure!(port["host_ip"] == "127.0.0.1" && port["conflicts"].is_null(), "{shown}");

    // If the file names no driver and Compose runs first, Compose creates a host-local network.
    let plain = project("plain", 8088, "")?;
    up(&engines[0], 2, &plain, &[])?;
    apply(&plain)?;
    let down = "docker compose -p plain down, ";
    h1.expect_problem_text(down, TIMEOUT)?;
    run(&engines[0], 2, &plain, &["down"])?;
    eventually("the cluster's has taken its place", TIMEOUT, || {
        let listed = ["network", "ls", "--filter", "driver=overlayd", "--format", "{{.Name}}"];
        let names = engines[0].docker(&listed)?;
        ensure!(names.lines().any(|name| name == "plain_default"), "{names}");
        Ok(())
    })?;
    up(&engines[0], 2, &plain, &[])?;
    serves("plain_web", 1)
}

/// Creates a tier's image in an engine.
pub(crate) fn image(engine: &Engine<'_>, tier: &str) -> Result<()> {
    let root = engine.host.home().join(tier);
    let docker = format!("{} --host unix://{}", docker_client(), engine.at("docker.sock"));
    let mut command = engine.host.command("sh");
    command.args(["-c", include_str!("compose/image.sh"), "sh", tier]);
    command.arg(root).arg(docker).arg(example());
    engine.host.spawn_command(command)?.wait(TIMEOUT)?.ok().map(drop)
}

fn up(engine: &Engine<'_>, version: u8, directory: &Path, what: &[&str]) -> Result<()> {
    run(engine, version, directory, &[&["up", "-d"], what].concat())
}

/// Runs Compose 1 or 2 in the project directory.
pub(crate) fn run(engine: &Engine<'_>, version: u8, directory: &Path, args: &[&str]) -> Result<()> {
    let program = if version == 1 { "docker-compose" } else { COMPOSE };
    let mut command: Command = engine.host.command(program);
    command.env("DOCKER_HOST", format!("unix://{}", engine.at("docker.sock")));
    command.current_dir(directory).args(args);
    engine.host.spawn_command(command)?.wait(TIMEOUT)?.ok().map(drop)
}

fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/guestbook")
}

const NETWORK: &str = "guestbook_default";
const CASED: &str = "x-common: &common {image: image, stop_grace_period: 0s}
services:
  Web-: {<<: *common, command: [httpd, -f, -h, /www], networks: [BackEnd, named, Edge]}
  client: {<<: *common, container_name: client, command: [sleep, '600'], networks: [BackEnd, named, Proxy]}
networks: {BackEnd: {}, named: {name: MyNet}, Proxy: {external: true}, Edge: {external: true}}
";
