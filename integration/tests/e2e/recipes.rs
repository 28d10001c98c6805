//! The guides for keepalived, HAProxy and Tinyproxy, with the configuration in their text.

mod gateway;
mod https;
mod nat;
mod traefik;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::recipes::{self, FLOATING, code_block, read_guide, set_connected};
use integration::{
    Feature, Finished, Host, HttpClient, HttpLoad, Internet, Job, Lab, Namespace, Scenario,
    eventually, eventually_contains, recipe_program,
};

use crate::health_check::reports;
use crate::transcript::run_step;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Recipes]].concat();
    [
        Scenario::new("recipes::keepalived_follows_the_port_and_not_the_agent", 2, keepalived),
        Scenario::new("recipes::haproxy_loses_no_request_in_a_drain_or_reboot", 2, haproxy),
        Scenario::new("recipes::tinyproxy_is_the_only_way_out", 2, tinyproxy),
    ]
    .map(|scenario| scenario.needs(&needs).full_tier())
    .into_iter()
    .chain(gateway::scenarios())
    .chain(https::scenarios())
    .chain(nat::scenarios())
    .chain(traefik::scenarios())
    .collect()
}

fn keepalived(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|n| lab.host(n));
    let backends = recipes::publish(lab)?;
    let _keepalived = recipes::float_address(lab)?;
    let is_served_by = |holder: &Host| {
        eventually(&format!("only {} serves the address", holder.name()), SOON, || {
            for host in lab.hosts() {
                let addresses = host.namespace().ip(&["-br", "addr"])?;
                let holds = addresses.contains(&FLOATING.ip().to_string());
                ensure!(holds == (host.name() == holder.name()), "{}: {addresses}", host.name());
            }
            for _ in 0..20 {
                HttpClient::connect(lab.fabric(), FLOATING, Duration::from_secs(2))?
                    .get("web", "/")?;
            }
            Ok(())
        })
    };
    is_served_by(h1)?;
    let guide = read_guide("float-an-address.md")?;
    run_step(&guide, "address show", |line| sh(lab, h1.namespace(), line))?;
    run_step(&guide, "curl", |line| sh(lab, lab.fabric(), line))?;

    h1.stop_agent()?;
    let checks = || backends.iter().map(|backend| backend.clients().len()).sum::<usize>();
    let before = checks();
    eventually("both hosts have run more checks than a move takes", SOON, || {
        ensure!(checks() >= before + 14);
        Ok(())
    })?;
    is_served_by(h1)?;
    h1.start_agent(&[])?;
    lab.all_alive()?;
    let node = h2.json(&["node", "inspect", "h1"])?.to_string();
    ensure!(!node.contains(&format!("{}:", FLOATING.ip())), "the address is advertised: {node}");

    set_connected(lab, h1, false)?;
    is_served_by(h2)?;
    set_connected(lab, h1, true)?;
    lab.all_alive()?;

    // Host 2 stays on the LAN, but loses its published port.
    h2.stop_agent()?;
    h2.overlayd(&["teardown"])?.ok()?;
    is_served_by(h1)
}

fn haproxy(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|n| lab.host(n));
    let guide = read_guide("use-a-load-balancer.md")?;
    let (key, at) = code_block(&guide, "yaml")?.trim().split_once(": ").context("a setting")?;
    for host in lab.hosts() {
        host.configure(key, Some(&at.replace("192.0.2.1", &host.address())))?;
    }
    let mut backends = recipes::publish(lab)?;
    let _haproxy = start_haproxy(lab, &guide)?;
    balancer_sees(lab, ["UP", "UP"])?;
    reports(lab, h1, "ok\n200")?;
    run_step(&guide, "/healthz", |line| sh(lab, lab.fabric(), line))?;
    let load = HttpLoad::start(lab.fabric(), &[format!("{}:80", lab.outside()).parse()?], "web");
    let step = |what: &'static str, states| {
        balancer_sees(lab, states).and_then(|()| load.has_lost_nothing()).context(what).map(drop)
    };
    let port = format!("{}:8080", h2.address()).parse()?;
    let accepts = || HttpClient::connect(lab.fabric(), port, SOON)?.get("web", "/");

    h1.overlayd(&["node", "drain", "h2"])?.ok()?;
    step("drain", ["UP", "DOWN"])?;
    accepts().context("a drained node")?;
    h1.overlayd(&["node", "drain", "h2", "--undo"])?.ok()?;
    step("undo", ["UP", "UP"])?;

    let begun = Instant::now();
    h2.spawn(&["node", "pre-shutdown"])?.wait(SOON)?.ok()?;
    ensure!(begun.elapsed() >= Duration::from_secs(15), "the balancer had no time to notice");
    step("shutdown", ["UP", "DOWN"])?;
    accepts().context("a node that shuts down")?;
    backends.remove(1).quit()?;
    h2.stop_agent()?;
    set_connected(lab, h2, false)?;
    h2.overlayd(&["teardown"])?.ok()?;
    step("power off", ["UP", "DOWN"])?;

    // Without a peer, the booted host has no backend to forward to.
    lab.cut(&[1], &[2])?;
    set_connected(lab, h2, true)?;
    h2.start_agent(&[])?;
    h2.expect_problem("waiting_for_peer", true)?;
    reports(lab, h2, "not ready\n503")?;
    lab.heal()?;
    reports(lab, h2, "ok\n200")?;
    accepts().context("a node whose check has just passed")?;
    backends.push(recipes::backend(h2)?);
    step("boot", ["UP", "UP"])?;

    lab.hosts().iter().try_for_each(Host::kill_agent)?;
    step("dead agents", ["DOWN", "DOWN"])?;
    h1.start_agent(&[])?;
    step("an agent without peers", ["UP", "DOWN"])
}

/// Starts HAProxy without retries, which would hide failures.
fn start_haproxy(lab: &Lab, guide: &str) -> Result<Job> {
    let config = code_block(guide, "haproxy")?
        .replace("timeout connect 3s", "timeout connect 60s\n timeout check 60s\n retries 0");
    ensure!(config.contains("retries 0"), "the guide's timeout has changed");
    let statistics = "listen statistics\n bind 127.0.0.1:81\n stats uri /\n";
    let path = lab.directory().join("haproxy.cfg");
    fs::write(&path, config + statistics)?;
    let mut command = lab.fabric().command("haproxy");
    command.args(["-db", "-n", "100", "-f"]).arg(path);
    Job::start(command, &lab.directory())
}

fn balancer_sees(lab: &Lab, expected: [&str; 2]) -> Result<()> {
    const STATUS_COLUMN: usize = 17;
    eventually(&format!("HAProxy sees the hosts as {expected:?}"), SOON, || {
        let table = lab.fabric().exec(&["curl", "-sS", "http://127.0.0.1:81/;csv"])?;
        let hosts = table.lines().filter(|line| line.starts_with("healthy,host"));
        let states: Vec<_> = hosts.filter_map(|line| line.split(',').nth(STATUS_COLUMN)).collect();
        ensure!(states == expected, "{states:?}");
        Ok(())
    })
}

fn tinyproxy(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|n| lab.host(n));
    let names = ["api.example.com", "www.example.org", "example.net"];
    let internet =
        Internet::start(lab, &names.map(|name| format!("{name} A 203.0.113.1\n")).concat())?;
    lab.form_cluster()?;
    let guide = read_guide("use-a-forward-proxy.md")?;
    let stack = code_block(&guide, "yaml")?;
    fs::write(h1.home().join("compose.yaml"), stack)?;
    h1.overlayd(&["apply", "-f", "compose.yaml", "-p", "jobs"])?.ok()?;
    lab.converged()?;
    let home = h2.home().display().to_string();
    let config = format!("{home}/tinyproxy.conf");
    fs::write(&config, code_block(&guide, "apacheconf")?.replace("/etc/tinyproxy", &home))?;
    fs::write(h2.home().join("allowed"), code_block(&guide, "text")?)?;
    let program = recipe_program("tinyproxy")?.display().to_string();
    let words = [&program, "-d", "-c", &config];
    let mut proxy = h2.run_with("jobs_default", "p1", &["--service", "proxy"], &words)?;
    let worker = h1.run_with("jobs_default", "w1", &["--service", "worker"], &["sleep", "600"])?;

    let variables = stack.lines().filter_map(|line| line.trim().split_once(": "));
    let variables = variables.filter(|(name, _)| name.ends_with("_proxy"));
    let curl = |arguments: &str| {
        let mut command = worker.command("curl");
        command.envs(variables.clone()).arg("-fsS").args(arguments.split(' '));
        h1.spawn_command(command)?.wait(SOON)
    };
    let page = eventually("the proxy forwards", SOON, || curl("http://api.example.com/")?.ok())?;
    ensure!(page.trim() == format!("203.0.113.1 {}", h2.address()), "{page}");
    // The server has no TLS, but this sends CONNECT as an HTTPS client does.
    curl("--proxytunnel http://www.example.org:443/")?.ok()?;
    proxy.job().expect_output("www.example.org", SOON)?;

    curl("http://example.net/")?.explains(22, &["403"])?;
    curl("http://203.0.113.2/")?.explains(22, &["403"])?;
    curl("--noproxy * http://api.example.com/")?.explains(6, &["resolve"])?;
    curl("--noproxy * http://203.0.113.2/")?.explains(7, &["connect"])?;
    ensure!(!internet.take_contacted()?.contains(&"203.0.113.2".parse()?));
    eventually_contains("the denial is listed", SOON, "203.0.113.2", || {
        h1.overlayd(&["flows", "--denied"])?.ok()
    })?;
    run_step(&guide, "overlayd flows", |line| h1.overlayd(&Vec::from_iter(line.split(' ').skip(1))))
        .map(drop)
}

fn sh(lab: &Lab, machine: &Namespace, line: &str) -> Result<Finished> {
    let mut command = machine.command("sh");
    command.args(["-c", line]);
    Job::start(command, &lab.directory())?.wait(SOON)
}

const SOON: Duration = Duration::from_secs(40);
