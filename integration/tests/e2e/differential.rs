//! Generates Compose projects, and compares what `overlayd apply` sends to the agent with
//! `docker compose config`.
//!
//! `OVERLAYD_COMPOSE_SEED` is the first project's seed, and `OVERLAYD_COMPOSE_PROJECTS` the number
//! of projects. `OVERLAYD_COMPOSE_BINARY` names a Compose binary to use instead of Debian's.

mod facts;
mod generate;

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use integration::{COMPOSE, Feature, Host, Lab, Scenario, binary};
use serde_json::Value;

use generate::Project;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("differential::generated_projects_match_compose", 1, compare_all)
            .full_tier()
            .needs(&needs),
    ]
}

fn compare_all(lab: &Lab) -> Result<()> {
    let number = |name: &str, default: u64| {
        env::var(name).map_or(Ok(default), |text| text.parse()).with_context(|| name.to_owned())
    };
    let first = number("OVERLAYD_COMPOSE_SEED", 1)?;
    let count = number("OVERLAYD_COMPOSE_PROJECTS", 40)?;
    let compose = env::var("OVERLAYD_COMPOSE_BINARY").unwrap_or_else(|_| COMPOSE.to_owned());
    // The first call may download Compose, which the lab's hosts cannot do.
    let version = Command::new(&compose).arg("version").output().context(compose.clone())?;
    ensure!(version.status.success(), "{compose}: {}", String::from_utf8_lossy(&version.stderr));
    let version = String::from_utf8_lossy(&version.stdout);

    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", generate::EXTERNAL_NETWORK])?.ok()?;
    let proxy = Proxy::start(lab.directory().join("proxy.sock"), host.run_dir().join("api.sock"))?;
    for seed in (0..count).map(|offset| first.wrapping_add(offset)) {
        let project = generate::project(seed);
        let directory = lab.directory().join(seed.to_string()).join(project.directory);
        compare(host, &proxy, &compose, &project, &directory).with_context(|| {
            format!("{project}\nOVERLAYD_COMPOSE_SEED={seed} with {}", version.trim())
        })?;
    }
    Ok(())
}

fn compare(
    host: &Host,
    proxy: &Proxy,
    compose: &str,
    project: &Project,
    directory: &Path,
) -> Result<()> {
    for (name, text) in &project.files {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap_or(directory))?;
        fs::write(path, text)?;
    }
    let start = |mut command: Command| {
        command.current_dir(directory).envs(project.environment.iter().cloned());
        host.spawn_command(command)
    };
    let (mut theirs, mut ours) = (host.command(compose), host.command(binary()?));
    theirs.args(&project.arguments).args(["config", "--format", "json"]);
    ours.args(["apply", "--dry-run"])
        .args(&project.arguments)
        .env("OVERLAYD_SOCKET", &proxy.socket);
    let (theirs, ours) = (start(theirs)?, start(ours)?);
    let theirs = theirs.wait(DEADLINE)?.ok().context("Compose rejects the generated project")?;
    ours.wait(DEADLINE)?.ok().context("overlayd rejects a project that Compose accepts")?;

    let theirs = facts::of_compose(&serde_json::from_str(&theirs)?);
    let ours = facts::of_request(&proxy.apply_request()?);
    let only = |who: &str, own: &BTreeSet<String>, other: &BTreeSet<String>| -> String {
        own.difference(other).map(|fact| format!("\n  only {who}: {fact}")).collect()
    };
    let differences = only("Compose", &theirs, &ours) + &only("overlayd", &ours, &theirs);
    ensure!(differences.is_empty(), "the models differ:{differences}");
    Ok(())
}

/// Forwards a socket to the agent's, and records what each client sends.
struct Proxy {
    socket: PathBuf,
    sent: Receiver<Vec<u8>>,
}

impl Proxy {
    fn start(socket: PathBuf, agent: PathBuf) -> Result<Self> {
        let listener = UnixListener::bind(&socket)?;
        let (sender, sent) = mpsc::channel();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (agent, sender) = (agent.clone(), sender.clone());
                // A failure here fails the client, which the test reports.
                thread::spawn(move || forward(client, &agent, &sender));
            }
        });
        Ok(Self { socket, sent })
    }

    /// The body of the next request to apply a stack.
    fn apply_request(&self) -> Result<Value> {
        loop {
            let sent = String::from_utf8(self.sent.recv_timeout(DEADLINE)?)?;
            let Some((_, request)) = sent.split_once("POST /v1/apply ") else { continue };
            let (_, body) = request.split_once("\r\n\r\n").context("a request without a body")?;
            let mut values = serde_json::Deserializer::from_str(body).into_iter();
            return Ok(values.next().context("an empty body")??);
        }
    }
}

fn forward(mut client: UnixStream, agent: &Path, sender: &Sender<Vec<u8>>) -> io::Result<()> {
    let mut agent = UnixStream::connect(agent)?;
    let (mut from, mut to) = (agent.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut from, &mut to));
    let (mut sent, mut buffer) = (Vec::new(), [0; 8192]);
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        agent.write_all(&buffer[..length])?;
        sent.extend(&buffer[..length]);
    }
    sender.send(sent).map_err(io::Error::other)?;
    agent.shutdown(Shutdown::Both)
}

const DEADLINE: Duration = Duration::from_secs(30);
