//! Real Docker daemons on hosts of the lab, each with the agent as its plugin.

use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Host, Lab, Scenario, binary, eventually, eventually_empty, eventually_equals,
};
use serde_json::Value;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let scenario =
        |name, hosts, test: fn(&Lab) -> Result<()>| Scenario::new(name, hosts, test).needs(&needs);
    vec![
        scenario("docker::containers_of_two_hosts_reach_each_other_by_name", 2, by_name),
        scenario("docker::addresses_and_networks_as_docker_has_them", 1, as_docker_has_them)
            .full_tier(),
        scenario("docker::containers_publish_their_ports_on_their_host", 1, ports),
        scenario("docker::a_removed_container_is_not_reported_as_failing", 1, removals).full_tier(),
        scenario("docker::agent_dead_and_back", 2, agent_dead_and_back).full_tier(),
        scenario("docker::containers_come_back_whoever_was_dead", 1, daemon_restart).full_tier(),
    ]
}

fn removals(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    for network in ["app", "other"] {
        host.overlayd(&["network", "create", network])?.ok()?;
        engine.has_network(network)?;
    }
    let churn = || -> Result<()> {
        for _ in 0..5 {
            let create = ["create", "--rm", "--network", "app", "-l", "overlayd.service=web"];
            let id = engine.docker(&[&create[..], &["image", "sleep", "0.2"]].concat())?;
            engine.docker(&["network", "connect", "other", &id])?;
            engine.docker(&["start", "--attach", &id])?;
            host.overlayd(&["run", "--network", "app", "--", "true"])?.ok()?;
        }
        Ok(())
    };
    // Another container's change can start a pass at any point of a removal.
    thread::scope(|scope| {
        let threads = [(); 4].map(|()| scope.spawn(churn));
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;
    no_endpoints(host)?;
    let log = host.agent_log()?;
    ensure!(!log.contains("is in backoff") && !log.contains("keeper is out of sync"), "{log}");
    Ok(())
}

fn by_name(lab: &Lab) -> Result<()> {
    let one = Engine::start(lab.host(1))?;
    let two = Engine::start(lab.host(2))?;
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    one.has_network("app")?;
    two.has_network("app")?;

    let label = "overlayd.service=front";
    let web = ["run", "-d", "--network", "app", "--name", "web", "--label", label, "image"];
    let id = two.docker(&[&web[..], &["httpd", "-f", "-h", "/www"]].concat())?;
    lab.host(1).expect_endpoint("app/web")?;
    // DNS must work from a container's very first query.
    for _ in 0..5 {
        let page = one.fetch("app", "http://web/")?;
        ensure!(page == "hello from h2", "{page}");
    }
    for name in ["web.app", &id[..12]] {
        let page = one.fetch("app", &format!("http://{name}/"))?;
        ensure!(page == "hello from h2", "{name}: {page}");
    }
    let endpoint = lab.host(1).json(&["endpoint", "inspect", "app/web"])?;
    ensure!(endpoint["service"] == "front", "{endpoint}");
    let inside = lab.host(2).overlayd(&["exec", "web", "--", "curl", "-sS", "http://web.app/"])?;
    ensure!(inside.ok()?.contains("hello from h2"));
    eventually("the flow of a container that has exited is shown", TIMEOUT, || {
        one.fetch("app", "http://web/")?;
        let flows = lab.host(2).json(&["flows", "--to", "web"])?;
        let is_fetch = |edge: &Value| edge["from"]["kind"] == "endpoint" && edge["port"] == 80;
        ensure!(flows["edges"].as_array().is_some_and(|all| all.iter().any(is_fetch)), "{flows}");
        Ok(())
    })?;
    // Sandboxes outside Docker can use the same network.
    let client = lab.host(1).run("app", "client", &["sleep", "600"])?;
    ensure!(client.curl("http://web/")?.contains("hello from h2"));
    drop(client);

    two.docker(&["rm", "--force", "web"])?;
    no_endpoints(lab.host(1))?;
    for host in lab.hosts() {
        eventually("nothing is left", TIMEOUT, || {
            let left = fs::read_dir(host.run_dir().join("netns"))?.count();
            ensure!(left == 0, "{left} namespaces");
            host.overlayd(&["verify"])?.ok()
        })?;
    }
    lab.host(1).overlayd(&["network", "rm", "app"])?.ok()?;
    eventually("the network goes from Docker too", TIMEOUT, || {
        let names = two.docker(&["network", "ls", "--format", "{{.Name}}"])?;
        ensure!(!names.lines().any(|line| line == "app"), "{names}");
        Ok(())
    })
}

fn as_docker_has_them(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start(host)?;
    lab.form_cluster()?;
    for words in [
        &["network", "create", "app", "--subnet", "10.77.0.0/24", "--subnet", "fd77::/64"][..],
        &["network", "create", "back", "--internal", "--subnet", "10.78.0.0/24"],
    ] {
        host.overlayd(words)?.ok()?;
    }
    one.has_network("app")?;
    one.has_network("back")?;

    let given = ["--ip", "10.77.0.9", "--ip6", "fd77::9", "--mac-address", "02:42:00:00:00:09"];
    let run = ["run", "-d", "--network", "app", "--name", "one"];
    one.docker(&[&run[..], &given, &["image", "sleep", "600"]].concat())?;
    one.docker(&["restart", "--time", "0", "one"])?;
    let links = one.docker(&["exec", "one", "ip", "addr", "show"])?;
    for word in ["10.77.0.9/24", "fd77::9/64", "02:42:00:00:00:09", "eth0"] {
        ensure!(links.contains(word), "no {word}: {links}");
    }
    ensure!(!links.contains("eth1"), "Docker adds a bridge of its own: {links}");
    let routes = one.docker(&["exec", "one", "ip", "route"])?;
    ensure!(routes.contains("default via 10.77.0.1"), "{routes}");

    let taken = ["run", "--rm", "--network", "app", "--ip", "10.77.0.9", "image", "true"];
    host.expect_endpoint("app/one")?;
    let refusal = one.refusal(&taken)?;
    ensure!(refusal.contains("10.77.0.9 is in use on network app by one"), "{refusal}");
    let routes = one.docker(&["run", "--rm", "--network", "back", "image", "ip", "route"])?;
    ensure!(!routes.contains("default"), "a way out of an internal network: {routes}");

    one.docker(&["network", "connect", "--alias", "other", "back", "one"])?;
    eventually("the alias is an alias", TIMEOUT, || {
        let endpoint = host.json(&["endpoint", "inspect", "back/one"])?;
        let aliases = endpoint["aliases"].as_array().context("a list")?;
        ensure!(aliases.iter().any(|alias| alias == "other"), "{endpoint}");
        Ok(())
    })?;
    one.docker(&["rename", "one", "uno"])?;
    host.expect_endpoint("back/uno")?;
    let renamed = host.json(&["endpoint", "inspect", "back/uno"])?["aliases"].to_string();
    ensure!(!renamed.contains("one") && renamed.contains("other"), "{renamed}");
    one.docker(&["rename", "uno", "one"])?;
    one.docker(&["network", "disconnect", "back", "one"])?;
    eventually("it is off the other network", TIMEOUT, || {
        let left = host.list(&["endpoint", "ls"])?;
        ensure!(left.len() == 1, "{left:?}");
        Ok(())
    })?;

    // Attach a container without a network, by container name.
    one.docker(&["run", "-d", "--network", "none", "--name", "lone", "image", "sleep", "600"])?;
    let mut attach = host.command(binary()?);
    attach.args(["attach", "--network", "app", "--container", "lone"]);
    attach.env("DOCKER_HOST", format!("unix://{}", one.at("docker.sock"))).env("PATH", "/usr/bin");
    host.spawn_command(attach)?.wait(TIMEOUT)?.ok()?;
    let link = one.docker(&["exec", "lone", "ip", "addr", "show", "eth0"])?;
    ensure!(link.contains("inet 10.77.0."), "{link}");
    one.docker(&["rm", "--force", "lone"])?;
    eventually_equals("it goes with its container", TIMEOUT, ["one"], || names(host))?;

    // Docker 20.10 first assigns an IPv6 address, and this sysctl then removes the address.
    let no_ipv6 = ["--sysctl", "net.ipv6.conf.all.disable_ipv6=1", "--name", "four"];
    one.docker(&[&run[..4], &no_ipv6, &["image", "sleep", "600"]].concat())?;
    host.expect_endpoint("app/four")?;
    eventually("it has an A record and no AAAA record", TIMEOUT, || {
        let records = one.docker(&["exec", "one", "nslookup", "four."])?;
        ensure!(records.contains("10.77.0.") && !records.contains("fd77:"), "{records}");
        Ok(())
    })?;
    let records = one.docker(&["exec", "four", "nslookup", "one."])?;
    ensure!(records.contains("fd77::9"), "{records}");
    one.docker(&["rm", "--force", "four"])?;

    // Leaving a swarm must not affect overlayd's networks.
    one.docker(&["swarm", "init", "--advertise-addr", &host.address()])?;
    one.docker(&["run", "--rm", "--network", "app", "image", "true"])?;
    one.docker(&["swarm", "leave", "--force"])?;
    let links = one.docker(&["exec", "one", "ip", "addr", "show"])?;
    ensure!(links.contains("10.77.0.9/24"), "{links}");
    Ok(())
}

fn ports(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start(host)?;
    lab.form_cluster()?;
    for network in ["app", "back"] {
        host.overlayd(&["network", "create", network])?.ok()?;
        one.has_network(network)?;
    }
    let asked = |port: &str| {
        let url = format!("http://{}:{port}/", host.address());
        lab.fabric().exec(&["curl", "-sS", "--max-time", "5", &url])
    };
    let serves = |port: &str| is_page(&asked(port)?);
    let run = |flags: &[&str]| {
        let web = ["image", "httpd", "-f", "-h", "/www"];
        one.docker(&[&["run", "-d", "--network", "app"], flags, &web].concat())
    };
    run(&["-p", "8080:80", "-p", "8090-8092:80", "--name", "web"])?;
    host.expect_endpoint("app/web")?;
    eventually("it serves", TIMEOUT, || serves("8080"))?;
    let ports = |name: &str| -> Result<Value> {
        Ok(host.json(&["endpoint", "inspect", name])?["ports"].clone())
    };
    let chosen = ports("app/web")?;
    ensure!(chosen[1]["published"] == 8090 && chosen[1]["target"] == 80, "{chosen}");

    // A port conflict on any network names the port's owner, and leaves no endpoint behind.
    for network in ["app", "back"] {
        let second = ["run", "--rm", "--network", network, "-p", "8080:80", "image", "true"];
        let refusal = one.refusal(&second)?;
        ensure!(refusal.contains("port 8080/tcp is taken by endpoint app/web"), "{refusal}");
    }
    eventually_equals("only one is there", TIMEOUT, ["web"], || names(host))?;

    // With `-P` each port that an image exposes gets a free one.
    run(&["-P", "--expose", "80", "--name", "any"])?;
    host.expect_endpoint("app/any")?;
    let free = ports("app/any")?[0]["published"].as_u64().context("a port")?;
    ensure!((30_000..=32_767).contains(&free), "{free}");
    eventually("it serves there", TIMEOUT, || serves(&free.to_string()))?;

    // Ports stay published when the container joins more networks, including Docker's bridge.
    for network in ["back", "bridge"] {
        one.docker(&["network", "connect", network, "web"])?;
    }
    serves("8080")?;
    one.docker(&["network", "disconnect", "app", "web"])?;
    eventually("another network has them", TIMEOUT, || serves("8080"))?;
    one.docker(&["rm", "--force", "web", "any"])?;
    no_endpoints(host)?;
    eventually("the port is free", TIMEOUT, || {
        let refused = asked("8080").err().context("somebody answers")?.to_string();
        // curl's error 7 means that the connection was refused.
        ensure!(refused.contains("(7)"), "{refused}");
        host.overlayd(&["verify"])?.ok()
    })
    .map(drop)
}

fn is_page(page: &str) -> Result<()> {
    ensure!(page == "hello from h1\n", "{page}");
    Ok(())
}

fn agent_dead_and_back(lab: &Lab) -> Result<()> {
    let one = Engine::start(lab.host(1))?;
    let two = Engine::start(lab.host(2))?;
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    one.has_network("app")?;
    two.has_network("app")?;
    let web = ["run", "-d", "--network", "app", "--name", "web", "image"];
    two.docker(&[&web[..], &["httpd", "-f", "-h", "/www"]].concat())?;
    let run = ["run", "-d", "--network", "app", "image", "sleep", "600", "--name"];
    for name in ["stays", "goes"] {
        one.docker(&[&run[..4], &["--name", name], &run[4..7]].concat())?;
        lab.host(1).expect_endpoint(&format!("app/{name}"))?;
    }
    lab.host(1).expect_endpoint("app/web")?;

    lab.host(1).kill_agent()?;
    let curl = ["exec", "stays", "curl", "-sS", "--max-time", "10", "http://web/"];
    ensure!(one.docker(&curl)? == "hello from h2");
    let refusal = one.refusal(&["run", "--rm", "--network", "app", "image", "true"])?;
    ensure!(refusal.contains("agent is not running"), "{refusal}");
    one.docker(&["rm", "--force", "goes"])?;
    // Docker blocks and retries for 15 s on each call to a plugin that does not respond.
    let log = one.log();
    ensure!(!log.contains("Unable to connect to plugin"), "{log}");

    lab.host(1).start_agent(&[])?;
    eventually("what went is gone, what stays is there", TIMEOUT, || {
        let left = names(lab.host(2))?;
        ensure!(left == ["stays", "web"], "{left:?}");
        Ok(())
    })?;
    ensure!(one.docker(&curl)? == "hello from h2");
    lab.host(1).expect_no_drift(TIMEOUT)?;
    ensure!(one.fetch("app", "http://web/")? == "hello from h2");
    Ok(())
}

fn daemon_restart(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let one = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    one.has_network("app")?;
    let run = ["run", "-d", "--init=false", "--stop-signal", "KILL", "--network", "app"];
    let web = ["--restart", "always", "--name", "web", "image", "httpd", "-f", "-h", "/www"];
    one.docker(&[&run[..], &web].concat())?;
    host.expect_endpoint("app/web")?;
    one.stop()?;
    no_endpoints(host)?;
    one.daemon()?;
    host.expect_endpoint("app/web")?;
    let client = host.run("app", "client", &["sleep", "600"])?;
    let serves = || {
        eventually("it serves", TIMEOUT, || {
            ensure!(client.curl("http://web/")?.contains("hello from h1"));
            Ok(())
        })
    };
    serves()?;

    // Docker starts before the agent. It tries to start the container only once.
    host.kill_agent()?;
    one.stop()?;
    fs::write(one.at("daemon.json"), r#"{"live-restore": true}"#)?;
    one.daemon()?;
    let dead = one.docker(&["inspect", "-f", "{{.State.Status}} {{.State.Error}}", "web"])?;
    ensure!(dead.starts_with("exited") && dead.contains("agent is not running"), "{dead}");
    host.start_agent(&[])?;
    serves()?;

    let endpoint = host.json(&["endpoint", "inspect", "app/web"])?;
    one.kill()?;
    serves()?;
    host.expect_problem("docker_unreachable", true)?;
    one.daemon()?;
    host.expect_problem("docker_unreachable", false)?;
    one.docker(&["exec", "web", "true"])?;
    serves()?;
    let same = host.json(&["endpoint", "inspect", "app/web"])?;
    ensure!(same["id"] == endpoint["id"], "{same}");
    drop(client);
    one.docker(&["rm", "--force", "web"])?;
    no_endpoints(host)
}

/// Waits until `host` knows the current endpoint of this name on `owner`, rather than an earlier
/// endpoint of the same name.
pub(crate) fn learns(host: &Host, owner: &Host, name: &str) -> Result<()> {
    eventually(&format!("{} has the current {name}", host.name()), TIMEOUT, || {
        let inspect = ["endpoint", "inspect", name];
        let (current, known) = (owner.json(&inspect)?, host.json(&inspect)?);
        ensure!(known["id"] == current["id"], "{known}");
        Ok(())
    })
}

pub(crate) fn no_endpoints(host: &Host) -> Result<()> {
    eventually_empty("no endpoint is left", TIMEOUT, || names(host))
}

fn names(host: &Host) -> Result<Vec<String>> {
    let endpoints: Vec<Value> = host.list(&["endpoint", "ls"])?;
    let name = |endpoint: &Value| endpoint["name"].as_str().map(str::to_owned);
    Ok(endpoints.iter().filter_map(name).collect())
}

/// The timeout for Docker, which is slow to start and to stop containers.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
