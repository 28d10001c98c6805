//! Traffic and DNS keep working while agents are stopped or killed.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, Sandbox, Scenario, eventually, eventually_contains};
use rustix::process::Signal;

use crate::traffic::one_on_each_host;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "faults::a_restart_of_agents_loses_no_traffic",
            2,
            a_restart_loses_no_traffic,
        ),
        Scenario::new(
            "faults::killed_agents_come_back_to_what_they_had",
            3,
            killed_agents_come_back,
        ),
        Scenario::new("faults::traffic_and_names_outlive_dead_agents", 2, dead_agents).full_tier(),
        Scenario::new(
            "faults::with_both_managers_stopped_the_third_host_goes_on",
            3,
            managers_stopped,
        )
        .full_tier(),
        Scenario::new("faults::a_deleted_bridge_is_found_and_repaired", 2, damage_is_repaired),
        Scenario::new("faults::a_host_with_a_full_disk_follows_its_cluster", 2, full_disk)
            .full_tier(),
        Scenario::new("faults::an_agent_that_hangs_stops_the_watchdog_pings", 1, hangs),
        Scenario::new("faults::a_keeper_that_dies_is_replaced", 2, |lab| {
            keeper_is_replaced(lab, "KILL", Duration::from_secs(10))
        }),
        Scenario::new("faults::a_keeper_that_hangs_is_replaced", 2, |lab| {
            keeper_is_replaced(lab, "STOP", Duration::from_secs(40))
        })
        .full_tier(),
    ]
}

fn a_restart_loses_no_traffic(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || boxes[0].curl("http://s2/"))?;
    let load = Load::start(lab.host(1), &boxes[0], "s2", boxes[1].v4())?;
    for _ in 0..2 {
        for host in lab.hosts() {
            host.stop_agent()?;
            host.start_agent(&[])?;
            in_sync(host)?;
        }
    }
    load.has_lost_nothing()?;
    lab.all_alive()?;
    // Existing state has survived, and new objects can be created.
    for host in lab.hosts() {
        ensure!(host.list(&["endpoint", "ls"])?.len() == 2, "endpoints are lost");
        host.overlayd(&["verify"])?.ok()?;
    }
    let page = lab
        .host(1)
        .overlayd(&["run", "--network", "app", "--", "curl", "-sS", "-m", "5", "http://s2/"])?
        .ok()?;
    ensure!(page == "hello from h2\n", "{page}");
    Ok(())
}

fn full_disk(lab: &Lab) -> Result<()> {
    let (h1, h2, soon) = (lab.host(1), lab.host(2), Duration::from_secs(30));
    h2.give_disk()?;
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    let namespaces = h2.hidden_namespaces().len();
    let passing = h2.run("app", "passing", &["sleep", "600"])?;
    for end in [Host::stop_agent, Host::kill_agent] {
        end(h2)?;
        h2.fill_disk()?;
        h2.start_agent(&[])?;
    }
    h2.expect_problem("disk", true)?;
    // Write enough to force the database file to grow.
    let label = format!("filler={}", "x".repeat(4000));
    for n in 0..40 {
        h1.overlayd(&["network", "create", &format!("n{n}"), "--label", &label])?.ok()?;
    }
    h2.namespace().ip(&["-4", "addr", "flush", "dev", "eth0"])?;
    h2.namespace().ip(&["addr", "add", "192.0.2.77/24", "dev", "eth0"])?;
    let _late = h1.run("app", "late", &["sleep", "600"])?;
    eventually("it follows, from its new address", soon, || boxes[1].ping("late"))?;
    eventually("the database still has its preallocated space", soon, || {
        let allocated = h2.data_dir().join("cluster.redb").metadata()?.blocks() * 512;
        ensure!(allocated >= 8 << 20, "{allocated} bytes are allocated");
        Ok(())
    })?;

    h2.fill_disk()?;
    h2.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
    h2.fill_disk_and_reserve()?;
    drop(passing);
    eventually_contains("its status says what is wrong", soon, "No space left", || {
        Ok(h2.overlayd(&["status"])?.to_string())
    })?;
    ensure!(h2.overlayd(&["run", "--network", "app", "--", "true"])?.code != 0, "it has no room");
    h2.free_disk()?;
    h2.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
    eventually("nothing is left of what ended meanwhile", soon, || {
        ensure!(h2.hidden_namespaces().len() == namespaces, "a sandbox is still mounted");
        Ok(())
    })?;
    without_reserve(h1, h2, &label)
}

/// Another writer takes the space that the database of `full` has reserved.
fn without_reserve(manager: &Host, full: &Host, label: &str) -> Result<()> {
    let soon = Duration::from_secs(30);
    let database = full.data_dir().join("cluster.redb");
    manager.overlayd(&["node", "promote", full.name()])?.ok()?;
    // The agent starts without a database, without space, and with a log that cannot be written.
    full.stop_agent()?;
    std::fs::remove_file(&database)?;
    full.fill_disk()?;
    let (agent, mut command) = (full.agent_command(&[])?, full.command("sh"));
    command.args(["-c", r#"exec "$0" "$@" 2>/dev/full"#]);
    command.arg(agent.get_program()).args(agent.get_args());
    let agent = full.spawn_command(command)?;
    full.expect_problem("disk", true)?;
    eventually("the agent responds within the timeout", soon, || {
        full.overlayd(&["wait", "--in-sync", "--timeout", "1s"])?.explains(1, &["starting"])
    })?;

    // This space suffices for an empty database, but not for the cluster's records.
    let filler = std::fs::File::options().write(true).open(full.data_dir().join("rest"))?;
    filler.set_len(filler.metadata()?.len() - (128 << 10))?;
    drop(filler);
    eventually("it has started", soon, || full.overlayd(&["node", "ls"])?.ok())?;
    manager.overlayd(&["network", "create", "meanwhile", "--label", label])?.ok()?;
    eventually("it follows the cluster and refuses its own changes", soon, || {
        full.overlayd(&["wait", "--converged", "--timeout", "5s"])?.ok()?;
        full.overlayd(&["network", "rm", "meanwhile"])?.explains(1, &["disk is full"])
    })?;

    full.free_disk()?;
    full.expect_problem("disk", false)?;
    full.overlayd(&["network", "rm", "n0"])?.ok()?;
    manager.stop_agent()?;
    agent.stop(Signal::TERM, soon)?.ok()?;
    full.start_agent(&[])?;
    ensure!(full.json(&["network", "inspect", "meanwhile"])?["state"] == "active");
    Ok(())
}

fn killed_agents_come_back(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || boxes[0].curl("http://s2/"))?;
    let load = Load::start(lab.host(1), &boxes[0], "s2", boxes[1].v4())?;
    // Kill all agents in the middle of a change.
    let change = lab.host(3).spawn(&["network", "create", "half"])?;
    for host in lab.hosts() {
        host.kill_agent()?;
    }
    change.wait(Duration::from_secs(30))?;
    for host in lab.hosts() {
        host.start_agent(&[])?;
        in_sync(host)?;
    }
    lab.all_alive()?;
    load.has_lost_nothing()?;
    lab.converged()?;
    // The change was made everywhere or nowhere.
    let known: Vec<usize> = lab
        .hosts()
        .iter()
        .map(|host| Ok(host.list(&["network", "ls"])?.len()))
        .collect::<Result<_>>()?;
    ensure!(known.iter().all(|count| *count == known[0]), "{known:?}");
    ensure!(lab.host(1).overlayd(&["network", "inspect", "app"])?.code == 0, "the network is lost");
    no_address_twice(lab)?;
    lab.host(3).overlayd(&["network", "create", "later"])?.ok().map(drop)
}

fn dead_agents(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || boxes[0].curl("http://s2/"))?;
    let dead = Instant::now();
    lab.host(1).kill_agent()?;
    let load = Load::start(lab.host(1), &boxes[0], "s2", boxes[1].v4())?;
    // Host 2 reports host 1 as `agent-lost`, and still reaches that host's sandbox by name and
    // address.
    lab.host(2).expect_node("h1", "agent-lost", Duration::from_secs(30))?;
    lab.host(2).kill_agent()?;
    // The fixed duration is deliberate: nothing may expire during it.
    while dead.elapsed() < Duration::from_secs(60) {
        boxes[1].ping(boxes[0].v6())?;
        ensure!(boxes[1].curl("http://s1/")? == "hello from h1\n", "another page");
        thread::sleep(Duration::from_secs(1));
    }
    load.has_lost_nothing()?;
    for host in lab.hosts() {
        host.start_agent(&[])?;
    }
    lab.all_alive()
}

/// systemd restarts an agent that sends no keep-alive for `WatchdogSec`.
fn hangs(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let path = host.home().join("notify");
    let manager = UnixDatagram::bind(&path)?;
    manager.set_read_timeout(Some(Duration::from_secs(2)))?;
    let hears = || -> io::Result<String> {
        let mut said = [0; 64];
        let length = manager.recv(&mut said)?;
        Ok(String::from_utf8_lossy(&said[..length]).into_owned())
    };
    let mut command = host.agent_command(&[])?;
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "1500000");
    let agent = host.spawn_command(command)?;
    let is_alive = || {
        eventually("it says that it lives", Duration::from_secs(20), || {
            let said = hears()?;
            ensure!(said.contains("WATCHDOG=1"), "{said}");
            Ok(())
        })
    };
    is_alive()?;
    is_alive()?;
    agent.signal(Signal::STOP)?;
    // Drain the earlier notifications.
    while hears().is_ok() {}
    agent.signal(Signal::CONT)?;
    is_alive()?;
    agent.stop(Signal::TERM, Duration::from_secs(20))?.ok().map(drop)
}

fn managers_stopped(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let h3 = lab.host(3);
    let boxes = one_on_each_host(lab, "app")?;
    lab.host(1).overlayd(&["network", "create", "other"])?.ok()?;
    h3.expect_network("other")?;
    eventually("the network works", Duration::from_secs(10), || boxes[2].curl("http://s1/"))?;
    let load = Load::start(h3, &boxes[2], "s1", boxes[0].v4())?;
    for n in [1, 2] {
        lab.host(n).stop_agent()?;
    }
    h3.expect_members(1, "alive", Duration::from_secs(30))?;
    // The host can still start endpoints on networks where it owns a range. Hosts that learn of
    // them can reach them.
    h3.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
    let fresh = h3.run("app", "fresh", &["sleep", "600"])?;
    eventually("the new one is reached", Duration::from_secs(10), || {
        fresh.ping("s3")?;
        boxes[2].ping("fresh")
    })?;
    // On other networks a start fails immediately, and names the host that owns the addresses.
    let done = h3.overlayd(&["run", "--network", "other", "--", "true"])?;
    done.explains(125, &["other", "h1"])?;
    ensure!(
        h3.list(&["endpoint", "ls", "--network", "other"])?.is_empty(),
        "a failed run left an endpoint"
    );
    // `status` reports the problem.
    let problems = h3.json(&["status"])?["problems"].clone();
    ensure!(
        problems.as_array().is_some_and(|list| !list.is_empty()),
        "two dead managers are no problem: {problems}"
    );
    load.has_lost_nothing()?;
    for n in [1, 2] {
        lab.host(n).start_agent(&[])?;
    }
    lab.all_alive()?;
    h3.overlayd(&["run", "--network", "other", "--", "true"])?.ok()?;
    no_address_twice(lab)
}

fn damage_is_repaired(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let h1 = lab.host(1);
    let boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || boxes[0].ping("s2"))?;
    let hidden = h1.hidden_namespaces();
    let network = hidden
        .iter()
        .find(|one| one.path().to_string_lossy().contains("net-"))
        .context("no network namespace")?;
    for damage in
        [&["link", "del", "br0"][..], &["link", "del", "vx0"], &["link", "set", "vx0", "down"]]
    {
        network.ip(damage)?;
        eventually(&format!("{} is repaired", damage.join(" ")), Duration::from_secs(40), || {
            boxes[0].ping("s2")?;
            boxes[1].ping("s1")
        })?;
    }
    h1.exec(&["nft", "delete", "table", "inet", "overlayd"])?;
    eventually("the guards are back", Duration::from_secs(40), || {
        h1.exec(&["nft", "list", "table", "inet", "overlayd"])?;
        h1.overlayd(&["verify"])?.ok()?;
        Ok(())
    })?;
    // The agent gets no notification of this sysctl change.
    let forwarding = "/proc/sys/net/ipv4/ip_forward";
    network.exec(&["sh", "-c", &format!("echo 0 >{forwarding}")])?;
    h1.overlayd(&["verify", "--repair"])?.ok()?;
    ensure!(network.exec(&["cat", forwarding])?.trim() == "1", "not repaired when it says so");
    // Probes must use the new bridge, so a host without an agent is still reachable.
    lab.host(2).kill_agent()?;
    eventually("host 1 reaches the host, and not its agent", Duration::from_secs(30), || {
        let nodes = h1.list(&["node", "ls"])?;
        let second = nodes.iter().find(|node| node["name"] == "h2").context("h2 is not listed")?;
        ensure!(second["state"] == "agent-lost", "{second}");
        boxes[0].ping("s2")
    })
}

fn keeper_is_replaced(lab: &Lab, signal: &str, within: Duration) -> Result<()> {
    lab.form_cluster()?;
    let h1 = lab.host(1);
    let boxes = one_on_each_host(lab, "app")?;
    eventually("names work", Duration::from_secs(10), || boxes[0].resolve("s2", 4))?;
    let traces = h1.traces()?;
    let keeper = traces.having("keeper --run-dir").next().context("no keeper runs")?;
    let pid = keeper.split(' ').nth(1).context("a process has a pid")?.to_owned();
    h1.exec(&["kill", "-s", signal, &pid])?;
    eventually("another keeper answers", within, || {
        let traces = h1.traces()?;
        let keepers: Vec<_> = traces.having("keeper --run-dir").collect();
        ensure!(
            keepers.len() == 1 && !keepers[0].contains(&format!("process {pid} ")),
            "{keepers:?}"
        );
        boxes[0].resolve("s2", 4).map(drop)
    })
}

pub(crate) fn in_sync(host: &Host) -> Result<()> {
    eventually(&format!("{} is in sync", host.name()), Duration::from_secs(10), || {
        let status = host.local_status()?;
        ensure!(status["data_plane"]["in_sync"] == true, "{}", status["data_plane"]);
        Ok(())
    })
}

/// Checks that no host lists two endpoints with the same address.
pub(crate) fn no_address_twice(lab: &Lab) -> Result<()> {
    for host in lab.hosts().iter().filter(|host| host.has_agent()) {
        let mut taken = std::collections::BTreeMap::new();
        for endpoint in host.list(&["endpoint", "ls"])? {
            for ip in endpoint["ips"].as_array().into_iter().flatten() {
                let key = (endpoint["network"].to_string(), ip.to_string());
                if let Some(other) = taken.insert(key, endpoint["id"].clone()) {
                    anyhow::bail!(
                        "{} sees {ip} held by {other} and {}",
                        host.name(),
                        endpoint["id"]
                    );
                }
            }
        }
    }
    Ok(())
}

/// Background traffic: 50 pings per second, and sequential HTTP requests by name.
pub(crate) struct Load {
    ping: Job,
    pages: Job,
}

impl Load {
    pub(crate) fn start(host: &Host, client: &Sandbox, name: &str, address: &str) -> Result<Self> {
        let mut ping = client.command("ping");
        ping.args(["-n", "-i", "0.02", "-W", "2", address]);
        let mut pages = client.command("sh");
        // Each request does its own DNS lookup.
        let script = format!(
            "while :; do curl -sS -f -m 2 -o /dev/null http://{name}/ && echo served || echo failed; sleep 0.02; done"
        );
        pages.args(["-c", &script]);
        Ok(Self { ping: host.spawn_command(ping)?, pages: host.spawn_command(pages)? })
    }

    /// Stops the traffic after a minimum run, and checks that no ping or request failed.
    pub(crate) fn has_lost_nothing(self) -> Result<()> {
        let (pings, pages) = (self.pings(), self.pages());
        eventually("traffic goes on", Duration::from_secs(20), || {
            ensure!(self.pings() >= pings + 50, "pings do not");
            ensure!(self.pages() >= pages + 10, "pages do not: {}", self.pages.stderr());
            Ok(())
        })?;
        let failed = self.pages.stdout().lines().filter(|line| *line == "failed").count();
        ensure!(failed == 0, "{failed} pages were lost: {}", self.pages.stderr());
        // ping prints its summary on SIGINT, when one packet may still be in flight.
        let ping = self.ping.stop(Signal::INT, Duration::from_secs(5))?;
        let (sent, received) = counts(&ping.stdout).with_context(|| format!("{ping}"))?;
        ensure!(sent - received <= 1, "{} of {sent} pings were lost", sent - received);
        Ok(())
    }

    fn pings(&self) -> usize {
        self.ping.stdout().lines().filter(|line| line.contains("bytes from")).count()
    }

    fn pages(&self) -> usize {
        self.pages.stdout().lines().filter(|line| *line == "served").count()
    }
}

/// `N packets transmitted, M received, …` of ping's summary.
fn counts(text: &str) -> Option<(u32, u32)> {
    let line = text.lines().find(|line| line.contains("packets transmitted"))?;
    let mut numbers =
        line.split(|c: char| !c.is_ascii_digit()).filter(|word| !word.is_empty()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}
