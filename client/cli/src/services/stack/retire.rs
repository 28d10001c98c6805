//! Empties a node for `overlayd node retire`.

use std::collections::BTreeSet;
use std::io::sink;

use api::client::Client;
use api::compose::PROJECT;
use api::error::Failure;
use api::types::{Deployment, Network, Node};
use deploy::{Operation, Output, ReplicaName, UpOptions, VolumeState, VolumeStatus};

use super::drain::{movable_projects, vacate};
use super::releases::replay;
use crate::services::hosts::{list_volumes, printer, require_manager};
use crate::terminal::output::Io;

/// Moves the replicas off a node, drains it, and removes the stacks' other containers from it. It
/// changes nothing if data or a replica would stay, or if other nodes send traffic through the node.
pub(crate) async fn empty(
    client: &Client,
    node: &Node,
    abandons_data: bool,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<()> {
    let name = &node.name;
    require_manager(client, "node retire").await?;
    let ssh = options.ssh.clone().unwrap_or_default();
    let refusal = Failure::new(format!("cannot retire {name}, so nothing was changed"));
    if deploy::is_down(node) || ssh.skipped.contains(name) {
        let hint = format!("bring it back, or remove it with `overlayd node rm {name}`");
        return Err(refusal.because_of("it is down or skipped").hint(hint).into());
    }
    check_forwards_nothing(client, node, &refusal).await?;
    let records = client.deployments().await?;
    if !abandons_data {
        check_no_data(client, name, &records, options, io).await?;
    }
    if node.this {
        return Err(refusal
            .because_of("this command uses its agent")
            .hint("use another manager; `overlayd node promote` makes one")
            .into());
    }
    let (movable, mut staying) = movable_projects(client, name).await?;
    let dry_run = UpOptions { dry_run: true, ..options.clone() };
    for project in &movable {
        let mut quiet = Io { out: &mut sink(), err: &mut sink() };
        let planned =
            replay(client, project, Operation::Vacate(name.clone()), &dry_run, &mut quiet).await?;
        staying.extend(planned.staying.iter().map(|reason| format!("{project}: {reason}")));
    }
    if !staying.is_empty() {
        let refusal = refusal.hint("let those services run elsewhere, or remove them");
        return Err(staying.into_iter().fold(refusal, Failure::because_of).into());
    }
    vacate(client, node, false, options, io).await?;
    if options.dry_run {
        return Ok(());
    }
    let present = records
        .iter()
        .filter(|record| record.nodes.contains_key(name) || record.replaced.contains(name));
    for project in BTreeSet::from_iter(present.map(|record| &record.project)) {
        deploy::clear_node(client, project, name, &ssh, Output(&printer(io, || ()))).await?;
    }
    Ok(())
}

/// Fails with `refusal` if `node` is a hub, or the last egress host of a network.
async fn check_forwards_nothing(
    client: &Client,
    node: &Node,
    refusal: &Failure,
) -> anyhow::Result<()> {
    let mut causes = Vec::new();
    let mut steps = Vec::new();
    let hub = client.status().await?.hub;
    if let Some(hub) = hub.as_ref().filter(|hub| hub.nodes.len() > 1) {
        if hub.nodes.contains(&node.name) {
            causes.push("it is one of the two hubs".to_owned());
            let others = hub.nodes.iter().filter(|other| **other != node.name);
            let port = hub.port;
            steps.extend(
                others.map(|other| format!("run `overlayd cluster set hub={other}:{port}`")),
            );
        }
    } else if hub.is_some_and(|hub| hub.node == node.name) {
        causes.push("it is the hub".to_owned());
        steps.push(
            "choose another manager with `overlayd cluster set hub=NODE`, or use `hub=none` if no \
             host needs a relay"
                .to_owned(),
        );
    }
    let nodes = client.nodes().await?;
    let successors = nodes.iter().filter(|other| other.id != node.id && !deploy::is_down(other));
    let successors: BTreeSet<_> = successors.map(|other| &other.name).collect();
    for network in client.networks().await? {
        let egress = &network.egress;
        if egress.contains(&node.name) && !egress.iter().any(|host| successors.contains(host)) {
            let state = if egress.len() > 1 { " that is up" } else { "" };
            causes.push(format!("it is the only egress host of network {}{state}", network.name));
            steps.push(egress_step(&network));
        }
    }
    if causes.is_empty() {
        return Ok(());
    }
    Err(refusal.clone().because_of(causes.join("; ")).hint(steps.join("; ")).into())
}

/// Says how to give a network another egress host.
fn egress_step(network: &Network) -> String {
    let name = &network.name;
    match network.labels.get(PROJECT) {
        Some(project) => format!(
            "name another host in `x-overlayd.egress` of network {name}, and deploy {project} again"
        ),
        None => format!("remove network {name}, and create it again with another `--egress`"),
    }
}

/// Prints a `volume move` command for the data on `node`, and fails if there is any.
async fn check_no_data(
    client: &Client,
    node: &str,
    records: &[Deployment],
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<()> {
    let mut holders =
        Vec::from_iter(records.iter().filter(|record| record.data.contains_key(node)));
    for project in BTreeSet::from_iter(records.iter().map(|record| &record.project)) {
        // The records of an interrupted move may not name its new node yet.
        let pending = client.project(project).await?.moves.pending;
        if let Some(pending) = pending.filter(|pending| pending.to == node) {
            holders.extend(records.iter().filter(|record| {
                record.project == *project && pending.services.contains(&record.service)
            }));
        }
    }
    let ssh = options.ssh.clone().unwrap_or_default();
    let mut volumes = list_volumes(client, Some(node), &ssh, io).await.map_err(|cause| {
        Failure::new(format!("cannot tell whether {node} has data, so nothing was changed"))
            .because_of(cause)
            .hint("repair the host, or add --abandon-data if it has no volume that you need")
    })?;
    volumes.retain(|volume| volume.node == node);
    let unused =
        Vec::from_iter(volumes.iter().filter(|volume| volume.state == VolumeState::Unused));
    if holders.is_empty() && unused.is_empty() {
        return Ok(());
    }
    let mut failure = Failure::new(format!("{node} has data, so nothing was changed")).hint(
        "move the data first, and delete unused volumes with `docker volume rm`; --abandon-data leaves \
         behind the data of global services, and data that no replica uses",
    );
    for VolumeStatus { stack, name, .. } in unused {
        failure =
            failure.because_of(format!("the unused volume {name} of {stack} may be the only copy"));
    }
    let mut commands = BTreeSet::new();
    for record @ Deployment { project, service, nodes, .. } in holders {
        let state = client.project(project).await?;
        let is_defined = state.services.iter().any(|own| own.name.eq_ignore_ascii_case(service));
        if nodes.contains_key(node) || is_defined && record.data.len() == 1 {
            commands.insert(move_commands(record, node, &volumes));
        } else {
            failure = failure
                .because_of(format!("{project}_{service} has left data that no replica uses"));
        }
    }
    io.answer(&String::from_iter(commands))?;
    Err(failure.into())
}

/// One command for each slot if the node has several, so that they stop in turn.
fn move_commands(record: &Deployment, node: &str, volumes: &[VolumeStatus]) -> String {
    let service = format!("{}_{}", record.project, record.service);
    let slots = Vec::from_iter(record.slots.iter().filter(|(_, holder)| *holder == node));
    if slots.len() > 1 && record.nodes.get(node).is_some_and(|count| *count as usize == slots.len())
    {
        let names = slots.into_iter().map(|(slot, _)| ReplicaName::for_slot(&service, *slot));
        return names.map(|name| format!("overlayd volume move {name} --to NODE\n")).collect();
    }
    let own = volumes
        .iter()
        .filter(|volume| volume.services.iter().any(|user| user.eq_ignore_ascii_case(&service)));
    // A worker reports these names, and the user pastes the command into a shell.
    let is_word = |name: &&String| {
        name.chars().all(|character| character.is_ascii_alphanumeric() || "_.-".contains(character))
    };
    let shortest = own.map(|volume| &volume.name).filter(is_word).min_by_key(|name| name.len());
    let from = if record.data.len() > 1 { format!(" --from {node}") } else { String::new() };
    format!("overlayd volume move {}{from} --to NODE\n", shortest.unwrap_or(&service))
}
