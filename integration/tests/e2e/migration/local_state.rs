//! A host's local state: running endpoints across an upgrade and a rollback, and a damaged file.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, Release, Scenario, eventually, eventually_empty};
use serde_json::Value;

use super::checks::{TIMEOUT, fetch, notices, resolve};
use crate::names::SERVER;

pub(super) fn scenarios() -> Vec<Scenario> {
    let with_docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("migration::running_endpoints_are_adopted", 2, running_endpoints)
            .needs(&with_docker)
            .needs_release(Release::Previous),
        Scenario::new("migration::the_previous_release_reads_local_state", 1, rollback)
            .needs_release(Release::Previous),
        Scenario::new("migration::damaged_local_state_is_never_silent", 1, damaged_local_state)
            .full_tier(),
    ]
}

/// The previous release attaches an endpoint of each kind, and its agents and keepers stop.
fn running_endpoints(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let engine = Engine::start(h1)?;
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    lab.converged()?;
    engine.has_network("app")?;
    let web = h1.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let docker_run = ["run", "-d", "--network", "app", "--name", "box", "-p", "8081:80", "image"];
    engine.docker(&[&docker_run[..], &["httpd", "-f", "-h", "/www"]].concat())?;
    let client = h2.run("app", "client", &["sleep", "infinity"])?;
    let cni = lab.namespace("cni")?;
    let plugin = h2.home().join("overlayd-cni");
    symlink(Release::Previous.binary()?, &plugin)?;
    let call_cni = |command: &str| {
        let config = r#"{"cniVersion":"1.1.0","name":"app","type":"overlayd-cni","network":"app"}"#;
        let script = format!(
            "echo '{config}' | CNI_COMMAND={command} CNI_CONTAINERID=pod CNI_IFNAME=eth0 CNI_PATH=. CNI_NETNS={} ./overlayd-cni",
            cni.path().display()
        );
        h2.exec(&["sh", "-c", &script])
    };
    call_cni("ADD")?;
    let everything_works = || {
        eventually("names and ports work", TIMEOUT, || {
            for name in ["web", "box"] {
                client.curl(&format!("http://{name}/"))?;
                fetch(&cni, &resolve(&cni, name)?)?;
            }
            engine.docker(&["exec", "box", "curl", "-fsS", "-m", "2", "http://web/"])?;
            web.resolve("pod", 4)?;
            fetch(lab.fabric(), &format!("{}:8080", h1.address()))?;
            fetch(lab.fabric(), &format!("{}:8081", h1.address()))
        })
    };
    // An interface that was created again has another index.
    let interfaces = || -> Result<[String; 3]> {
        let show = ["ip", "-o", "link", "show", "eth0"];
        let in_box = engine.docker(&[&["exec", "box"], &show[..]].concat())?;
        Ok([web.exec(&show)?, cni.exec(&show)?, in_box])
    };
    everything_works()?;
    let before = interfaces()?;

    for host in lab.hosts() {
        host.stop_agent()?;
        host.kill_keeper()?;
        host.install(None);
    }
    lab.hosts().iter().try_for_each(|host| host.start_agent(&[]))?;
    lab.all_alive()?;
    lab.converged()?;
    everything_works()?;
    ensure!(interfaces()? == before, "interfaces were replaced: {before:?}");
    for host in lab.hosts() {
        host.expect_no_drift(TIMEOUT)?;
    }

    // Each adopted endpoint can also be removed.
    fs::remove_file(&plugin)?;
    symlink(integration::binary()?, &plugin)?;
    call_cni("DEL")?;
    engine.docker(&["rm", "--force", "box"])?;
    drop((web, client));
    eventually_empty("no endpoint is left", TIMEOUT, || h1.list(&["endpoint", "ls"]))
}

fn rollback(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    // Create the cluster with the released build, so that it can read the records after the
    // rollback.
    host.install(Some(Release::Previous));
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    host.switch_to(None)?;
    let web = host.run_with("app", "web", &["--dns", "192.0.2.53"], &["sleep", "infinity"])?;
    host.switch_to(Some(Release::Previous))?;
    let endpoints = host.list(&["endpoint", "ls"])?;
    ensure!(endpoints.len() == 1 && endpoints[0]["pid"] == web.pid(), "{endpoints:?}");
    Ok(())
}

fn damaged_local_state(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let web = host.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let page = || fetch(lab.fabric(), &format!("{}:8080", host.address()));
    eventually("the port is published", TIMEOUT, page)?;
    host.stop_agent()?;
    let local = host.data_dir().join("local");
    fs::write(&local, "")?;

    let advice = format!("mv {0} {0}.damaged", local.display());
    host.spawn_agent(&[])?.wait(TIMEOUT)?.explains(1, &["is damaged", &advice])?;
    page().context("the refusal interrupted traffic")?;

    host.exec(&["sh", "-c", &advice])?;
    host.start_agent(&[])?;
    let lost = || -> Result<Option<Value>> {
        let status = host.json(&["status"])?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        Ok(problems.find(|problem| problem["code"] == "endpoints_lost").cloned())
    };
    let problem = lost()?.context("status does not report the disconnected endpoint")?;
    ensure!(problem["message"].as_str().is_some_and(|text| text.ends_with("app/web")), "{problem}");
    ensure!(notices(host)?.contains("local.damaged"), "status does not name the damaged file");
    drop(web);
    let _web = host.run("app", "web", &["sleep", "infinity"])?;
    ensure!(lost()?.is_none(), "the problem outlasts the endpoint's restart");
    Ok(())
}
