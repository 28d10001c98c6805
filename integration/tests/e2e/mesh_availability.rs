//! Published ports under load during rolling updates, agent restarts and a node failure.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Job, Lab, Nginx, Scenario, ask, echo, eventually, is_full_run};
use rustix::process::Signal;

use crate::faults::in_sync;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("mesh::backends_roll_and_no_request_fails", 3, backends_roll)
            .needs(Feature::SERVICES),
        Scenario::new("mesh::agents_end_and_come_back_and_nothing_is_lost", 3, agents_come_back)
            .full_tier()
            .needs(Feature::SERVICES),
        Scenario::new("mesh::a_dead_node_costs_requests_until_it_is_noticed", 3, a_dead_node)
            .full_tier()
            .needs(Feature::SERVICES),
        Scenario::new("mesh::a_backend_ends_while_its_agent_is_dead", 3, a_backend_without_agent)
            .needs(Feature::SERVICES),
    ]
}

const FILE: &str = "\
name: shop
services:
  web: # a backend gets requests when it takes them
    networks: [net]
    ports: ['8080:80']
    x-overlayd:
      healthcheck: {tcp: 80}
    healthcheck: {interval: 500ms, timeout: 1s, retries: 2}
  echo:
    networks: [net]
    ports: ['7000:7/tcp', '7000:7/udp']
networks:
  net: {}
";

fn backends_roll(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = shop(lab)?;
    let web = ["--service", "shop_web"];
    let mut old =
        [Nginx::start(h2, "shop_net", "a-0", &web)?, Nginx::start(h3, "shop_net", "b-0", &web)?];
    served(lab, h1, &old[0])?;
    served(lab, h1, &old[1])?;
    let load = Wrk::start(h1, lab.fabric().command("wrk"), &format!("{}:8080", h1.address()))?;
    for round in 1..=if is_full_run() { 5 } else { 1 } {
        for (at, host) in [h2, h3].into_iter().enumerate() {
            let name = format!("{}-{round}", ["a", "b"][at]);
            let before = format!("{}-{}", ["a", "b"][at], round - 1);
            let new = Nginx::start(host, "shop_net", &name, &web)?;
            eventually(&format!("{name} serves"), TIMEOUT, || {
                ensure!(!new.clients().is_empty(), "nobody has asked it");
                Ok(())
            })?;
            let address = old[at].sandbox().v4().to_owned();
            ensure!(leads_to(h1, &address)?, "host 1 sends {before} nothing");
            // Drain the backend and then stop it gracefully, as a rolling update does.
            h1.overlayd(&["service", "drain", "shop_web", &before])?.ok()?;
            let leaving = std::mem::replace(&mut old[at], new);
            eventually(&format!("{before} gets nothing new"), TIMEOUT, || {
                ensure!(!leads_to(h1, &address)?, "host 1 still sends it new flows");
                Ok(())
            })?;
            let mut seen = (leaving.clients().len(), Instant::now());
            eventually(&format!("{before} has served what it had"), TIMEOUT, || {
                let now = leaving.clients().len();
                if now != seen.0 {
                    seen = (now, Instant::now());
                }
                ensure!(seen.1.elapsed() > Duration::from_millis(200), "it is busy");
                Ok(())
            })?;
            leaving.quit()?;
        }
    }
    eventually("the new backends have served enough requests", TIMEOUT, || {
        ensure!(old.iter().all(|backend| backend.clients().len() > 100));
        Ok(())
    })?;
    let requests = load.has_lost_nothing()?;
    println!("mesh: backends rolled under {requests} requests, none failed");
    Ok(())
}

fn agents_come_back(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = shop(lab)?;
    let client = h1.run("shop_net", "client", &["sleep", "600"])?;
    let web = ["--service", "shop_web"];
    let backends =
        [Nginx::start(h2, "shop_net", "a", &web)?, Nginx::start(h3, "shop_net", "b", &web)?];
    let words = echo("echo", &["7"]);
    let _echo = h2.run_with("shop_net", "echo", &["--service", "shop_echo"], &words)?;
    for backend in &backends {
        served(lab, h1, backend)?;
    }
    let address = h1.address();
    eventually("the echo is served", TIMEOUT, || {
        let said = lab.fabric().exec(&ask(&["each", "7000", &address]))?;
        ensure!(said.matches(" echo ").count() == 2, "{said}");
        Ok(())
    })?;
    let vip = client.resolve("web", 4)?.pop().context("the service has an address")?;
    let mesh = Wrk::start(h1, lab.fabric().command("wrk"), &format!("{address}:8080"))?;
    let inside = Wrk::start(h1, client.command("wrk"), &vip)?;
    let flows = Steady::start(h1, lab, &address)?;

    // One agent stays down until its failure is detected.
    h3.kill_agent()?;
    h1.expect_node("h3", "agent-lost", Duration::from_secs(30))?;
    h3.start_agent(&[])?;
    lab.all_alive()?;
    // Restart the agents one by one, and then kill all at once.
    for host in lab.hosts() {
        host.stop_agent()?;
        host.start_agent(&[])?;
        in_sync(host)?;
    }
    for host in lab.hosts() {
        host.kill_agent()?;
    }
    for host in lab.hosts() {
        host.start_agent(&[])?;
        in_sync(host)?;
    }
    lab.all_alive()?;
    let by_mesh = mesh.has_lost_nothing()?;
    let by_vip = inside.has_lost_nothing()?;
    flows.have_lost_nothing()?;
    println!("mesh: agents ended under {by_mesh} requests by mesh, {by_vip} by VIP: none failed");
    for host in lab.hosts() {
        host.overlayd(&["verify"])?.ok()?;
    }
    Ok(())
}

/// A backend on host 3 exits while no agent is there to withdraw it.
fn a_backend_without_agent(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = shop(lab)?;
    let start = |host: &Host| {
        let words = echo(host.name(), &["7"]);
        host.run_with("shop_net", host.name(), &["--service", "shop_echo"], &words)
    };
    let (_stays, ends) = (start(h2)?, start(h3)?);
    let id = ends.id().to_owned();
    let address = h1.address();
    let both = |wanted: &[&str]| {
        let said = echo_replies(lab, &address)?;
        for host in ["h2", "h3"] {
            let is_wanted = wanted.contains(&host);
            ensure!(said.contains(&format!(" {host} ")) == is_wanted, "{host}: {said}");
        }
        Ok(())
    };
    eventually("both answer", TIMEOUT, || both(&["h2", "h3"]))?;

    h3.kill_agent()?;
    ends.into_job().stop(Signal::KILL, TIMEOUT)?;
    eventually("host 1 knows that it has ended", TIMEOUT, || {
        let backends = h1.list(&["service", "ps", "shop_echo"])?;
        let third = backends.iter().find(|b| b["name"] == "h3").context("h3 is not listed")?;
        let wanted = "it has exited, and its node's agent is down";
        ensure!(third["reason"] == wanted, "{third}");
        Ok(())
    })?;
    eventually("it gets nothing", TIMEOUT, || both(&["h2"]))?;

    h3.start_agent(&[])?;
    eventually("its agent withdraws it", TIMEOUT, || {
        both(&["h2"])?;
        let endpoints = h1.list(&["endpoint", "ls"])?;
        ensure!(endpoints.iter().all(|e| e["id"] != id.as_str()), "{endpoints:?}");
        Ok(())
    })?;
    let _again = start(h3)?;
    eventually("a new one gets its share", TIMEOUT, || both(&["h2", "h3"]))
}

fn a_dead_node(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = shop(lab)?;
    let flags = ["--service", "shop_echo"];
    let mut backends = Vec::new();
    for host in [h2, h3] {
        backends.push(host.run_with(
            "shop_net",
            host.name(),
            &flags,
            &echo(host.name(), &["7"]),
        )?);
    }
    let address = h1.address();
    eventually("both answer", TIMEOUT, || {
        let said = echo_replies(lab, &address)?;
        ensure!(said.contains(" h2 ") && said.contains(" h3 "), "{said}");
        Ok(())
    })?;
    let mut command = lab.fabric().command("python3");
    command.args(&ask(&["often", &address, "7000"])[1..]);
    let mut load = h1.spawn_command(command)?;
    load.expect_output("ready", TIMEOUT)?;

    // Simulate a power failure: the host stops sending without notice.
    let died = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64();
    h3.namespace().ip(&["link", "set", "eth0", "down"])?;
    eventually("host 1 sees that it does not reach the backend", Duration::from_secs(30), || {
        let backends = h1.list(&["service", "ps", "shop_echo"])?;
        let third = backends.iter().find(|b| b["name"] == "h3").context("h3 is listed")?;
        ensure!(third["reason"].is_string(), "{third}");
        Ok(())
    })?;
    eventually("only the other answers", TIMEOUT, || {
        ensure!(!leads_to(h1, backends[1].v4())?, "host 1 still forwards to host 3");
        let said = lab.fabric().exec(&ask(&["each", "7000", &address]))?;
        ensure!(said.matches(" h2 ").count() == 2, "{said}");
        Ok(())
    })?;
    let noticed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64() - died;
    let done = load.stop(Signal::TERM, TIMEOUT)?.ok()?;
    let mut lines = done.lines().skip_while(|line| *line != "ready").skip(1);
    let asked: usize = lines.next().context("how many were asked")?.parse()?;
    let failed: Vec<f64> = lines
        .filter_map(|line| line.split(' ').next())
        .map(|start| Ok(start.parse::<f64>()? - died))
        .collect::<Result<_>>()?;
    let last = failed.last().copied().unwrap_or_default();
    println!(
        "mesh: a node died under {asked} requests: {} failed, the last began {last:.2} s after its death",
        failed.len()
    );
    ensure!(failed.iter().all(|start| *start > -1.1), "some failed before: {done}");
    ensure!(last <= noticed, "requests fail for {last} s: {done}");
    drop(backends);
    Ok(())
}

/// The replies to 20 flows of each protocol to the echo's published port.
fn echo_replies(lab: &Lab, address: &str) -> Result<String> {
    lab.fabric().exec(&ask(&[&["each", "7000"][..], &[address; 20]].concat()))
}

/// A cluster with the services of [`FILE`], without backends.
fn shop(lab: &Lab) -> Result<(&Host, &Host, &Host)> {
    lab.form_cluster()?;
    lab.host(1).apply(FILE)?;
    for host in lab.hosts() {
        host.expect_network("shop_net")?;
    }
    Ok((lab.host(1), lab.host(2), lab.host(3)))
}

/// Whether the host's kernel rules forward a published port to `address`.
fn leads_to(host: &Host, address: &str) -> Result<bool> {
    let hidden = host.hidden_namespaces();
    let networks = hidden.iter().filter(|ns| ns.path().to_string_lossy().contains("net-"));
    for network in networks {
        let map = network.exec(&["nft", "list", "map", "inet", "overlayd", "mesh_slot4"])?;
        if map.split([' ', ',']).any(|word| word == address) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Waits until a backend gets requests that come by a host's published port.
fn served(lab: &Lab, ingress: &Host, backend: &Nginx) -> Result<()> {
    let url = format!("http://{}:8080/", ingress.address());
    eventually("every backend is served", TIMEOUT, || {
        let before = backend.clients().len();
        for _ in 0..10 {
            lab.fabric().exec(&["curl", "-sS", "-f", "-m", "2", "-o", "/dev/null", &url])?;
        }
        ensure!(backend.clients().len() > before, "one is not");
        Ok(())
    })
}

/// `wrk` in the background, with one connection per request.
struct Wrk(Job);

impl Wrk {
    fn start(host: &Host, mut wrk: std::process::Command, to: &str) -> Result<Self> {
        let url = format!("http://{to}/");
        wrk.args(["-t", "1", "-c", "2", "-d", "300s", "--timeout", "5s"]);
        wrk.args(["-H", "Connection: close", &url]);
        Ok(Self(host.spawn_command(wrk)?))
    }

    /// Stops `wrk`, checks that no request failed, and returns the request count.
    fn has_lost_nothing(self) -> Result<u64> {
        let done = self.0.stop(Signal::INT, TIMEOUT)?.ok()?;
        ensure!(!done.contains("Socket errors") && !done.contains("Non-2xx"), "{done}");
        let line = done.lines().find(|line| line.contains(" requests in "));
        let count = line.and_then(|line| line.split_whitespace().next());
        let count = count.with_context(|| format!("wrk counted nothing: {done}"))?.parse()?;
        ensure!(count > 100, "only {count} requests: {done}");
        Ok(count)
    }
}

/// External traffic to a published port: one long-lived flow per protocol, plus new connections.
struct Steady(Job);

impl Steady {
    fn start(host: &Host, lab: &Lab, address: &str) -> Result<Self> {
        let mut command = lab.fabric().command("python3");
        command.args(&ask(&["steady", address, "7000"])[1..]);
        let mut job = host.spawn_command(command)?;
        job.expect_output("ready", TIMEOUT)?;
        Ok(Self(job))
    }

    fn have_lost_nothing(self) -> Result<()> {
        let done = self.0.stop(Signal::TERM, TIMEOUT)?;
        let kinds: Vec<Vec<&str>> = done
            .stdout
            .lines()
            .filter(|line| *line != "ready")
            .map(|line| line.split(' ').collect())
            .collect();
        ensure!(kinds.len() == 3, "{done}");
        for kind in kinds {
            ensure!(kind[1].parse::<u32>()? > 50 && kind[2] == "0", "{done}");
        }
        Ok(())
    }
}

const TIMEOUT: Duration = Duration::from_secs(15);
