//! Runs the terminal sessions of the guides as printed, on two hosts with Docker and sshd.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use integration::recipes::read_guide;
use integration::{
    Engine, Feature, Finished, Lab, Scenario, Sshd, binary, eventually, fetch_compose,
};

use crate::docker::TIMEOUT;
use crate::paths::wire::expect_wire;
use crate::transcript::{IMPORT_IMAGES, steps};

/// Causes the faults that the guides diagnose.
const FAULTS: &str = "On host 2:
```console
$ docker run -d --network app --name db nginx
$ docker run -d --network app --name cache nginx redis-server -c /etc/loopback.conf
```
On host 1:
```console
$ docker run -d --network app --name web nginx
$ docker run -d --network app --name cron nginx sh -c 'until curl -m1 db:5432; do busybox sleep 1; done'
$ overlayd policy allow web cache --network app
$ overlayd node drain h2
```";
const TOKEN_PLACEHOLDER: &str = "OVL1-...";

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker, Feature::Ssh]].concat();
    vec![
        Scenario::new("getting_started::every_command_works_as_written", 2, first_steps)
            .full_tier()
            .needs(&needs),
        Scenario::new("getting_started::a_stack_is_deployed_and_operated", 2, daily_work)
            .needs(&needs)
            .full_tier(),
        Scenario::new("getting_started::faults_are_diagnosed_as_shown", 2, diagnosis)
            .needs(&needs)
            .full_tier(),
        Scenario::new("getting_started::docker_has_a_network_when_the_command_returns", 1, script)
            .needs(&needs),
    ]
}

/// A `docker` command works directly after an `overlayd` command, as in a script without pauses.
fn script(lab: &Lab) -> Result<()> {
    let engine = Engine::start(lab.host(1))?;
    install(&engine)?;
    fs::write(engine.host.home().join("compose.yaml"), "services: {web: {image: nginx}}")?;
    shell(&engine, "overlayd init")?;
    for n in 0..3 {
        shell(&engine, &format!("overlayd network create n{n} && docker network inspect n{n}"))?;
        shell(
            &engine,
            &format!(
                "overlayd apply -f compose.yaml -p p{n} && docker network inspect p{n}_default"
            ),
        )?;
    }
    Ok(())
}

fn first_steps(lab: &Lab) -> Result<()> {
    follow_guides(lab, &["first-cluster.md", "deploy-a-compose-project.md"])?;
    expect_wire(lab, "HTTP/1.", false)?;
    nothing_is_left(lab)
}

fn daily_work(lab: &Lab) -> Result<()> {
    let guides = [
        "install.md",
        "first-cluster.md",
        "deploy-a-stack.md",
        "monitor.md",
        "reboot-and-replace-hosts.md",
        "upgrade.md",
        "back-up-and-restore.md",
        "operate-a-stack.md",
    ];
    follow_guides(lab, &guides)?;
    nothing_is_left(lab)
}

fn diagnosis(lab: &Lab) -> Result<()> {
    let first_cluster = read_guide("first-cluster.md")?;
    let security = read_guide("secure-a-network.md")?;
    let troubleshoot = read_guide("troubleshoot.md")?;
    let (cluster, _) = first_cluster.split_once("## Check the cluster").context("no heading")?;
    let (secure, debug) = security.split_once("## Debug a policy").context("no heading")?;
    follow(lab, &[cluster, secure, FAULTS, debug, &troubleshoot])
}

fn follow_guides(lab: &Lab, names: &[&str]) -> Result<()> {
    let pages = names.iter().copied().map(read_guide).collect::<Result<Vec<_>>>()?;
    follow(lab, &Vec::from_iter(pages.iter().map(String::as_str)))
}

fn follow(lab: &Lab, pages: &[&str]) -> Result<()> {
    let engines = [Engine::start(lab.host(1))?, Engine::start(lab.host(2))?];
    fetch_compose(lab)?;
    for engine in &engines {
        install(engine)?;
        shell(engine, IMPORT_IMAGES)?;
    }
    let _servers = [Sshd::start(lab, lab.host(1))?, Sshd::start(lab, lab.host(2))?];
    let mut token = String::new();
    for page in pages {
        for step in steps(page)? {
            let line = step.command.replace(TOKEN_PLACEHOLDER, &token);
            let output = step.run(|| execute(&engines[step.host - 1], &line))?;
            if let Some(first) = output.split_whitespace().find(|word| word.starts_with("OVL1-")) {
                token = first.to_owned();
            }
            if line.contains("network create") {
                networks_are_in_docker(&engines)?;
            }
        }
    }
    Ok(())
}

fn nothing_is_left(lab: &Lab) -> Result<()> {
    eventually("the clean-up has finished", TIMEOUT, || {
        for left in [lab.host(1).list(&["network", "ls"])?, lab.host(1).list(&["service", "ls"])?] {
            ensure!(left.is_empty(), "the clean-up leaves {left:?}");
        }
        Ok(())
    })
}

/// Starts the agent, and puts `overlayd` and `docker` in `PATH`.
fn install(engine: &Engine<'_>) -> Result<()> {
    engine.host.start_agent(&[])?;
    engine.install_client()?;
    symlink(binary()?, engine.host.programs().join("overlayd"))?;
    Ok(())
}

/// Runs a command line in the host's home directory.
fn execute(engine: &Engine<'_>, line: &str) -> Result<Finished> {
    let mut command = engine.host.command("sh");
    command.args(["-c", line]);
    engine.host.spawn_command(command)?.wait(TIMEOUT)
}

/// Runs a command line that must succeed.
fn shell(engine: &Engine<'_>, line: &str) -> Result<String> {
    execute(engine, line)?.ok()
}

/// Waits until new networks reach both Docker daemons, as they would while a user reads the next
/// step.
fn networks_are_in_docker(engines: &[Engine<'_>]) -> Result<()> {
    for network in engines[0].host.list(&["network", "ls"])? {
        let name = network["name"].as_str().context("a name")?;
        // The temporary networks of `overlayd test` are hidden from Docker.
        if network["state"] == "active" && !name.starts_with("overlayd-test") {
            engines.iter().try_for_each(|engine| engine.has_network(name))?;
        }
    }
    Ok(())
}
