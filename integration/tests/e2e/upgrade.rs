//! Upgrades from the released binaries: one host at a time under traffic, rollback, and the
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
        Scenario::new("upgrade::rolling_upgrade_and_rollback_lose_no_traffic", 3, |lab| {
            rolling(lab, Release::Previous)
        })
        .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat())
        .needs_release(Release::Previous),
        Scenario::new("upgrade::rolling_upgrade_from_d38cd084_and_rollback", 3, |lab| {
            rolling(lab, Release::Fifth)
        })
        .full_tier()
        .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat())
        .needs_release(Release::Fifth),
        Scenario::new("upgrade::rolling_upgrade_from_033f7ad9_and_rollback", 3, |lab| {
            rolling(lab, Release::Fourth)
        })
        .full_tier()
        .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat())
        .needs_release(Release::Fourth),
        Scenario::new("upgrade::rolling_upgrade_from_6f949a0a_and_rollback", 3, |lab| {
            rolling(lab, Release::Third)
        })
        .full_tier()
        .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat())
        .needs_release(Release::Third),
        Scenario::new("upgrade::rolling_upgrade_from_109a418_raises_the_level", 3, from_level_2)
            .full_tier()
            .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat())
            .needs_release(Release::Second),
        Scenario::new("upgrade::a_large_cluster_works_with_mixed_versions", 20, large)
            .full_tier()
            .needs_release(Release::Second),
        Scenario::new("upgrade::a_raised_level_keeps_an_older_release_out", 3, |lab| {
            raised(lab, Release::Previous, "protocol level above 6")
        })
        .needs_release(Release::Previous),
        Scenario::new("upgrade::a_raised_level_keeps_6f949a0a_out", 3, |lab| {
            raised(lab, Release::Third, "protocol level above 3")
        })
        .full_tier()
        .needs_release(Release::Third),
        Scenario::new("upgrade::a_raised_level_keeps_109a418_out", 3, |lab| {
            raised(lab, Release::Second, &format!("protocol level {LEVEL}"))
        })
        .full_tier()
        .needs_release(Release::Second),
        Scenario::new("upgrade::the_first_release_never_gets_an_encrypted_network", 3, first)
            .full_tier()
            .needs_release(Release::First),
        Scenario::new("upgrade::a_released_stack_applies_again_unchanged", 1, reapplied)
            .full_tier()
            .needs(Feature::SERVICES)
            .needs_release(Release::Second),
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
const ODD_NAMES: &str = "name: odd-
services:
  web-: {networks: [BackEnd, dots]}
networks: {BackEnd: {}, dots: {name: a..b}}
";

fn rolling(lab: &Lab, release: Release) -> Result<()> {
    let (h1, h2, h3, level) = (lab.host(1), lab.host(2), lab.host(3), release.level());
    under_traffic(lab, release, |switch, _| {
        let policies = h1.list(&["policy", "ls"])?.len();
        switch(h3, None)?;
        ok(h3, "network create relayed-to-old")?;
        reports_mixed_versions(h3, release)?;
        ensure!(ok(h1, "node ls")?.contains(VERSION));
        cli_works_across_versions(h3, h1, release)?;
        if level < 4 {
            // The manager would ignore the list, so the worker must not relay it.
            fs::write(
                h3.home().join("list.yaml"),
                "services: {web: {x-overlayd: {allow_to: []}}}",
            )?;
            h3.overlayd(&["apply", "-f", "list.yaml", "-p", "list"])?.explains(1, &["level 4"])?;
            ensure!(!ok(h1, "network ls")?.contains("list_default"));
        }

        switch(h1, None)?;
        switch(h2, None)?;
        ok(h2, "policy allow app db:5433 --network secret")?;
        switch(h3, Some(release))?;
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
        lab.hosts().iter().try_for_each(|host| is_upgraded(host, &[]))
    })
}

fn from_level_2(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    under_traffic(lab, Release::Second, |switch, db| {
        switch(h3, None)?;
        ok(h3, "network create relayed-to-old")?;
        has_levels(h3, [2, 2, LEVEL])?;
        reports_mixed_versions(h3, Release::Second)?;
        ensure!(ok(h1, "node ls")?.contains(VERSION));
        cli_works_across_versions(h3, h1, Release::Second)?;

        switch(h1, None)?;
        diagnoses_around(h1, "h2", "front web:80")?;
        switch(h2, None)?;
        ok(h2, "policy allow app db:5433 --network secret")?;
        has_flow_sets(db, true)?;
        switch(h3, Some(Release::Second))?;
        has_flow_sets(db, false)?;
        ok(h3, "network create relayed-to-new")?;
        ensure!(h3.list(&["policy", "ls"])?.len() == 2);
        has_levels(h1, [LEVEL, LEVEL, 2])?;
        diagnoses_around(h1, "h3", "app db:5432")?;
        h1.overlayd(&["cluster", "raise-level"])?
            .explains(1, &["level 3", "do not support: h3"])?;

        switch(h3, None)?;
        has_levels(h1, [LEVEL; 3])?;
        ensure!(ok(h1, "status")?.contains("overlayd cluster raise-level"));
        ensure!(ok(h1, "cluster raise-level")?.contains(&format!("from 2 to {LEVEL}")));
        lab.hosts().iter().try_for_each(|host| is_upgraded(host, &["forwarding_inherited"]))
    })
}

/// Checks the status of host 3 while only that host is upgraded.
fn reports_mixed_versions(h3: &Host, release: Release) -> Result<()> {
    let old = format!("{} (level {}) on h1, h2", release.version(), release.level());
    let mixed = format!("mixed versions: {old}; {VERSION} (level {LEVEL}) on h3");
    let status = ok(h3, "status")?;
    ensure!(status.contains(&mixed), "{status}");
    Ok(())
}

/// Waits until `host` reports no mixed versions, and exactly these problems.
fn is_upgraded(host: &Host, problems: &[&str]) -> Result<()> {
    eventually("the upgrade is finished", SOON, || {
        let status = host.json(&["status"])?;
        ensure!(status["cluster"]["level"] == LEVEL && codes(&status) == problems, "{status}");
        ensure!(!status["notices"].to_string().contains("level"), "{status}");
        Ok(())
    })
}

/// The CLI of each version works with the agent of the other.
fn cli_works_across_versions(upgraded: &Host, old: &Host, release: Release) -> Result<()> {
    for (host, cli, agent) in [(upgraded, Some(release), None), (old, None, Some(release))] {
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

/// Forms a cluster of `release`, and runs `steps` while clients use each kind of path. `steps` also
/// gets the endpoint `db` on host 3.
fn under_traffic(
    lab: &Lab,
    release: Release,
    steps: impl FnOnce(Switch<'_>, &Sandbox) -> Result<()>,
) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    lab.hosts().iter().for_each(|host| host.install(Some(release)));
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

    let lists = (release.level() >= 4).then(|| Lists::apply(lab)).transpose()?;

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
    if let Some(Lists { job, .. }) = &lists {
        let outbound =
            format!("hold:api.example:7000 connect:api.example:7000 deny:{}:7001", lab.outside());
        clients.push(start(&|| client(job.command("python3"), &outbound))?);
        let inbound = format!("deny:{}:8080", h3.address());
        clients.push(start(&|| client(h2.command("python3"), &inbound))?);
    }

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

    steps(&mut switch, &db)?;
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

/// Checks that the diagnostic commands work on an upgraded manager, and report the host `old` as
/// too old. That host runs the server of `connection`. An old manager and an old worker reject
/// unknown calls with different codes.
fn diagnoses_around(manager: &Host, old: &str, connection: &str) -> Result<()> {
    let why = format!("why {connection}");
    for (command, expected) in [
        (why.as_str(), format!("listener   not checked: {old} runs an older overlayd")),
        ("status", format!("  {old}: overlayd is too old to report")),
        ("events --since 1h", format!("no event log on {old};")),
        ("flows", format!("flows are not collected on {old};")),
        ("flows --from app --to db", "5432/tcp".to_owned()),
    ] {
        eventually(&format!("{command} names {old} as too old"), SOON, || {
            let done = manager.overlayd(&command.split(' ').collect::<Vec<_>>())?;
            let shown = format!("{}{}", done.stdout, done.stderr);
            ensure!(done.code == 0 && shown.contains(&expected), "{done}");
            Ok(())
        })?;
    }
    Ok(())
}

fn has_flow_sets(sandbox: &Sandbox, expected: bool) -> Result<()> {
    eventually("the sandbox has the rules of the running release", SOON, || {
        let rules = sandbox.exec(&["nft", "list", "ruleset"])?;
        ensure!(rules.contains("flow_client") == expected, "{rules}");
        Ok(())
    })
}

/// Above 17 nodes, agents batch their pushes and contact only some peers. Release 109a418 does
/// neither.
fn large(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Second)));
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

/// The `join` of `release` prints `refusal` once the cluster's level is higher than its own.
fn raised(lab: &Lab, release: Release, refusal: &str) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    lab.hosts().iter().for_each(|host| host.install(Some(release)));
    lab.form_cluster_of(1)?;
    h1.switch_to(None)?;
    ok(h1, "network create --encrypted secret")?;
    ok(h1, "network create app")?;
    // Until the level rises, the release can still join, and learns of encrypted networks.
    h2.start_agent(&[])?;
    h2.overlayd(&["join", &h1.address(), "--token", &token(h1)?])?.ok()?;
    eventually("h2 knows the networks", SOON, || ok(h2, "network inspect secret"))?;
    let lacks_level_4 = release.level() < 4;
    if lacks_level_4 {
        refuses_features_of_level_4(h1)?;
    }
    let tested = ok(h1, "test")?;
    ensure!(tested.matches("found").count() == 4, "both transports are tested: {tested}");
    h2.switch_to(None)?;
    let server = h1.run("app", "server", IDLE)?;
    let sandbox = h2.run("app", "client", IDLE)?;
    reaches(&sandbox, &server)?;
    if lacks_level_4 {
        raises_the_level_for_ipv4_only_dns(h1, h2)?;
    } else {
        eventually("the level rises", SOON, || ok(h1, "cluster raise-level"))?;
        lab.converged()?;
    }

    h3.start_agent(&[])?;
    let join = ["join", &h1.address(), "--token", &token(h1)?, "--timeout", "3s"];
    h3.overlayd(&join)?.explains(1, &[refusal, "upgrade overlayd on this host"])?;
    ensure!(h1.list(&["node", "ls"])?.len() == 2);

    h2.switch_to(Some(release))?;
    eventually("h1 names the outdated host and drops its traffic", SOON, || {
        let status = h1.json(&["status"])?;
        ensure!(codes(&status).contains(&"member_outdated"), "{status}");
        ensure!(status["problems"].to_string().contains("overlayd on h2 is below"), "{status}");
        ensure!(status["data_plane"]["in_sync"] == true && sandbox.ping(server.v4()).is_err());
        Ok(())
    })?;
    has_levels(h1, [LEVEL, release.level()])?;
    ok(h1, "network create later")?;
    ensure!(ok(h2, "network inspect later").is_err());

    h2.switch_to(None)?;
    eventually("h2 catches up", SOON, || ok(h2, "network inspect later"))?;
    reaches(&sandbox, &server)?;
    ensure!(!codes(&h1.json(&["status"])?).contains(&"member_outdated"));
    Ok(())
}

fn refuses_features_of_level_4(h1: &Host) -> Result<()> {
    h1.overlayd(&["network", "update", "app", "--discovery"])?.explains(1, &["level 4"])?;
    fs::write(h1.home().join("up.yaml"), "services: {web: {image: web, pull_policy: never}}")?;
    h1.overlayd(&["up", "-f", "up.yaml", "-p", "shop"])?.explains(1, &["level 4"])?;
    let post = r#"curl -sS --unix-socket "$OVERLAYD_SOCKET" "http://localhost/v1/$0" \
        -H 'Content-Type: application/json' -d "$1""#;
    for (path, body) in [
        ("networks", r#"{"name": "proxy", "discovery": true}"#),
        ("networks", r#"{"name": "closed", "allow_to": []}"#),
        ("apply", r#"{"project": "p", "services": [{"name": "web", "sources": []}]}"#),
        ("allow-lists", r#"{"network": "app", "from": "web", "allow_to": []}"#),
        ("source-lists", r#"{"network": "app", "to": "web", "sources": []}"#),
    ] {
        let response = h1.exec(&["sh", "-c", post, path, body])?;
        ensure!(response.contains("upgrade_required"), "{body}: {response}");
    }
    ensure!(h1.list(&["policy", "ls"])?.is_empty());
    Ok(())
}

/// IPv4-only DNS needs level 4, and raising the level changes no existing network.
fn raises_the_level_for_ipv4_only_dns(h1: &Host, h2: &Host) -> Result<()> {
    fs::write(h1.home().join("compose.yaml"), STACK)?;
    let applied = h1.overlayd(&["apply", "-f", "compose.yaml"])?;
    ensure!(applied.code == 0 && applied.stderr.contains("also resolve to IPv6"), "{applied}");
    let update = |host: &Host, name| host.overlayd(&["network", "update", name, "--ipv4-only-dns"]);
    update(h1, "app")?.explains(1, &["level 4"])?;
    eventually("the level rises", SOON, || ok(h1, "cluster raise-level"))?;
    ok(h1, "apply -f compose.yaml")?;
    ensure!(h1.json(&["network", "inspect", "shop_front"])?["ipv4_only_dns"] == false);
    // A worker may change only its own networks.
    ok(h2, "network create own")?;
    eventually("h2 knows the level", SOON, || update(h2, "own")?.ok())?;
    ensure!(h1.json(&["network", "inspect", "own"])?["ipv4_only_dns"] == true);
    update(h2, "app")?.explains(1, &["only what it created"])
}

fn first(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    lab.hosts().iter().for_each(|host| host.install(Some(Release::First)));
    lab.form_cluster_of(2)?;
    h1.switch_to(None)?;
    let status = h1.json(&["status"])?;
    ensure!(status["problems"].to_string().contains("on h2 is the first release"), "{status}");
    let create = ["network", "create", "--encrypted", "secret"];
    h1.overlayd(&create)?.explains(1, &["level 2", "do not support: h2"])?;

    h2.switch_to(None)?;
    eventually("encryption is allowed", SOON, || h1.overlayd(&create)?.ok())?;
    h3.start_agent(&[])?;
    h3.overlayd(&["join", &h1.address(), "--token", &token(h1)?])?.ok()?;
    eventually("h1 names the host that joined", SOON, || {
        let status = h1.json(&["status"])?;
        ensure!(codes(&status).contains(&"member_outdated"), "{status}");
        Ok(())
    })?;
    ensure!(h3.list(&["network", "ls"])?.is_empty());
    h3.switch_to(None)?;
    eventually("h3 catches up", SOON, || ok(h3, "network inspect secret")).map(drop)
}

/// Release 109a418 lowercased network names, so the Compose key `BackEnd` became `shop_backend`.
fn reapplied(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.install(Some(Release::Second));
    lab.form_cluster()?;
    fs::write(h1.home().join("compose.yaml"), include_str!("upgrade/compose.yaml"))?;
    ok(h1, "network create proxy")?;
    let is_unchanged = |networks: &[&str]| {
        for command in ["diff", "diff --prune", "apply", "apply --prune"] {
            let shown = ok(h1, &format!("{command} -f compose.yaml"))?;
            ensure!(shown.contains("Nothing to change"), "{command}: {shown}");
        }
        has_networks(h1, networks)
    };
    let remove = || ok(h1, "rm -f compose.yaml").and_then(|_| has_networks(h1, &["proxy"]));
    let released = ["proxy", "shop-edge", "shop_backend", "shop_default", "shop_unused"];

    ok(h1, "apply -f compose.yaml")?;
    // The new CLI finds nothing to change on the released agent.
    h1.install(None);
    is_unchanged(&released)?;
    remove()?;
    ok(h1, "apply -f compose.yaml")?;
    has_networks(h1, &released)?;
    fs::write(h1.home().join("odd.yaml"), ODD_NAMES)?;
    h1.overlayd(&["apply", "-f", "odd.yaml"])?.explains(1, &["upgrade this host"])?;
    remove()?;
    h1.install(Some(Release::Second));
    ok(h1, "apply -f compose.yaml")?;

    h1.switch_to(None)?;
    eventually("the upgraded agent writes", SOON, || ok(h1, "network create probe"))?;
    ok(h1, "network rm probe")?;
    is_unchanged(&released)?;
    let notices = h1.overlayd(&["diff", "-f", "compose.yaml"])?.stderr;
    ensure!(notices.contains("set `name: shop_backend`"), "{notices}");
    remove()?;

    // The released CLI finds nothing to change on the new agent, which has the mixed-case names.
    ok(h1, "apply -f compose.yaml")?;
    h1.install(Some(Release::Second));
    is_unchanged(&["proxy", "shop-edge", "shop_BackEnd", "shop_Unused", "shop_default"])?;
    remove()?;

    // After a rollback, the released agent resolves names that only the new build can create.
    h1.install(None);
    ok(h1, "apply -f odd.yaml")?;
    h1.switch_to(Some(Release::Second))?;
    for (network, name) in [("odd-_BackEnd", "web-.odd-_BackEnd"), ("a..b", "web-")] {
        let lookup = format!("run --network {network} -- getent hosts {name}");
        eventually(&format!("{name} resolves"), SOON, || ok(h1, &lookup))?;
    }
    Ok(())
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
