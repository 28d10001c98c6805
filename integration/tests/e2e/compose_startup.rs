//! Stacks that start as they do under plain Compose: backends that need help to become healthy,
//! one-off containers, and port 53.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Host, Job, Lab, Namespace, Sandbox, Scenario, ask, echo, eventually,
    eventually_contains, fetch_compose,
};

use crate::compose::run;
use crate::fast_path_routed::sockets::{TCP, UDP};
use crate::services::write;
use crate::vips;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("compose_startup::setup_containers_one_offs_and_port_53", 1, stack)
            .full_tier()
            .needs(&docker),
        Scenario::new("compose_startup::members_find_their_starting_peers", 2, peers)
            .needs(Feature::SERVICES),
    ]
}

/// `db` and `late` are healthy once they have served a request. `late` uses up its retries before
/// it gets one.
///
/// Each container costs seconds on a busy machine, so `db` also publishes port 53.
const STACK: &str = "\
name: boot
x-server: &server
  image: image
  command: [sh, -c, 'exec httpd -f -v -p 80 -h /www 2>/tmp/log']
  stop_grace_period: 0s
services:
  db:
    <<: *server
    healthcheck: {test: test -s /tmp/log, interval: 500ms, retries: 1000}
    ports: ['53:53/udp', '53:53/tcp']
  setup:
    image: image
    command: [curl, -f, --retry, '20', --retry-delay, '1', --retry-all-errors, 'http://db/']
    depends_on: [db]
  web:
    <<: *server
    ports: ['8080:80']
    depends_on: {db: {condition: service_healthy}}
  late:
    <<: *server
    healthcheck: {test: test -s /tmp/log, interval: 500ms, retries: 1}
    x-overlayd: {allow_from: [web]}
";

fn stack(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let file = write(host, "compose.yaml", STACK)?;
    host.overlayd(&["apply", "-f", &file])?.ok()?;
    engine.has_network("boot_default")?;
    let directory = Path::new(&file).parent().context("the file has a directory")?;
    let compose = |args: &str| run(&engine, 2, directory, &args.split(' ').collect::<Vec<_>>());
    compose("up -d")?;

    // The server closes the connection after each response.
    let get = |port: u16, times: usize| {
        let url = format!("http://{}:{port}/?[1-{times}]", host.address());
        lab.fabric().exec(&["curl", "-sSf", "--fail-early", "-m", "5", &url])
    };
    compose("run -d --no-deps --name shell -p 8081:81 web httpd -f -p 81 -h /www")?;
    host.expect_endpoint("boot_default/shell")?;
    has_health(host, "boot_web", &["unchecked"])?;
    get(8080, 20)?;
    eventually("the one-off container listens", SOON, || get(8081, 1))?;

    has_health(host, "boot_late", &["unhealthy"])?;
    eventually("the one-off container is admitted as `web`", SOON, || {
        engine.docker(&["exec", "shell", "curl", "-sSf", "-m", "2", "http://late/"])
    })?;
    has_health(host, "boot_late", &["healthy"])?;

    engine.docker(&["kill", "boot-web-1", "boot-late-1"])?;
    has_health(host, "boot_web", &[])?;
    compose("run -d --no-deps --service-ports web")?;
    eventually("the one-off container has the service's port", SOON, || get(8080, 1))?;

    port_53(lab, &engine)
}

fn port_53(lab: &Lab, engine: &Engine<'_>) -> Result<()> {
    let host = lab.host(1);
    let serves = |container: &str| {
        let pid = engine.pid(container)?.to_string();
        let mut command = host.command("nsenter");
        command.args(["--target", &pid, "--net"]).args(echo(container, &["53"]));
        let _server = Job::start(command, &host.jobs())?;
        eventually(&format!("{container} responds on port 53"), SOON, || {
            let replies = lab.fabric().exec(&ask(&["each", "53", &host.address()]))?;
            ensure!(replies.matches(&format!(" {container} ")).count() == 2, "{replies}");
            Ok(())
        })?;
        let name = "web.boot_default.overlay.internal";
        let found = host.exec(&["dig", "+short", "@127.0.0.79", name])?;
        ensure!(found.trim().parse::<std::net::Ipv4Addr>().is_ok(), "{found}");
        Ok(())
    };
    serves("boot-db-1")?;

    engine.docker(&["kill", "boot-db-1"])?;
    host.overlayd(&["service", "rm", "boot_db"])?.ok()?;
    let create = "create --name bridged -p 53:53/udp -p 53:53 image sleep 600";
    engine.docker(&create.split(' ').collect::<Vec<_>>())?;
    eventually("Docker publishes port 53 on its own bridge", SOON, || {
        engine.docker(&["start", "bridged"])
    })?;
    serves("bridged")?;

    let setting = "dns: {listen: none}";
    let file = write(host, "own.yaml", "name: own\nservices: {own: {ports: ['36:36']}}\n")?;
    host.overlayd(&["apply", "-f", &file])?.explains(1, &["port 36/tcp", setting])?;
    let refusal = engine.refusal(&[
        "run",
        "--network",
        "boot_default",
        "-p",
        "36:36/udp",
        "image",
        "true",
    ])?;
    ensure!(refusal.contains(setting), "{refusal}");
    Ok(())
}

const RING: &str = "\
name: ring
services:
  node:
    ports: ['8080:80']
    x-overlayd: {healthcheck: {tcp: 9200}}
    healthcheck: {interval: 200ms, start_period: 10m}
";

/// Every member listens on port 80, and is healthy once it listens on port 9200 too.
fn peers(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(RING)?;
    eventually("host 2 knows the service", SOON, || h2.json(&["service", "inspect", "ring_node"]))?;
    let member = |host: &Host, name| {
        host.run_with("ring_default", name, &["--service", "ring_node"], &echo(name, &["80"]))
    };
    let (first, second) = (member(h1, "first")?, member(h2, "second")?);
    let client = h2.run("ring_default", "client", &["sleep", "600"])?;
    let resolves = |from: &Sandbox, count: usize| {
        eventually(&format!("tasks.node has {count} addresses"), SOON, || {
            let found = from.resolve("tasks.node", 4)?;
            ensure!(found.len() == count, "{found:?}");
            Ok(())
        })
    };
    let published = || lab.fabric().exec(&ask(&["each", "8080", &h2.address()]));

    [&first, &second, &client].into_iter().try_for_each(|from| resolves(from, 2))?;
    let vip = client.resolve("node", 4)?[0].parse()?;
    let vip = vips::Path::new(&Namespace::of_process(client.pid()), vip, 80);
    let (connection, datagrams) = (vip.open_to(TCP, "second")?, vip.open_to(UDP, "second")?);
    let replies = published()?;
    let is_served = replies.contains(" first ") || replies.contains(" second ");
    ensure!(!is_served, "a published port does not wait for health: {replies}");

    let mut command = first.command("python3");
    command.args(&echo("check", &["9200"])[1..]);
    let _check = h1.spawn_command(command)?;
    resolves(&client, 1)?;
    let found = second.resolve("tasks.node", 4)?;
    ensure!(found.len() == 2, "the healthy member hides the starting one: {found:?}");
    eventually_contains("the published port responds", SOON, " first ", published)?;

    // Only UDP leaves the starting member, and only once that has used up its retries.
    lab.converged()?;
    connection.expect_backend("second")?;
    datagrams.expect_backend("second")?;
    h1.apply(&RING.replace("start_period: 10m", "retries: 1"))?;
    datagrams.expect_move("first")?;
    connection.expect_backend("second")
}

/// Waits until the service's backends are exactly in these states.
fn has_health(host: &Host, service: &str, expected: &[&str]) -> Result<()> {
    eventually(&format!("the backends of {service} are {expected:?}"), SOON, || {
        let backends = host.list(&["service", "ps", service])?;
        let health: Vec<_> =
            backends.iter().filter_map(|backend| backend["health"].as_str()).collect();
        ensure!(health == expected, "{backends:?}");
        Ok(())
    })
}

const SOON: Duration = Duration::from_secs(30);
