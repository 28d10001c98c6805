//! Upgrades from the previous release: one host at a time under traffic, rollback, and the
//! cluster's protocol level.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Host, Job, Lab, NameServer, Release, Sandbox, Scenario, echo, eventually,
    eventually_equals,
};
use serde_json::Value;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("upgrade::rolling_upgrade_and_rollback_lose_no_traffic", 3, rolling)
            .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat())
            .needs_release(Release::Previous),
        Scenario::new("upgrade::a_large_cluster_works_with_mixed_versions", 20, large)
            .needs_release(Release::Previous),
        Scenario::new("upgrade::a_raised_level_keeps_an_older_release_out", 3, raised)
            .needs_release(Release::Previous),
        Scenario::new("upgrade::a_released_stack_applies_again_unchanged", 1, reapplied)
            .needs(Feature::SERVICES)
            .needs_release(Release::Previous),
        Scenario::new("upgrade::a_new_cluster_starts_at_the_highest_level", 3, new_cluster),
    ]
}

const SOON: Duration = Duration::from_secs(40);
const IDLE: &[&str] = &["sleep", "600"];
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The protocol level of the build under test.
const LEVEL: u64 = 7;
const STACK: &str = "name: shop
services:
  web: {networks: [front], ports: ['8080:80']}
networks:
  front: {}
";

fn rolling(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let level = Release::Previous.level();
    under_traffic(lab, |switch| {
        let policies = h1.list(&["policy", "ls"])?.len();
        switch(h3, None)?;
        ok(h3, "network create relayed-to-old")?;
        reports_mixed_versions(h3)?;
        ensure!(ok(h1, "node ls")?.contains(VERSION));
        cli_works_across_versions(h3, h1)?;

        switch(h1, None)?;
        switch(h2, None)?;
        ok(h2, "policy allow app db:5433 --network secret")?;
        switch(h3, Some(Release::Previous))?;
        ok(h3, "network create relayed-to-new")?;
        ensure!(h3.list(&["policy", "ls"])?.len() == policies + 1);
        eventually("the older host takes part in a diagnosis", SOON, || {
            let report = ok(h1, "why app db:5432")?;
            ensure!(report.contains("listener") && !report.contains("older"), "{report}");
            Ok(())
        })?;

        has_levels(h1, [LEVEL, LEVEL, level])?;
        h1.overlayd(&["cluster", "raise-level"])?
            .explains(1, &[&format!("level {}", level + 1), "do not support: h3"])?;

        switch(h3, None)?;
        has_levels(h1, [LEVEL; 3])?;
        ensure!(ok(h1, "status")?.contains("overlayd cluster raise-level"));
        ensure!(ok(h1, "cluster raise-level")?.contains(&format!("from {level} to {LEVEL}")));
        lab.hosts().iter().try_for_each(is_upgraded)
    })
}

/// Checks the status of host 3 while only that host is upgraded.
fn reports_mixed_versions(h3: &Host) -> Result<()> {
    let release = Release::Previous;
    let old = format!("{} (level {}) on h1, h2", release.version(), release.level());
    let mixed = format!("mixed versions: {old}; {VERSION} (level {LEVEL}) on h3");
    let status = ok(h3, "status")?;
    ensure!(status.contains(&mixed), "{status}");
    Ok(())
}

/// Waits until `host` reports neither mixed versions nor a problem.
fn is_upgraded(host: &Host) -> Result<()> {
    eventually("the upgrade is finished", SOON, || {
        let status = host.json(&["status"])?;
        ensure!(status["cluster"]["level"] == LEVEL && codes(&status).is_empty(), "{status}");
        ensure!(!status["notices"].to_string().contains("level"), "{status}");
        Ok(())
    })
}

/// The CLI of each version works with the agent of the other.
fn cli_works_across_versions(upgraded: &Host, old: &Host) -> Result<()> {
    let previous = Some(Release::Previous);
    for (host, cli, agent) in [(upgraded, previous, None), (old, None, previous)] {
        host.install(cli);
        for command in ["status", "node ls", "service ps shop_web", "run --network secret -- true"]
        {
            ok(host, command)?;
        }
        host.install(agent);
    }
    Ok(())
}

/// Installs a build on a host, and checks that no client has failed.
type Switch<'a> = &'a mut dyn FnMut(&Host, Option<Release>) -> Result<()>;

/// Forms a cluster of the previous release, and runs `steps` while clients use each kind of path.
fn under_traffic(lab: &Lab, steps: impl FnOnce(Switch<'_>) -> Result<()>) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let (docker1, docker3) = (Engine::start(h1)?, Engine::start(h3)?);
    lab.form_cluster()?;
    fs::write(h1.home().join("compose.yaml"), STACK)?;
    ok(h1, "apply -f compose.yaml")?;
    ok(h1, "network create --encrypted secret")?;
    ok(h1, "policy allow app db:5432 --network secret")?;
    for host in [h2, h3] {
        eventually_equals("the policy is known", SOON, 1, || {
            Ok(host.list(&["policy", "ls"])?.len())
        })?;
    }
    docker1.has_network("shop_front")?;
    docker3.has_network("shop_front")?;

    let _web =
        h2.run_with("shop_front", "web1", &["--service", "shop_web"], &echo("web", &["80"]))?;
    let db = h3.run("secret", "db", &echo("db", &["5432"]))?;
    let on_front = |name| ["run", "-d", "--network", "shop_front", "--name", name, "image"];
    let servers = "httpd -h /www && exec busybox nc -ll -p 7 -e busybox cat";
    docker3.docker(&[&on_front("site")[..], &["sh", "-c", servers]].concat())?;
    docker1.docker(&[&on_front("browser")[..], IDLE].concat())?;
    let app = h1.run("secret", "app", IDLE)?;
    let intruder = h2.run("secret", "intruder", IDLE)?;
    let front = h1.run("shop_front", "front", IDLE)?;

    let lists = Lists::apply(lab)?;

    let published = lab
        .hosts()
        .iter()
        .flat_map(|host| ["hold", "connect"].map(|kind| format!("{kind}:{}:8080", host.address())));
    let published = published.collect::<Vec<_>>().join(" ");
    let denied = format!("deny:{}:5432", db.v4());
    let browse = || {
        let mut command = h1.command(integration::docker_client());
        let script =
            "while curl -fsS -m 10 -o /dev/null http://site/; do echo round; sleep 0.1; done";
        command.args(["--host", &format!("unix://{}", docker1.at("docker.sock"))]);
        command.args(["exec", "browser", "sh", "-c", script]);
        command
    };
    let commands: [&dyn Fn() -> Command; 5] = [
        &|| client(app.command("python3"), "hold:db:5432 connect:db:5432"),
        &|| client(intruder.command("python3"), &denied),
        &|| client(front.command("python3"), "hold:web:80 connect:web:80 hold:site:7"),
        &|| client(lab.fabric().command("python3"), &published),
        &browse,
    ];
    let start = |command: &dyn Fn() -> Command| {
        eventually("a client gets through", SOON, || {
            let mut job = h1.spawn_command(command())?;
            keeps_running(&mut job).map(|()| job)
        })
    };
    let mut clients = commands.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let outbound =
        format!("hold:api.example:7000 connect:api.example:7000 deny:{}:7001", lab.outside());
    clients.push(start(&|| client(lists.job.command("python3"), &outbound))?);
    let inbound = format!("deny:{}:8080", h3.address());
    clients.push(start(&|| client(h2.command("python3"), &inbound))?);

    let mut switch = |host: &Host, release: Option<Release>| {
        let mut step = || {
            host.switch_to(release)?;
            lab.all_alive()?;
            ok(host, "run --network secret -- getent hosts db")?;
            lab.converged()?;
            clients.iter_mut().try_for_each(keeps_running)
        };
        step().with_context(|| format!("{} switched to {release:?}", host.name()))
    };

    steps(&mut switch)?;
    clients.iter_mut().try_for_each(keeps_running)
}

/// The endpoint `job` on host 3, which may connect only to port 7000 of an outside server. Only the
/// fabric may use the published port.
struct Lists {
    job: Sandbox,
    _server: Job,
    _names: NameServer,
}

impl Lists {
    fn apply(lab: &Lab) -> Result<Self> {
        let h1 = lab.host(1);
        let words = echo("outside", &["7000", "7001"]);
        let mut server = lab.fabric().command(words[0]);
        server.args(&words[1..]);
        let lists = Self {
            job: lab.host(3).run("shop_front", "job", IDLE)?,
            _server: h1.spawn_command(server)?,
            _names: lab.name_server("api.example", lab.outside().parse()?)?,
        };
        ok(h1, "policy allow-to --network shop_front job api.example:7000")?;
        ok(h1, &format!("policy sources --network shop_front shop_web:8080 {}", lab.router()))?;
        lab.converged()?;
        Ok(lists)
    }
}

/// Above 17 nodes, agents batch their pushes and contact only some peers.
fn large(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster()?;
    ok(lab.host(1), "network create app")?;
    let serve = |host: &Host| {
        eventually("the network is known", SOON, || ok(host, "network inspect app"))?;
        host.run("app", &format!("on-{}", host.name()), &echo(host.name(), &["80"]))
    };
    // The odd hosts are upgraded. Each client connects to a host of the other version.
    let mut servers = lab.hosts()[..4].iter().map(serve).collect::<Result<Vec<_>>>()?;
    let start = |(from, probes): (usize, &str)| {
        eventually("a client gets through", SOON, || {
            let command = client(servers[from - 1].command("python3"), probes);
            let mut job = lab.host(from).spawn_command(command)?;
            keeps_running(&mut job).map(|()| job)
        })
    };
    let probes = [(1, "hold:on-h4:80 connect:on-h4:80"), (2, "hold:on-h3:80 connect:on-h3:80")];
    let mut clients = probes.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    lab.hosts().iter().step_by(2).try_for_each(|host| host.switch_to(None))?;
    lab.all_alive()?;

    for host in &lab.hosts()[4..] {
        servers.push(serve(host)?);
    }
    lab.converged()?;
    let nodes = lab.host(1).list(&["node", "ls"])?;
    let upgraded = nodes.iter().filter(|node| node["level"] == LEVEL).count();
    ensure!(upgraded == 10, "{nodes:?}");
    let resolves = |expected: bool| {
        let names = ["on-h19.app", "on-h20.app"];
        servers[..18].iter().try_for_each(|server| {
            eventually(&format!("{names:?} resolve: {expected}"), SOON, || {
                let found = names.map(|name| server.resolve(name, 4).is_ok());
                ensure!(found == [expected; 2], "{found:?} at {}", server.v4());
                Ok(())
            })
        })
    };
    resolves(true)?;
    lab.cut(&Vec::from_iter(1..=18), &[19, 20])?;
    resolves(false)?;
    lab.heal()?;
    resolves(true)?;
    clients.iter_mut().try_for_each(keeps_running)
}

fn raised(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster_of(1)?;
    h1.switch_to(None)?;
    ok(h1, "network create --encrypted secret")?;
    ok(h1, "network create app")?;
    // Until the level rises, the release can still join, and learns of encrypted networks.
    h2.start_agent(&[])?;
    h2.overlayd(&["join", &h1.address(), "--token", &token(h1)?])?.ok()?;
    eventually("h2 knows the networks", SOON, || ok(h2, "network inspect secret"))?;
    let tested = ok(h1, "test")?;
    ensure!(tested.matches("found").count() == 4, "both transports are tested: {tested}");
    h2.switch_to(None)?;
    let server = h1.run("app", "server", IDLE)?;
    let sandbox = h2.run("app", "client", IDLE)?;
    reaches(&sandbox, &server)?;
    eventually("the level rises", SOON, || ok(h1, "cluster raise-level"))?;
    lab.converged()?;

    h3.start_agent(&[])?;
    let join = ["join", &h1.address(), "--token", &token(h1)?, "--timeout", "3s"];
    let refusal = format!("protocol level above {}", Release::Previous.level());
    h3.overlayd(&join)?.explains(1, &[&refusal, "upgrade overlayd on this host"])?;
    ensure!(h1.list(&["node", "ls"])?.len() == 2);

    h2.switch_to(Some(Release::Previous))?;
    eventually("h1 names the outdated host and drops its traffic", SOON, || {
        let status = h1.json(&["status"])?;
        ensure!(codes(&status).contains(&"member_outdated"), "{status}");
        ensure!(status["problems"].to_string().contains("overlayd on h2 is below"), "{status}");
        ensure!(status["data_plane"]["in_sync"] == true && sandbox.ping(server.v4()).is_err());
        Ok(())
    })?;
    has_levels(h1, [LEVEL, Release::Previous.level()])?;
    ok(h1, "network create later")?;
    ensure!(ok(h2, "network inspect later").is_err());

    h2.switch_to(None)?;
    eventually("h2 catches up", SOON, || ok(h2, "network inspect later"))?;
    reaches(&sandbox, &server)?;
    ensure!(!codes(&h1.json(&["status"])?).contains(&"member_outdated"));
    Ok(())
}

/// Neither CLI finds anything to change on either agent, whichever has applied the file.
fn reapplied(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.install(Some(Release::Previous));
    lab.form_cluster()?;
    fs::write(h1.home().join("compose.yaml"), include_str!("upgrade/compose.yaml"))?;
    ok(h1, "network create proxy")?;
    let is_unchanged = || {
        for cli in [Some(Release::Previous), None] {
            h1.install(cli);
            for command in ["diff", "diff --prune", "apply", "apply --prune"] {
                let shown = ok(h1, &format!("{command} -f compose.yaml"))?;
                ensure!(shown.contains("Nothing to change"), "{command} of {cli:?}: {shown}");
            }
        }
        has_networks(h1, &["proxy", "shop-edge", "shop_BackEnd", "shop_Unused", "shop_default"])
    };

    ok(h1, "apply -f compose.yaml")?;
    is_unchanged().context("on the previous agent")?;

    h1.switch_to(None)?;
    eventually("the upgraded agent writes", SOON, || ok(h1, "network create probe"))?;
    ok(h1, "network rm probe")?;
    is_unchanged().context("after the upgrade")?;

    ok(h1, "rm -f compose.yaml")?;
    has_networks(h1, &["proxy"])?;
    ok(h1, "apply -f compose.yaml")?;
    is_unchanged().context("after the new CLI has applied the file")
}

fn has_networks(host: &Host, names: &[&str]) -> Result<()> {
    let networks = host.list(&["network", "ls"])?;
    let listed: Vec<_> = networks.iter().filter_map(|network| network["name"].as_str()).collect();
    ensure!(listed == names, "{listed:?}");
    Ok(())
}

fn new_cluster(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    has_levels(h3, [LEVEL; 3])?;
    let status = h3.json(&["status"])?;
    ensure!(status["cluster"]["level"] == LEVEL && status["version"] == VERSION, "{status}");
    ensure!(ok(h1, "cluster raise-level")?.contains(&format!("already at protocol level {LEVEL}")));
    h3.overlayd(&["cluster", "raise-level"])?.explains(1, &["worker", "h1, h2"])
}

fn ok(host: &Host, command: &str) -> Result<String> {
    host.overlayd(&command.split(' ').collect::<Vec<_>>())?.ok()
}

fn token(manager: &Host) -> Result<String> {
    let minted = manager.json(&["token", "create"])?;
    minted["secret"].as_str().map(str::to_owned).with_context(|| format!("no token in {minted}"))
}

fn codes(status: &Value) -> Vec<&str> {
    let problems = status["problems"].as_array().into_iter().flatten();
    problems.filter_map(|problem| problem["code"].as_str()).collect()
}

fn has_levels<const N: usize>(host: &Host, levels: [u64; N]) -> Result<()> {
    eventually(&format!("{} lists the levels {levels:?}", host.name()), SOON, || {
        let nodes = host.list(&["node", "ls"])?;
        ensure!(nodes.iter().map(|node| node["level"].as_u64()).eq(levels.map(Some)), "{nodes:?}");
        Ok(())
    })
}

fn reaches(client: &Sandbox, server: &Sandbox) -> Result<()> {
    eventually("the endpoints reach each other", SOON, || client.ping(server.v4()))
}

/// Adds `upgrade/client.py` and its probes to a command that runs Python.
fn client(mut python: Command, probes: &str) -> Command {
    python.args(["-c", include_str!("upgrade/client.py")]).args(probes.split(' '));
    python
}

/// Waits until a client has finished three more rounds. It exits at its first failure.
fn keeps_running(client: &mut Job) -> Result<()> {
    let rounds = |output: &str| output.matches("round\n").count();
    let goal = rounds(&client.stdout()) + 3;
    client.until("more rounds", SOON, |output| (rounds(output) >= goal).then_some(()))
}
