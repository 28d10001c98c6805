//! Docker containers are stopped, killed and paused while clients connect to their service.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Job, Lab, Sandbox, Scenario, eventually, eventually_contains, fetch_compose,
    is_full_run,
};
use rustix::process::Signal;

use crate::compose::run;
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("stops::no_connection_is_refused", 2, stops).needs(&needs),
        Scenario::new("stops::a_paused_backend_returns_before_its_next_check", 1, pause)
            .needs(&needs),
    ]
}

const SOON: Duration = Duration::from_secs(30);
/// How long the refusals of a backend that has not been withdrawn are dropped.
const RETRY_WINDOW_S: f64 = 2.5;

/// The server closes its listener as soon as it gets the stop signal. It exits too, unless
/// /tmp/linger exists.
const STACK: &str = "\
name: shop
services:
  web:
    image: image
    command:
      - sh
      - -c
      - trap 'test -e /tmp/linger || exit; kill $$!; sleep 3600' TERM; httpd -f -p 80 -h /www & wait
    ports: ['8080:80']
    x-overlayd: {healthcheck: {tcp: 80, interval: 1s, retries: 100}}
";

/// Opens about 40 connections a second, each in a thread so that a delayed one holds up no other.
/// It prints a dot for each, a `!` for each error, and after SIGTERM the errors with their start and
/// end times. A reset is not an error here, because the server had accepted that connection.
const CLIENT: &str = "
import json, signal, socket, sys, threading, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
to, errors, threads = (socket.gethostbyname(sys.argv[1]), int(sys.argv[2])), [], []
def connect():
    begun = time.time()
    try: socket.create_connection(to, 60).close()
    except ConnectionResetError: pass
    except OSError as error:
        errors.append((begun, time.time(), f'{to}: {error}'))
        print(end='!', flush=True)
while not signal.sigtimedwait([signal.SIGTERM], 0.025):
    threads.append(threading.Thread(target=connect))
    threads[-1].start()
    print(end='.', flush=True)
for thread in threads: thread.join()
print(json.dumps(errors))
";

/// The backends run on host 1. They are local to two clients and remote from the two others.
fn stops(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    let engine = Engine::start(h1)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let file = write(h1, "compose.yaml", STACK)?;
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    engine.has_network("shop_default")?;
    let directory = Path::new(&file).parent().context("the file has a directory")?;
    run(&engine, 2, directory, &["up", "-d", "--scale", "web=2"])?;
    has_ready(lab, 2)?;

    let (mut sandboxes, mut clients) = (Vec::new(), Vec::new());
    for host in lab.hosts() {
        let sandbox =
            host.run("shop_default", &format!("on-{}", host.name()), &["sleep", "3600"])?;
        let url = format!("http://{}:8080/", host.address());
        eventually("both paths work", SOON, || {
            sandbox.exec(&["curl", "-sSf", "-m", "5", "http://web/"])?;
            lab.fabric().exec(&["curl", "-sSf", "-m", "5", &url])
        })?;
        let client = |mut python: Command, address: &str, port| {
            python.args(["-c", CLIENT, address, port]);
            host.spawn_command(python)
        };
        clients.push(client(sandbox.command("python3"), "web", "80")?);
        clients.push(client(lab.fabric().command("python3"), &host.address(), "8080")?);
        sandboxes.push(sandbox);
    }
    let mut withdrawals = Vec::new();
    for round in 1..=if is_full_run() { 20 } else { 2 } {
        for client in &mut clients {
            let is_due = |dots: &str| (dots.len() >= 125 * round).then_some(());
            client.until("125 connections per round", SOON, is_due)?;
        }
        // Every host must have programmed the other backend before this one stops.
        has_programmed(lab, &sandboxes, 2)?;
        let container = ["shop-web-1", "shop-web-2"][round / 2 % 2];
        let signalled = UNIX_EPOCH.elapsed()?.as_secs_f64();
        engine.docker(&[["kill", "stop"][round % 2], container])?;
        has_programmed(lab, &sandboxes, 1)?;
        withdrawals.push((signalled, UNIX_EPOCH.elapsed()?.as_secs_f64()));
        has_ready(lab, 1)?;
        engine.docker(&["start", container])?;
        has_ready(lab, 2)?;
    }
    for client in clients {
        let errors = errors(client)?;
        ensure!(errors.is_empty(), "errors: {errors:?}, withdrawals: {withdrawals:.3?}");
    }

    // The limit: if the agent is starved and withdraws nothing, clients are refused, but only after
    // they have retried for the whole window.
    has_programmed(lab, &sandboxes, 2)?;
    engine.docker(&["exec", "shop-web-1", "sh", "-c", ": >/tmp/linger"])?;
    let errors = h1.with_agent_paused(|| {
        engine.docker(&["kill", "--signal", "TERM", "shop-web-1"])?;
        let mut python = sandboxes[0].command("python3");
        python.args(["-c", CLIENT, "web", "80"]);
        let mut client = h1.spawn_command(python)?;
        client.until("a connection fails", SOON, |text| text.contains('!').then_some(()))?;
        errors(client)
    })?;
    for (begun, ended, error) in errors {
        ensure!(
            error.ends_with("refused") && ended - begun >= RETRY_WINDOW_S,
            "{error} after {:.3} s",
            ended - begun
        );
    }
    has_programmed(lab, &sandboxes, 1)?;

    // A policy's denial is not retried, so the client sends its SYN only once. The port is
    // unpublished, because this must also hold on a network without the routing mesh.
    let isolated = STACK.replace("{healthcheck", "{allow_from: [web], healthcheck");
    let isolated = isolated.replace("    ports: ['8080:80']\n", "");
    h1.overlayd(&["apply", "-f", &write(h1, "compose.yaml", &isolated)?])?.ok()?;
    for sandbox in &sandboxes {
        eventually("the client is denied", SOON, || sandbox.exec(&["python3", "-c", DENIED]))?;
    }
    Ok(())
}

/// Stops a [`CLIENT`], and returns its errors.
fn errors(client: Job) -> Result<Vec<(f64, f64, String)>> {
    let report = client.stop(Signal::TERM, SOON)?.ok()?;
    Ok(serde_json::from_str(report.trim_start_matches(['.', '!']))?)
}

/// Waits until the kernel balances over this many backends for every client. An agent reports a
/// change before it has programmed it.
fn has_programmed(lab: &Lab, sandboxes: &[Sandbox], count: usize) -> Result<()> {
    let mut routers: Vec<_> =
        lab.hosts().iter().flat_map(|host| host.hidden_namespaces()).collect();
    routers.retain(|ns| ns.path().to_string_lossy().contains("/net-"));
    ensure!(routers.len() == lab.hosts().len(), "each host has one network: {routers:?}");
    eventually(&format!("{count} backends are programmed"), SOON, || {
        for set in ["map inet overlayd mesh_slot4", "set inet overlayd vip_serving4"] {
            let list = ["nft", "list", set];
            let in_routers = routers.iter().map(|router| router.exec(&list));
            for listed in sandboxes.iter().map(|sandbox| sandbox.exec(&list)).chain(in_routers) {
                let listed = listed?;
                let backends: BTreeSet<Ipv4Addr> =
                    listed.split([' ', ',']).filter_map(|word| word.trim().parse().ok()).collect();
                ensure!(backends.len() == count, "{listed}");
            }
        }
        Ok(())
    })
}

/// Succeeds if a connection is refused without a retransmission.
const DENIED: &str = "
import errno, socket
def retransmitted():
    names, values = [line.split() for line in open('/proc/net/snmp') if line.startswith('Tcp:')]
    return values[names.index('RetransSegs')]
before = retransmitted()
assert socket.socket().connect_ex(('web', 81)) == errno.ECONNREFUSED
assert retransmitted() == before
";

fn pause(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    let file = write(host, "compose.yaml", "name: shop\nservices: {web: {image: image}}\n")?;
    host.overlayd(&["apply", "-f", &file])?.ok()?;
    engine.has_network("shop_default")?;
    // The first check passes. Later ones hang until /tmp/fail exists, and then fail.
    let check = "test -e /tmp/passed || exec true >/tmp/passed
                 until test -e /tmp/fail; do sleep 1; done; exit 1";
    let flags = "run -d --name web --network shop_default --label overlayd.service=shop_web \
                 --health-interval 1s --health-timeout 1h --health-retries 1 --health-cmd";
    let args: Vec<_> =
        flags.split(' ').chain([check, "image", "httpd", "-f", "-h", "/www"]).collect();
    engine.docker(&args)?;
    let client = host.run("shop_default", "client", &["sleep", "600"])?;
    let request = || client.exec(&["sh", "-c", "curl -s -m 2 http://shop_web/; echo exit $?"]);
    has_ready(lab, 1)?;
    eventually_contains("the backend serves", SOON, "hello from h1", request)?;
    engine.docker(&["pause", "web"])?;
    has_ready(lab, 0)?;
    // The paused container's kernel would accept the connection, and the request would time out.
    eventually_contains("the client is refused", SOON, "exit 7\n", request)?;
    engine.docker(&["unpause", "web"])?;
    has_ready(lab, 1)?;
    eventually_contains("the backend serves again", SOON, "hello from h1", request)?;
    engine.docker(&["exec", "web", "sh", "-c", ": >/tmp/fail"])?;
    has_ready(lab, 0)
}

/// Waits until every host counts this many eligible backends.
fn has_ready(lab: &Lab, count: usize) -> Result<()> {
    lab.hosts().iter().try_for_each(|host| {
        eventually(&format!("{count} backends are ready"), SOON, || {
            let service = host.json(&["service", "inspect", "shop_web"])?;
            ensure!(service["ready"] == count, "{service}");
            Ok(())
        })
    })
}
