//! What the demo shows, step by step.

use std::convert::Infallible;
use std::fs;
use std::path::Path;

use agent::recovery::{self, RecoveryKey};
use anyhow::Context;
use api::client::Client;
use api::error::Failure;
use api::types::{
    ApproveRequest, InitAnswer, InitRequest, JoinProgress, JoinRequest, NetworkRequest,
};
use tokio::time::{Instant, sleep};

use super::Fabric;
use super::directory;
use super::fabric;
use super::host::{DEADLINE, Host, POLL};
use super::progress::step;
use crate::cluster::node;
use crate::networks::{endpoint, network};
use crate::terminal::output::Io;

/// The programs that the demo starts.
pub(super) fn check_programs() -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there = |program: &str| {
        std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
    };
    let missing: Vec<_> = PROGRAMS.into_iter().filter(|(program, _)| !is_there(program)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let programs: Vec<_> = missing.iter().map(|(program, _)| *program).collect();
    let packages: Vec<_> = missing.iter().map(|(_, package)| *package).collect();
    Err(Failure::new("the demo lacks programs")
        .because_of(format!("not in PATH: {}", programs.join(", ")))
        .hint(format!("apt install {}", packages.join(" ")))
        .into())
}

/// Builds everything, says what stands, and stays. The place must be taken, and is for the caller to remove.
pub(super) async fn show(count: u8, io: &mut Io<'_>) -> anyhow::Result<Infallible> {
    let what = format!("{count} hosts, as network namespaces joined by a bridge");
    step(io, &what, async { Fabric::build(count) }).await?;

    let started = Instant::now();
    let hosts = step(io, &format!("{count} agents answer"), start_agents(count)).await?;
    let (first, last) = (&hosts[0], hosts.last().expect("there are two at least"));

    let cluster = step(io, "h1 makes a cluster (overlayd init)", init(first)).await?;
    join_all(&hosts, &cluster, io).await?;

    let what = format!("{} creates networks app and db, and all hosts know them", last.name());
    step(io, &what, create_networks(&hosts)).await?;

    let what = format!("web runs on {}, api and store on h2", last.name());
    step(io, &what, start_workloads(&hosts)).await?;

    let what = format!("h1 asks http://web/ on {}", last.name());
    let page = step(
        io,
        &what,
        eventually(async || {
            first.run_once("app", &["curl", "-s", "-S", "--max-time", "2", "http://web/"]).await
        }),
    )
    .await?;
    let took = started.elapsed();
    step(io, "every host sees the others, and is in sync", settle(&hosts)).await?;
    io.explain(&format!(
        "\nThe first answer across hosts, {:.2} s after the agents were started: {page}\n",
        took.as_secs_f64()
    ))?;

    let text = standing(&first.client, last).await?;
    io.answer(&text)?;
    std::future::pending().await
}

async fn start_agents(count: u8) -> anyhow::Result<Vec<Host>> {
    let mut hosts: Vec<_> = (1..=count).map(Host::start).collect::<Result<_, _>>()?;
    for host in &mut hosts {
        host.answers().await?;
    }
    Ok(hosts)
}

async fn init(host: &Host) -> anyhow::Result<InitAnswer> {
    let key = RecoveryKey::generate()?;
    let saved = key.save(Path::new(directory::DIRECTORY))?;
    let request = InitRequest {
        name: Some("demo".into()),
        recovery: recovery::encode_public(&key.public()),
        ..InitRequest::default()
    };
    let answer = host.client.init(&request).await?;
    saved.name(&Path::new(directory::DIRECTORY).join(recovery::file_name(&answer.cluster.id)))?;
    Ok(answer)
}

/// One host joins as a manager by a token, the last one by approval, those between as workers by a token.
async fn join_all(hosts: &[Host], cluster: &InitAnswer, io: &mut Io<'_>) -> anyhow::Result<()> {
    let manager = &hosts[1];
    let what = format!("{} joins by a token, as a manager", manager.name());
    step(io, &what, join(manager, &hosts[0], Some(&cluster.manager_token))).await?;
    let Some((last, between)) = hosts[2..].split_last() else { return Ok(()) };
    for host in between {
        let what = format!("{} joins by a token, as a worker", host.name());
        step(io, &what, join(host, &hosts[0], Some(&cluster.worker_token))).await?;
    }
    let what = format!("{} joins by a code that is approved on h1", last.name());
    step(io, &what, join(last, &hosts[0], None)).await
}

async fn join(host: &Host, peer: &Host, token: Option<&String>) -> anyhow::Result<()> {
    let request = JoinRequest {
        peers: vec![fabric::address(peer.number).to_string()],
        token: token.cloned(),
        advertise: None,
        timeout_seconds: Some(DEADLINE.as_secs()),
        ephemeral_seconds: None,
    };
    let mut steps = host.client.join(&request).await?;
    while let Some(step) = steps.next().await? {
        match step {
            JoinProgress::Waiting { code, .. } => {
                let worker = ApproveRequest::default();
                peer.client.approve(&code, &worker).await?;
            }
            JoinProgress::Joined { .. } => return Ok(()),
            JoinProgress::Failed { error } => return Err(error.into()),
            JoinProgress::Contacting { .. }
            | JoinProgress::PeerFailed { .. }
            | JoinProgress::Syncing => {}
        }
    }
    Err(Failure::new(format!("{} has not joined, and did not say why", host.name())).into())
}

async fn create_networks(hosts: &[Host]) -> anyhow::Result<()> {
    let creator = hosts.last().expect("there are two at least");
    for name in NETWORKS {
        let request = NetworkRequest { name: name.into(), ..NetworkRequest::default() };
        creator.client.create_network(&request).await?;
    }
    for host in hosts {
        eventually(async || {
            for name in NETWORKS {
                host.client.network(name).await?;
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn start_workloads(hosts: &[Host]) -> anyhow::Result<()> {
    let (second, last) = (&hosts[1], hosts.last().expect("there are two at least"));
    for (host, name) in [(last, "web"), (second, "api")] {
        let directory = Path::new(directory::DIRECTORY).join(name);
        fs::create_dir_all(&directory).context("cannot make a workload's directory")?;
        let page = format!("hello from {name} on {}\n", host.name());
        fs::write(directory.join("index.html"), page).context("cannot write a page")?;
        let directory = directory.to_string_lossy();
        host.run("app", name, &["python3", "-m", "http.server", "80", "--directory", &directory])?;
    }
    second.run("db", "store", &["sleep", "infinity"])?;
    for (host, name) in [(last, "app/web"), (second, "app/api"), (second, "db/store")] {
        let up = eventually(async || {
            let endpoint = host.client.endpoint(name).await?;
            match endpoint.state.as_str() {
                "up" => Ok(()),
                state => {
                    let failure = Failure::new(format!("{name} is {state}"));
                    Err(endpoint.detail.into_iter().fold(failure, Failure::because_of).into())
                }
            }
        });
        let (_, workload) = name.split_once('/').expect("network and name");
        up.await.with_context(|| {
            format!("{name} does not come up on {}: {}", host.name(), host.said(workload))
        })?;
    }
    Ok(())
}

async fn settle(hosts: &[Host]) -> anyhow::Result<()> {
    for host in hosts {
        eventually(async || {
            let status = host.client.status().await?;
            let alive = status.members.alive;
            if alive == hosts.len() && status.data_plane.in_sync {
                return Ok(());
            }
            let failure = Failure::new(format!("{} has not settled", host.name()))
                .because_of(format!("it sees {alive} of {} hosts alive", hosts.len()));
            let steps = status.data_plane.failed.into_iter();
            Err(steps.fold(failure, Failure::because_of).into())
        })
        .await?;
    }
    Ok(())
}

/// What stands, and what to try.
async fn standing(client: &Client, last: &Host) -> anyhow::Result<String> {
    let nodes = client.nodes().await?;
    let networks = client.networks().await?;
    let endpoints = client.endpoints(false).await?;
    let program = std::env::args().next().unwrap_or_else(|| "overlayd".to_owned());
    Ok(format!(
        "{}\n{}\n{}\n\
         To try, from another terminal:\n\n\
         \x20   {program} demo exec 1 -- overlayd status\n\
         \x20   {program} demo exec 1 -- overlayd run --network app -- curl -s http://api/\n\
         \x20   {program} demo exec 2 -- overlayd run --network app -- ping -c 3 web\n\
         \x20   {program} demo exec {} -- overlayd network create mine\n\
         \x20   {program} demo exec 1 -- overlayd events\n\n\
         Ctrl-C here, or `{program} demo down`, removes everything.\n",
        node::table(&nodes),
        network::table(&networks),
        endpoint::table(&endpoints),
        last.number,
    ))
}

/// Tries until it succeeds, or fails with what was last in the way.
async fn eventually<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match attempt().await {
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => sleep(POLL).await,
            done => return done,
        }
    }
}

const NETWORKS: [&str; 2] = ["app", "db"];
const PROGRAMS: [(&str, &str); 3] = [("ip", "iproute2"), ("python3", "python3"), ("curl", "curl")];
