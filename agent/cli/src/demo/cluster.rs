//! Builds the demo's cluster: starts the agents, creates the cluster and joins the hosts.

use std::path::Path;

use api::error::Failure;
use api::types::{ApproveRequest, InitAnswer, InitRequest, JoinProgress, JoinRequest};
use client::recovery::{self, RecoveryKey};
use client::terminal::output::Io;

use super::directory;
use super::fabric::{self, Fabric};
use super::host::Host;
use super::progress::{DEADLINE, eventually, step};

/// Builds a cluster of `count` hosts, at least two. The caller holds the demo's lock and cleans up.
pub(super) async fn build(count: u8, io: &mut Io<'_>) -> anyhow::Result<Vec<Host>> {
    let what = format!("Create {count} hosts and a client as network namespaces");
    step(io, &what, async { Fabric::build(count) }).await?;
    let hosts = step(io, &format!("Start {count} agents"), start_agents(count)).await?;
    let cluster = step(io, "Create a cluster on h1 (overlayd init)", init(&hosts[0])).await?;
    join_all(&hosts, &cluster, io).await?;
    Ok(hosts)
}

async fn start_agents(count: u8) -> anyhow::Result<Vec<Host>> {
    let mut hosts: Vec<_> = (1..=count).map(Host::start).collect::<Result<_, _>>()?;
    for host in &mut hosts {
        host.wait_until_ready().await?;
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

/// Joins h2 as a manager, with a token. Any further hosts join as workers: the last one by
/// approval, and the others with a token.
async fn join_all(hosts: &[Host], cluster: &InitAnswer, io: &mut Io<'_>) -> anyhow::Result<()> {
    let manager = &hosts[1];
    let what = format!("Join {} as a manager, with a token", manager.name());
    step(io, &what, join(manager, &hosts[0], Some(&cluster.manager_token))).await?;
    let Some((last, between)) = hosts[2..].split_last() else { return Ok(()) };
    for host in between {
        let what = format!("Join {} as a worker, with a token", host.name());
        step(io, &what, join(host, &hosts[0], Some(&cluster.worker_token))).await?;
    }
    let what = format!("Join {} as a worker, by approval on h1", last.name());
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
    Err(Failure::new(format!(
        "the agent on {} closed the connection before the join finished",
        host.name()
    ))
    .into())
}

/// Waits until every host sees all others and its data plane is in sync.
pub(super) async fn settle(hosts: &[Host]) -> anyhow::Result<()> {
    for host in hosts {
        eventually(async || {
            let status = host.client.status().await?;
            let alive = status.members.alive;
            if alive == hosts.len() && status.data_plane.in_sync {
                return Ok(());
            }
            let failure = Failure::new(format!("{} is not in sync", host.name()))
                .because_of(format!("it sees {alive} of {} hosts alive", hosts.len()));
            let steps = status.data_plane.failed.into_iter();
            Err(steps.fold(failure, Failure::because_of).into())
        })
        .await?;
    }
    Ok(())
}
