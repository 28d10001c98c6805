//! DNS and health checks as seen from inside a Docker container.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Job, Lab, Scenario, ask, echo, eventually, eventually_contains,
};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let names = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let services = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("docker::names_that_docker_knows_are_dockers_to_answer", 1, names_of_docker)
            .needs(&names),
        Scenario::new("docker::the_first_query_waits_for_a_slow_reconciler", 1, first_query)
            .needs(&services),
        Scenario::new(
            "docker::a_healthy_container_replies_on_the_network_of_the_request",
            1,
            health_and_ways,
        )
        .full_tier()
        .needs(&services),
    ]
}

fn names_of_docker(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    // Break the agent's upstream, so that external names resolve only through Docker.
    let config = host.config_file();
    fs::write(&config, fs::read_to_string(&config)?.replace(lab.router(), "127.0.0.9"))?;
    let one = Engine::start(host)?;
    one.stop()?;
    fs::write(one.at("daemon.json"), r#"{"live-restore": true}"#)?;
    one.daemon()?;
    lab.form_cluster()?;
    let _outside = lab.name_server("www.example", Ipv4Addr::new(198, 51, 100, 7))?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    one.has_network("app")?;
    one.docker(&["network", "create", "own"])?;
    let page = "hello from h1";
    for (network, name) in [("own", "local"), ("app", "web")] {
        let run = ["run", "-d", "--network", network, "--hostname", &format!("{name}-host")];
        one.docker(&[&run[..], &["--name", name, "image", "httpd", "-f", "-h", "/www"]].concat())?;
    }

    // These must resolve from the first query: a name on Docker's network, an overlayd name, a link
    // and a hostname.
    let first =
        "for name in local web db web-host; do curl -sS --max-time 10 http://$name/ || exit; done";
    let create = ["create", "--name", "first", "--network", "app", "--link", "web:db"];
    one.docker(&[&create[..], &["image", "sh", "-c", first]].concat())?;
    one.docker(&["network", "connect", "own", "first"])?;
    let said = one.docker(&["start", "--attach", "first"])?;
    ensure!(said.matches(page).count() == 4, "{said}");

    // Docker's resolver forwards to the `--dns` server.
    let stays = ["run", "-d", "--name", "stays", "--network", "app", "--dns", lab.router()];
    one.docker(&[&stays[..], &["image", "sleep", "600"]].concat())?;
    one.docker(&["network", "connect", "own", "stays"])?;
    let knows = |one: &Engine<'_>| {
        let found = one.docker(&["exec", "stays", "nslookup", "www.example"])?;
        ensure!(found.contains("198.51.100.7"), "{found}");
        for name in ["local", "web"] {
            let url = format!("http://{name}/");
            let got = one.docker(&["exec", "stays", "curl", "-sS", "--max-time", "10", &url])?;
            ensure!(got == page, "{name}: {got}");
        }
        Ok(())
    };
    knows(&one)?;
    // After a restart, Docker's DNS server has a different port.
    one.stop()?;
    one.daemon()?;
    knows(&one)?;
    host.kill_agent()?;
    knows(&one)?;
    host.start_agent(&[])
}

const FILE: &str = "\
name: shop
services:
  echo:
    networks: [net]
    ports: ['7000:7/tcp', '7000:7/udp']
    links: ['db:store']
  db: {networks: [net]}
networks:
  also: {}
  net: {}
";

/// An `nft` that holds back a pass's write to a sandbox for as long as the file `slow` exists.
const SLOW_NFT: &str = r#"#!/bin/sh
PATH=${PATH#*:}
[ "$*" = "-f -" ] || exec nft "$@"
script=$(cat)
case $script in
"add table"*127.0.0.11:*) while [ -e "${0%/*}/slow" ]; do touch "${0%/*}/waiting"; sleep 0.1; done ;;
esac
printf '%s\n' "$script" | nft -f -
"#;

fn first_query(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start(host)?;
    lab.form_cluster()?;
    host.apply(FILE)?;
    one.has_network("shop_net")?;
    let file = |name: &str| host.programs().join(name);
    fs::create_dir_all(host.programs())?;
    fs::write(file("nft"), SLOW_NFT)?;
    fs::set_permissions(file("nft"), fs::Permissions::from_mode(0o755))?;
    fs::write(file("slow"), "")?;

    let id = one.docker(&["run", "-d", "--network", "shop_net", "image", "sleep", "600"])?;
    let pid = one.pid(&id)?;
    let netns = format!("--net=/proc/{pid}/ns/net");
    eventually("the pass is held back", TIMEOUT, || Ok(fs::metadata(file("waiting"))?))?;
    // Docker's resolver does not know the service.
    let mut dig = host.command("nsenter");
    dig.args([&netns, "dig", "+short", "+tries=1", "+timeout=60", "@127.0.0.11", "echo"]);
    let dig = host.spawn_command(dig)?;
    eventually_contains("the query is sent", TIMEOUT, "dport=53 ", || {
        host.exec(&["nsenter", &netns, "conntrack", "-L"])
    })?;
    fs::remove_file(file("slow"))?;
    let answer = dig.wait(TIMEOUT)?.ok()?;
    ensure!(answer.trim().parse::<Ipv4Addr>().is_ok(), "the first query got {answer:?}");

    // A query is held for at most 4 s, and a busy agent can take longer to identify the container.
    gets_its_own_address(&one).or_else(|_| gets_its_own_address(&one))?;
    let (address, output) = first_queries(&one, &["-l", "com.docker.compose.oneoff=True"])?;
    ensure!(address == answer.trim(), "a one-off container does not get the VIP: {output}");
    Ok(())
}

fn gets_its_own_address(engine: &Engine<'_>) -> Result<()> {
    let (address, output) = first_queries(engine, &[])?;
    ensure!(output.contains(&format!("inet {address}/")), "not the backend's address: {output}");
    Ok(())
}

/// Runs a container of the service `echo` that resolves the service's name and its link at once.
/// Returns the address of `echo`, and the output, which lists the container's own addresses.
fn first_queries(engine: &Engine<'_>, flags: &[&str]) -> Result<(String, String)> {
    let run = ["run", "--network", "shop_net"];
    let labels = ["-l", "com.docker.compose.project=shop", "-l", "com.docker.compose.service=echo"];
    let script = "for name in echo store db; do nslookup -type=a $name.; done; ip address";
    let output =
        engine.docker(&[&run[..], &labels, flags, &["image", "sh", "-c", script]].concat())?;
    let found: Vec<_> = output.lines().filter_map(|line| line.strip_prefix("Address: ")).collect();
    let [echo, store, db] = found[..] else { anyhow::bail!("{output}") };
    ensure!(store == db, "the link does not resolve like its target: {output}");
    Ok((echo.to_owned(), output))
}

fn health_and_ways(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start(host)?;
    lab.form_cluster()?;
    host.apply(FILE)?;
    one.has_network("shop_also")?;
    one.has_network("shop_net")?;
    // Docker takes the default routes from the dual-stack network whose name sorts first.
    one.docker(&["network", "create", "--ipv6", "--subnet", "fd99::/64", "a"])?;
    let run = ["run", "-d", "--name", "both", "--network", "a", "--health-interval", "300ms"];
    let check = ["--health-cmd", "test -e /tmp/well", "--health-retries", "1"];
    let label = ["--label", "overlayd.service=shop_echo", "image", "sleep", "600"];
    one.docker(&[&run[..], &check, &label].concat())?;
    for network in ["shop_also", "shop_net"] {
        one.docker(&["network", "connect", network, "both"])?;
    }

    let pid = one.pid("both")?.to_string();
    let mut command = host.command("nsenter");
    command.args(["--target", &pid, "--net"]).args(echo("echo", &["7"]));
    let mut server = Job::start(command, &host.jobs())?;
    server.expect_output("ready", TIMEOUT)?;

    let is = |health: &str| {
        eventually(&format!("it is {health}"), TIMEOUT, || {
            let backends = host.list(&["service", "ps", "shop_echo"])?;
            let [backend] = backends.as_slice() else { anyhow::bail!("{backends:?}") };
            ensure!(backend["health"] == health, "{backend}");
            Ok(())
        })
    };
    let asked = |at: &str| lab.fabric().exec(&ask(&["each", "7000", at]));
    is("unhealthy")?;
    let said = asked(&host.address())?;
    ensure!(!said.contains(" echo "), "an unhealthy container is asked: {said}");

    one.docker(&["exec", "both", "sh", "-c", ": > /tmp/well"])?;
    is("healthy")?;
    let is_served = || {
        for (at, source) in [(host.address(), lab.router()), (host.address_v6(), lab.router_v6())] {
            eventually(&format!("{at} is served"), TIMEOUT, || {
                let said = asked(&at)?;
                ensure!(said.matches(&format!(" echo {source} ")).count() == 2, "{said}");
                Ok(())
            })?;
        }
        Ok::<_, anyhow::Error>(())
    };
    let default_goes_by = |network: &str| {
        let format = format!("{{{{(index .NetworkSettings.Networks {network:?}).Gateway}}}}");
        let gateway = one.docker(&["inspect", "--format", &format, "both"])?;
        let routes = one.docker(&["exec", "both", "ip", "route"])?;
        ensure!(routes.contains(&format!("default via {gateway} ")), "not by {network}: {routes}");
        Ok(())
    };
    // The default route first uses a Docker network, and then an overlayd network that does not
    // publish the port.
    default_goes_by("a")?;
    is_served()?;
    one.docker(&["network", "disconnect", "a", "both"])?;
    default_goes_by("shop_also")?;
    is_served()?;
    host.expect_no_drift(TIMEOUT)?;
    one.docker(&["pause", "both"])?;
    is("unhealthy")?;
    one.docker(&["unpause", "both"])?;
    is("healthy")?;
    // `docker stop` begins with SIGTERM, which `sleep` ignores as pid 1.
    one.docker(&["kill", "--signal", "TERM", "both"])?;
    eventually("it gets no new connections", TIMEOUT, || {
        let backends = host.list(&["service", "ps", "shop_echo"])?;
        let text = serde_json::Value::from(backends).to_string();
        ensure!(text.contains("it is drained"), "{text}");
        Ok(())
    })?;
    one.docker(&["network", "disconnect", "shop_net", "both"])?;
    eventually("nothing of it is left", TIMEOUT, || {
        let backends = host.list(&["service", "ps", "shop_echo"])?;
        ensure!(backends.is_empty(), "{backends:?}");
        host.overlayd(&["verify"])?.ok().context("after the network was taken away")
    })?;
    ensure!(
        !host.agent_log()?.contains("a change to a sandbox has failed"),
        "ways by an interface that went are missed"
    );
    Ok(())
}

const TIMEOUT: Duration = Duration::from_secs(30);
