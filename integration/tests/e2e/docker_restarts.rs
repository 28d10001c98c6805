//! Docker containers that start again: their addresses, and their sidecars.

use std::thread;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually};

use crate::docker::{TIMEOUT, no_endpoints};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("docker_restarts::containers_keep_their_addresses", 2, keep_addresses)
            .full_tier()
            .needs(&needs),
        Scenario::new("docker_restarts::sidecars_start_with_their_owner", 1, sidecars)
            .full_tier()
            .needs(&needs),
    ]
}

fn keep_addresses(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = engine_with_network(lab)?;
    for name in ["web", "db"] {
        start(&engine, name, &["--network", "app"], &["httpd", "-f", "-h", "/www"])?;
    }
    let both = || anyhow::Ok([addresses(&engine, "web")?, addresses(&engine, "db")?]);
    let first = both()?;
    let are_kept = |after: &str| -> Result<()> {
        let now = both()?;
        ensure!(now == first, "after {after}: {now:?}, before: {first:?}");
        Ok(())
    };
    let client = lab.host(2).run("app", "client", &["sleep", "600"])?;
    let serves = || {
        for address in [first[0][0].clone(), format!("[{}]", first[0][1])] {
            eventually("web serves", TIMEOUT, || client.curl(&format!("http://{address}/")))?;
        }
        anyhow::Ok(())
    };
    serves()?;
    engine.docker(&["restart", "db", "web"])?;
    are_kept("restart")?;
    serves()?;
    drop(client);
    engine.docker(&["network", "disconnect", "app", "db"])?;
    engine.docker(&["network", "connect", "app", "db"])?;
    are_kept("network connect")?;

    // A job that crashes at once keeps its address, and does not take a stopped container's
    // address.
    engine.docker(&["stop", "web", "db"])?;
    let job = ["sh", "-c", "ip -4 addr show eth0; exit 1"];
    start(&engine, "job", &["--network", "app", "--restart", "on-failure:2"], &job)?;
    let used = eventually("the job has run three times", TIMEOUT, || {
        let log = engine.docker(&["logs", "job"])?;
        let lines = log.lines().filter_map(|line| line.trim().strip_prefix("inet "));
        let used: Vec<_> = lines.filter_map(|l| Some(l.split_once('/')?.0.to_owned())).collect();
        ensure!(used.len() == 3, "{log}");
        Ok(used)
    })?;
    ensure!(used.iter().all(|one| *one == used[0]), "{used:?}");
    ensure!(!first.concat().contains(&used[0]), "{used:?} {first:?}");

    no_endpoints(host)?;
    host.kill_agent()?;
    host.start_agent(&[])?;
    engine.docker(&["start", "db", "web"])?;
    are_kept("stop and start")?;

    // Simultaneous starts cannot always be told apart, but they never swap addresses.
    engine.docker(&["stop", "web", "db"])?;
    thread::scope(|scope| {
        let web = scope.spawn(|| engine.docker(&["start", "web"]));
        engine.docker(&["start", "db"])?;
        web.join().ok().context("a panic")?
    })?;
    let [web, db] = both()?;
    let is_swapped = |now: &[String], other: &[String]| now.iter().any(|one| other.contains(one));
    ensure!(!is_swapped(&web, &first[1]) && !is_swapped(&db, &first[0]), "{web:?} {db:?}");
    Ok(())
}

fn sidecars(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = engine_with_network(lab)?;
    let with = |network| ["--restart", "always", "--network", network];
    start(&engine, "main", &with("app"), &["sleep", "600"])?;
    start(&engine, "side", &with("container:main"), &["httpd", "-f", "-h", "/www"])?;
    let before = addresses(&engine, "main")?;

    host.kill_agent()?;
    engine.stop()?;
    engine.daemon()?;
    let running = engine.docker(&["ps", "--quiet"])?;
    ensure!(running.is_empty(), "they run without the agent: {running}");
    host.start_agent(&[])?;
    eventually("the sidecar serves in its owner's namespace", TIMEOUT, || {
        engine.docker(&["exec", "main", "curl", "-sS", "-m", "5", "http://127.0.0.1/"])
    })?;
    let after = addresses(&engine, "main")?;
    ensure!(after == before, "{after:?}, before: {before:?}");
    Ok(())
}

/// Starts Docker on the first host, and creates the network `app`.
fn engine_with_network(lab: &Lab) -> Result<Engine<'_>> {
    let engine = Engine::start(lab.host(1))?;
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    engine.has_network("app")?;
    Ok(engine)
}

fn start(engine: &Engine<'_>, name: &str, flags: &[&str], command: &[&str]) -> Result<()> {
    let run = ["run", "-d", "--stop-signal", "KILL", "--name", name];
    engine.docker(&[&run[..], flags, &["image"], command].concat()).map(drop)
}

/// A container's IPv4 and IPv6 address.
fn addresses(engine: &Engine<'_>, name: &str) -> Result<Vec<String>> {
    let format =
        "{{with .NetworkSettings.Networks.app}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";
    let shown = engine.docker(&["inspect", "--format", format, name])?;
    let addresses: Vec<_> = shown.split_whitespace().map(str::to_owned).collect();
    ensure!(addresses.len() == 2, "{name} has {shown:?}");
    Ok(addresses)
}
