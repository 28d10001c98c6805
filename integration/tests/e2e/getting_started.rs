//! Runs the commands of the guides "first cluster" and "deploy a stack" as printed, on two hosts
//! with Docker and sshd.
//!
//! The text before a code block, or a comment after a command, says which hosts run it. The images
//! are local stand-ins.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, bail, ensure};
use integration::{Engine, Feature, Lab, Scenario, Sshd, binary, eventually, fetch_compose};

use crate::docker::PATIENCE;

const PAGES: [&str; 2] = [
    include_str!("../../../docs/guides/first-cluster.md"),
    include_str!("../../../docs/guides/deploy-a-stack.md"),
];
const TOKEN_PLACEHOLDER: &str = "OVL1-...";

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker, Feature::Ssh]].concat();
    vec![
        Scenario::new("getting_started::every_command_works_as_written", 2, follow).needs(&needs),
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

fn follow(lab: &Lab) -> Result<()> {
    let engines = [Engine::start(lab.host(1))?, Engine::start(lab.host(2))?];
    fetch_compose(lab)?;
    for engine in &engines {
        install(engine)?;
    }
    let _servers = [Sshd::start(lab, lab.host(1))?, Sshd::start(lab, lab.host(2))?];
    let steps = PAGES.concat();
    let (mut token, mut responses) = (None, Vec::new());
    let parts: Vec<&str> = steps.split("```").collect();
    for part in parts.chunks_exact(2) {
        let (text, (language, block)) = (part[0], part[1].split_once('\n').context("a block")?);
        if language == "yaml" {
            fs::write(lab.host(1).home().join("compose.yaml"), block)?;
            continue;
        }
        ensure!(language == "sh", "cannot run a block of {language:?}");
        for line in block.lines() {
            let hosts = hosts_of(line).or_else(|| hosts_of(text));
            let hosts = hosts.with_context(|| format!("the guide names no host for: {line}"))?;
            let line = line.replace(TOKEN_PLACEHOLDER, token.as_deref().unwrap_or_default());
            for engine in hosts.iter().map(|number| &engines[number - 1]) {
                if line.contains("curl") {
                    // A backend serves once its health check has passed.
                    responses.push(eventually(&line, PATIENCE, || shell(engine, &line))?);
                } else {
                    let output = shell(engine, &line).with_context(|| line.clone())?;
                    let mut words = output.split_whitespace().map(str::to_owned);
                    token = token.or_else(|| words.find(|word| word.starts_with("OVL1-")));
                }
            }
        }
        networks_are_in_docker(&engines)?;
    }

    let [by_name, published @ ..] = &responses[..] else { bail!("the pages request nothing") };
    ensure!(by_name.trim() == "hello from h1", "{by_name}");
    ensure!(published.len() == 2, "{published:?}");
    ensure!(published.iter().all(|page| page.starts_with("hello from h")), "{published:?}");
    let joined = lab.host(1).json(&["node", "inspect", "h2"])?;
    ensure!(joined["role"] == "manager", "the first token is the managers': {joined}");
    eventually("the clean-up has finished", PATIENCE, || {
        for left in [lab.host(1).list(&["network", "ls"])?, lab.host(1).list(&["service", "ls"])?] {
            ensure!(left.is_empty(), "the clean-up leaves {left:?}");
        }
        Ok(())
    })
}

/// Finds the last phrase in `text` that names hosts, such as "on host 1", and returns those hosts.
fn hosts_of(text: &str) -> Option<&'static [usize]> {
    let phrases: [(&str, &[usize]); 5] = [
        ("on host 1", &[1]),
        ("on host 2", &[2]),
        ("on either host", &[2]),
        ("on each host", &[1, 2]),
        ("on both hosts", &[1, 2]),
    ];
    let text = text.to_lowercase().replace('\n', " ");
    let found = phrases.iter().filter_map(|(phrase, hosts)| Some((text.rfind(phrase)?, *hosts)));
    found.max().map(|(_, hosts)| hosts)
}

/// Starts the agent, puts `overlayd` and `docker` in `PATH`, and imports the two images that the
/// pages name.
fn install(engine: &Engine<'_>) -> Result<()> {
    engine.host.start_agent(&[])?;
    engine.install_client()?;
    symlink(binary()?, engine.host.programs().join("overlayd"))?;
    let import = format!("tar -C {} -c . | docker import", engine.at("root"));
    let server = r#"-c 'CMD ["sh", "-c", "trap exit TERM; httpd -f -h /www & wait"]'"#;
    shell(engine, &format!("{import} {server} - nginx"))?;
    shell(engine, &format!(r#"{import} -c 'ENTRYPOINT ["curl"]' - curlimages/curl"#)).map(drop)
}

/// Runs a command line in the host's home directory, and returns stdout followed by stderr.
fn shell(engine: &Engine<'_>, line: &str) -> Result<String> {
    let mut command = engine.host.command("sh");
    command.args(["-c", line]);
    let finished = engine.host.spawn_command(command)?.wait(PATIENCE)?;
    ensure!(finished.code == 0, "{finished:?}");
    Ok(finished.stdout + &finished.stderr)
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
