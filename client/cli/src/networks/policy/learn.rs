//! `overlayd policy learn`: records traffic, and prints the commands and the YAML that allow it.

mod commands;
mod connections;
mod outbound;
mod stacks;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::types::{Flow, Network, PolicyTest, PolicyVerdict, SettingRequest};
use codes::ProblemCode;
use gossip::Level;
use tokio::signal::unix::{SignalKind, signal};

use self::connections::{Connections, Traffic};
use self::outbound::Outbound;
use self::stacks::Stacks;
use super::missing;
use crate::terminal::output::{Io, list};

/// Records connections until the time is up or a signal arrives, and prints the rules for them.
pub(super) async fn run(
    client: &Client,
    network: &str,
    seconds: u64,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let network = client.network(network).await?.network;
    let name = &network.name;
    let mut stacks = Stacks::on(&network, client.services().await?, client.networks().await?);
    let level = client.status().await?.cluster.and_then(|cluster| cluster.level);
    if level < Some(Level::PATHS.0) && stacks.services().next().is_some() {
        io.explain(
            "notice: stacks get commands, because ports in their files need protocol level 7\n",
        )?;
        stacks = Stacks::on(&network, Vec::new(), Vec::new());
    }
    let mut outbound = Outbound::default();
    outbound.add_clients(client, name).await?;
    for service in stacks.services() {
        outbound.add_service(&service.name);
    }

    // Another command may be recording one of the other networks.
    let recorded_before = recorded_networks(client).await?;
    let mut to_stop = stacks.networks().to_vec();
    to_stop.retain(|other| other.name == *name || !recorded_before.contains(&other.name));

    let recorded = record(client, name, &stacks, seconds, &mut outbound, io).await;
    let (seen, refused) = tokio::join!(client.seen(), client.refused());
    let complete = check_still_recorded(client, stacks.networks()).await;
    let stopped = stop_recording(client, &to_stop).await;
    recorded.and(complete).and(stopped)?;
    let mut seen = seen?;
    let mut warnings = missing(&seen);
    seen.flows.retain(|flow| stacks.networks().iter().any(|network| network.name == flow.network));
    let flows = without_denied(client, seen.flows, &refused?.flows).await?;
    let traffic = Traffic::new(&flows, &unnamed_endpoints(client).await?);
    warnings += &traffic.warning();
    stacks.replace_services(client.services().await?);

    let mut script = String::new();
    let has_policies = !traffic.on(name).is_empty() && !stacks.isolates(&network, &traffic);
    if has_policies {
        let open = open_targets(client, name, traffic.on(name)).await?;
        script += &commands::lock_down(&network, traffic.on(name), &open, &mut warnings)?;
    }
    let mut lists = outbound.take_lists();
    let yaml = stacks.yaml(&traffic, &mut lists, has_policies.then_some(&network))?;
    script += &outbound::commands(name, &lists);
    script += &yaml;
    if script.is_empty() {
        script = format!("No connections were seen on {name}.\n");
    }
    io.answer(&script)?;
    warnings += &stacks.warnings(name, &traffic);
    io.explain(&(warnings + &String::from_iter(outbound.warnings)))?;
    Ok(0)
}

/// Turns recording on, and reads the outbound flows until the time is up or a signal arrives.
async fn record(
    client: &Client,
    network: &str,
    stacks: &Stacks,
    seconds: u64,
    outbound: &mut Outbound,
    io: &mut Io<'_>,
) -> anyhow::Result<()> {
    let mut ended = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    let names: Vec<_> = stacks.networks().iter().map(|network| network.name.clone()).collect();
    for name in &names {
        client.watch(name, &SettingRequest { undo: false }).await?;
    }
    io.explain(&format!("Watching {}. Press Ctrl-C to stop early.\n", list(&names)))?;
    let started = Instant::now();
    let span = Duration::from_secs(seconds);
    let mut is_over = false;
    while !is_over {
        is_over = tokio::select! {
            // cancel-safe: a timer, and signal streams that outlive the loop
            () = tokio::time::sleep(span.saturating_sub(started.elapsed()).min(READ_INTERVAL)) => started.elapsed() >= span,
            _ = interrupted.recv() => true,
            _ = ended.recv() => true,
        };
        if let Err(error) = outbound.read(client, network, started.elapsed()).await {
            outbound.warnings.insert(format!("warning: outbound flows may be missing: {error}\n"));
        }
    }
    Ok(())
}

/// The names of the networks on which recording is on.
async fn recorded_networks(client: &Client) -> Result<BTreeSet<String>, ClientError> {
    let mut problems = client.status().await?.problems;
    problems.retain(|problem| matches!(problem.code.parse(), Ok(ProblemCode::NetworkWatched)));
    let subjects = problems.iter().filter_map(|problem| problem.subject.as_deref());
    Ok(subjects.filter_map(|subject| subject.strip_prefix("network/")).map(String::from).collect())
}

/// Fails if another command has turned recording off on one of the networks.
async fn check_still_recorded(client: &Client, networks: &[Network]) -> anyhow::Result<()> {
    let recorded = recorded_networks(client).await?;
    for network in networks {
        let name = &network.name;
        anyhow::ensure!(
            recorded.contains(name),
            "connections are missing, because another `overlayd policy learn` stopped the recording on {name}; run this command again, and no other on {name} meanwhile"
        );
    }
    Ok(())
}

/// Turns recording off on every network, even if that fails for one.
async fn stop_recording(client: &Client, networks: &[Network]) -> anyhow::Result<()> {
    let mut result = Ok(());
    for network in networks {
        let stopped = client.watch(&network.name, &SettingRequest { undo: true }).await;
        result = result.and(stopped.map(drop));
    }
    Ok(result?)
}

/// Drops the flows that the policies deny. The counters of `refused` reach back an hour, so they
/// also have flows that are allowed by now.
async fn without_denied(
    client: &Client,
    seen: Vec<Flow>,
    refused: &[Flow],
) -> anyhow::Result<Vec<Flow>> {
    let key = |flow: &Flow| {
        (flow.network.clone(), flow.from.clone(), flow.to.clone(), connections::port(flow))
    };
    let refused: BTreeSet<_> = refused.iter().map(key).collect();
    let mut flows = Vec::new();
    for flow in seen {
        let (network, from, to, port) = key(&flow);
        let test = PolicyTest { network: Some(network), from, to, port };
        if !refused.contains(&key(&flow)) || allowing_verdict(client, &test).await?.is_some() {
            flows.push(flow);
        }
    }
    Ok(flows)
}

/// The targets that nothing isolates: `*`, or else some of the servers.
async fn open_targets<'a>(
    client: &Client,
    network: &str,
    connections: &'a Connections,
) -> anyhow::Result<BTreeSet<&'a str>> {
    // The list also has a network's isolation and each `allow_from`.
    let mut policies = client.policies().await?;
    policies.retain(|policy| policy.allow_to.is_none() && policy.sources.is_none());
    if !policies.iter().any(|policy| policy.network == network) {
        return Ok(["*"].into());
    }
    let mut open = BTreeSet::new();
    for server in BTreeSet::from_iter(connections.keys().map(|pair| pair.server.as_str())) {
        let test = PolicyTest {
            network: Some(network.into()),
            from: "*".into(),
            to: server.into(),
            port: None,
        };
        let verdict = allowing_verdict(client, &test).await?;
        if verdict.is_some_and(|verdict| verdict.is_open()) {
            open.insert(server);
        }
    }
    Ok(open)
}

/// The verdict on a connection, if it is allowed. It is not allowed if one end no longer exists.
async fn allowing_verdict(
    client: &Client,
    test: &PolicyTest,
) -> Result<Option<PolicyVerdict>, ClientError> {
    match client.test_policy(test).await {
        Ok(verdict) => Ok(verdict.allowed.then_some(verdict)),
        Err(ClientError::Refused(failure)) if !failure.is_temporary() => Ok(None),
        Err(error) => Err(error),
    }
}

/// The short IDs by which flows refer to endpoints without a name. No policy can match those.
async fn unnamed_endpoints(client: &Client) -> Result<BTreeSet<String>, ClientError> {
    let unnamed =
        client.endpoints(false).await?.into_iter().filter(|endpoint| !endpoint.is_named());
    Ok(unnamed.map(|endpoint| endpoint.name).collect())
}

/// How often the flow history is read. It reaches back only one hour.
const READ_INTERVAL: Duration = Duration::from_secs(60);
