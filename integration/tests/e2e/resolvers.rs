//! Coexistence with other resolvers (a sandbox's, an engine's, the host's split DNS), and hosts
//! without IPv6.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{
    Engine, Feature, Job, Lab, Scenario, binary, echo, eventually, eventually_equals,
};

use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("resolvers::a_sandbox_may_have_a_name_server_of_its_own", 1, own_server),
        Scenario::new("resolvers::an_attached_container_has_both_kinds_of_names", 1, both_kinds)
            .needs(&docker),
        Scenario::new("resolvers::a_host_without_ipv6_goes_on_with_ipv4", 2, without_ipv6),
    ]
}

fn own_server(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let web = host.run("app", "web", &["sleep", "600"])?;

    // A program binds port 53 on all addresses, both in a new sandbox and in one that is attached
    // later.
    let mut started = host.run("app", "dns", &echo("dns", &["53"]))?;
    started.job().until("that it listens", TIMEOUT, ready)?;
    let found = started.resolve("web", 4)?;
    ensure!(found == [web.v4()], "{found:?}");

    let later = lab.namespace("later")?;
    later.ip(&["link", "set", "lo", "up"])?;
    let (program, words) = ("python3", echo("dns", &["53"]));
    let mut command = later.command(program);
    command.args(&words[1..]);
    let mut server = Job::start(command, &host.jobs())?;
    server.until("that it listens", TIMEOUT, ready)?;
    let path = later.path().to_string_lossy().into_owned();
    host.overlayd(&["attach", "--network", "app", "--name", "later", "--netns", &path])?.ok()?;
    for transport in ["+notcp", "+tcp"] {
        let ask = ["dig", "+short", "+tries=1", "+time=5", transport, "@127.0.0.11", "web"];
        let found = eventually("it has names", TIMEOUT, || {
            let found = later.exec(&ask)?;
            ensure!(!found.trim().is_empty(), "no answer");
            Ok(found)
        })?;
        ensure!(found.trim() == web.v4(), "{found}");
    }
    ensure!(server.is_running()?, "its own server has ended");

    // The sandbox inherits the host's search domains. Cluster names take precedence.
    let file = host.home().join("resolv.conf");
    fs::write(&file, "search corp.example\nnameserver 192.0.2.1\noptions ndots:3 timeout:1\n")?;
    let script = format!(
        "mount --bind {} /etc/resolv.conf && exec {} run --network app -- cat /etc/resolv.conf",
        file.display(),
        binary()?.display(),
    );
    let said = host.exec(&["unshare", "--mount", "sh", "-c", &script])?;
    let expected = "nameserver 127.0.0.11\nsearch corp.example\noptions ndots:0 timeout:1\n";
    ensure!(said == expected, "{said}");
    Ok(())
}

fn both_kinds(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let _web = host.run("app", "web", SERVER)?;
    engine.docker(&["network", "create", "own"])?;
    let run = ["run", "-d", "--network", "own", "--name"];
    engine.docker(&[&run[..], &["local", "image", "httpd", "-f", "-h", "/www"]].concat())?;
    engine.docker(&[&run[..], &["lone", "image", "sleep", "600"]].concat())?;
    let mut attach = host.command(binary()?);
    attach.args(["attach", "-q", "--network", "app", "--container", "lone"]);
    attach.env("DOCKER_HOST", format!("unix://{}", engine.at("docker.sock")));
    host.spawn_command(attach)?.wait(TIMEOUT)?.ok()?;
    for name in ["web", "local"] {
        let url = format!("http://{name}/");
        eventually(&format!("it knows {name}"), TIMEOUT, || {
            let fetch = ["exec", "lone", "curl", "-sS", "--max-time", "5", &url];
            let page = engine.docker(&fetch)?;
            ensure!(page == "hello from h1", "{page}");
            Ok(())
        })?;
    }
    Ok(())
}

fn without_ipv6(lab: &Lab) -> Result<()> {
    let host = lab.host(2);
    for of in ["all", "default"] {
        let switch = format!("echo 1 > /proc/sys/net/ipv6/conf/{of}/disable_ipv6");
        host.exec(&["sh", "-c", &switch])?;
    }
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    lab.host(1).expect_network("app")?;
    let there = lab.host(1).run("app", "there", SERVER)?;
    let here = host.run_with("app", "here", &["-p", "8080:80"], SERVER)?;
    eventually_equals("it reaches the other host", TIMEOUT, "hello from h1\n", || {
        here.curl(&format!("http://{}/", there.v4()))
    })?;
    there.ping(here.v4())?;
    here.ping(lab.outside())?;
    let published = format!("http://{}:8080/", host.address());
    eventually("its published port is served", TIMEOUT, || {
        lab.fabric().exec(&["curl", "-sS", "-f", "-m", "2", &published])
    })?;
    lab.converged()?;
    let status = host.overlayd(&["status", "--local"])?.ok()?;
    ensure!(status.contains("IPv6 is disabled on this host"), "{status}");
    ensure!(!status.contains("problems:"), "{status}");
    Ok(())
}

fn ready(said: &str) -> Option<()> {
    said.lines().any(|line| line == "ready").then_some(()) // must not match "already in use"
}

const TIMEOUT: Duration = Duration::from_secs(20);
