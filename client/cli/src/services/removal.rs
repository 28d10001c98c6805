//! `overlayd service rm`.

use std::collections::{BTreeMap, BTreeSet};

use api::client::Client;
use api::error::report;
use api::types::{Service, ServiceDetail};
use codes::ErrorCode;
use deploy::{Output, SshOptions};

use super::hosts::{SshArgs, printer, require_manager};
use super::listings::one_service::definition;
use super::lookup::{StackService, resolve_service, swarm_stacks};
use crate::terminal::output::{Io, reader_is_gone, short};

/// Arguments of `overlayd service rm`.
#[derive(Debug, clap::Args)]
pub struct RemoveArgs {
    /// Service names, full names (PROJECT_NAME) or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    ssh: SshArgs,
}

/// As in Docker, a failure does not keep the other services from being removed.
pub(crate) async fn run(client: &Client, args: RemoveArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let stacks = swarm_stacks(client).await?;
    // A stack's services go together, so that one rollback restores them.
    let mut by_stack: BTreeMap<String, (BTreeSet<String>, Vec<&str>)> = BTreeMap::new();
    let mut others = Vec::new();
    let mut errors = Vec::new();
    for name in &args.services {
        match find_in_stacks(client, name, &stacks).await {
            Ok(Some(StackService { project, service })) => {
                let (keys, names) = by_stack.entry(project).or_default();
                keys.insert(service);
                names.push(name);
            }
            Ok(None) => others.push(name),
            Err(error) => errors.push(error),
        }
    }
    let ssh = args.ssh.into_options(client);
    for (stack, (keys, names)) in by_stack {
        match remove_from_stack(client, &stack, &keys, &ssh, io).await {
            Ok(()) => errors.extend(io.answer(&format!("{}\n", names.join("\n"))).err()),
            Err(error) => errors.push(error),
        }
    }
    for name in others {
        errors.extend(remove_definition(client, name, io).await.err());
    }
    // A closed stdout means exit code 0, which must not hide a failure.
    errors.retain(|error| !reader_is_gone(error));
    let Some(last) = errors.pop() else { return Ok(0) };
    for error in &errors {
        io.explain(&report(error))?;
    }
    Err(last)
}

async fn remove_from_stack(
    client: &Client,
    stack: &str,
    keys: &BTreeSet<String>,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<()> {
    require_manager(client, "service rm").await?;
    let print = printer(io, || ());
    Ok(Box::pin(deploy::remove_services(client, stack, keys, ssh, Output(&print))).await?)
}

/// The service that `name` refers to, if it belongs to one of the `stacks`.
async fn find_in_stacks(
    client: &Client,
    name: &str,
    stacks: &BTreeSet<String>,
) -> anyhow::Result<Option<StackService>> {
    if stacks.is_empty() {
        return Ok(None);
    }
    if let Some(ServiceDetail { service, .. }) = definition(client, name).await? {
        // A partition can leave two definitions of one name. The containers stay with the other.
        let all = client.services().await?;
        let is_duplicate =
            all.iter().any(|other| other.name == service.name && other.id != service.id);
        if is_duplicate || service.project.is_none_or(|project| !stacks.contains(&project)) {
            return Ok(None);
        }
    }
    match resolve_service(client, name).await {
        Err(failure) if failure.code == ErrorCode::UnknownService => Ok(None),
        found => Ok(Some(found?).filter(|service| stacks.contains(&service.project))),
    }
}

async fn remove_definition(client: &Client, name: &str, io: &mut Io<'_>) -> anyhow::Result<()> {
    let before = client.service(name).await;
    client.remove_service(name).await?;
    io.answer(&format!("{name}\n"))?;
    match before.ok().filter(|detail| !detail.serving.is_empty()) {
        Some(before) => io.explain(&remaining_restrictions(client, &before.service).await?),
        None => Ok(()),
    }
}

/// Says whether the backends of a removed service keep its restrictions.
async fn remaining_restrictions(client: &Client, service: &Service) -> anyhow::Result<String> {
    let Service { name, allow_from, allow_to, sources, ports, .. } = service;
    let keys = [
        ("`allow_from`", allow_from.is_some()),
        ("`allow_to`", allow_to.is_some()),
        ("`sources`", sources.is_some() || ports.iter().any(|port| port.sources.is_some())),
    ];
    let keys: Vec<_> = keys.into_iter().filter_map(|(key, is_set)| is_set.then_some(key)).collect();
    if keys.is_empty() {
        return Ok(String::new());
    }
    let keys = keys.join(", ");
    let policies = client.policies().await?;
    let retained = policies.iter().find(|policy| policy.retained_from.as_ref() == Some(name));
    Ok(match retained.and_then(|policy| policy.id.as_deref()) {
        Some(id) => format!(
            "The backends of {name} stay attached, and keep {keys} until they stop. To lift that now: overlayd policy rm {}\n",
            short(id)
        ),
        None => format!(
            "The backends of {name} stay attached, and no policy retains {keys}. Stop them.\n"
        ),
    })
}
