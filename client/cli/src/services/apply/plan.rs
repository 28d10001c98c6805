//! Gets the plan for a stack from the agent, without the unused networks that the cluster refuses.

use std::collections::BTreeSet;

use anyhow::Context as _;
use api::client::{Client, ClientError};
use api::compose::PROJECT;
use api::error::Failure;
use api::types::{ApplyAnswer, ApplyRequest};
use codes::ErrorCode;
use compose::Stack;

use crate::agent_level::require_level_7_agent;

/// Refuses a stack whose restrictions would not apply with the cluster's agent or networks.
pub(super) async fn check_restrictions(client: &Client, stack: &Stack) -> anyhow::Result<()> {
    if let Some(service) = stack.services.values().find(|service| service.has_allowed_ports()) {
        let what = format!("service {} has ports in `allow_from`", service.name);
        require_level_7_agent(client).await.context(what)?;
    }
    if !stack.depends_on_cluster() {
        return Ok(());
    }
    let errors = stack.check_against(&client.networks().await?);
    let Some(first) = errors.first() else { return Ok(()) };
    let mut failure = Failure::new("a restriction in the files would not apply");
    failure.hint.clone_from(&first.hint);
    for error in &errors {
        failure = failure.because_of(match &error.place {
            Some(place) => format!("{place}: {}", error.message),
            None => error.message.clone(),
        });
    }
    Err(failure.into())
}

/// Plans `request`, and removes the skipped networks from it.
pub(super) async fn dry_run(
    client: &Client,
    stack: &Stack,
    request: &mut ApplyRequest,
) -> Result<ApplyAnswer, ClientError> {
    let refusal = match ask(client, request.clone()).await {
        Err(ClientError::Refused(failure)) if !failure.is_temporary() => failure,
        other => return other,
    };
    let notices = skip_refused_networks(client, stack, request).await?;
    if notices.is_empty() {
        return Err(ClientError::Refused(refusal));
    }
    let mut planned = ask(client, request.clone()).await?;
    planned.notices.extend(notices);
    Ok(planned)
}

/// Extends the hint of a refusal that the stack's own containers may cause. `compose` is the Docker
/// Compose command with its flags.
pub(super) fn with_remedy(mut error: ClientError, compose: &str) -> ClientError {
    let remedy = if error.has_code(ErrorCode::SubnetTaken) {
        format!(
            "if this stack has the subnet under plain Compose, run `{compose} down` on that host, then repeat this command"
        )
    } else if error.has_code(ErrorCode::NetworkInUse) {
        "or first apply without --prune, and update the containers".to_owned()
    } else {
        return error;
    };
    // An overlap with one of the cluster's networks has no hint, and Compose cannot resolve it.
    if let ClientError::Refused(failure) = &mut error {
        failure.hint = failure.hint.take().map(|hint| format!("{hint}; {remedy}"));
    }
    error
}

async fn ask(client: &Client, request: ApplyRequest) -> Result<ApplyAnswer, ClientError> {
    client.apply(&ApplyRequest { dry_run: true, ..request }).await
}

/// Plans each unused network alone, and returns a notice for each that is refused.
async fn skip_refused_networks(
    client: &Client,
    stack: &Stack,
    request: &mut ApplyRequest,
) -> Result<Vec<String>, ClientError> {
    let mut notices = Vec::new();
    if stack.startup.unused_networks.is_empty() {
        return Ok(notices);
    }
    // A network that the project already has is never skipped, because `--prune` would remove it.
    let existing = client.networks().await?;
    let own = existing.iter().filter(|n| n.labels.get(PROJECT) == Some(&stack.project));
    let used = stack.services.values().flat_map(|service| service.networks.keys());
    let needed: BTreeSet<_> = own.map(|n| &n.name).chain(used).map(|n| n.to_lowercase()).collect();
    let unused = stack.startup.unused_networks.iter().filter_map(|key| stack.networks.get(key));
    let unused = unused.filter(|n| !n.external && !needed.contains(&n.request.name.to_lowercase()));
    let unused: Vec<_> = unused.take(MAX_PROBES).collect();
    for network in unused {
        let (project, networks) = (stack.project.clone(), vec![network.request.clone()]);
        match ask(client, ApplyRequest { project, networks, ..ApplyRequest::default() }).await {
            Ok(_) => {}
            Err(ClientError::Refused(failure)) if !failure.is_temporary() => {
                let name = &network.request.name;
                request.networks.retain(|other| other.name != *name);
                notices.push(format!("unused network {name} is skipped: {failure}"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(notices)
}

/// The most unused networks that are planned alone. Each costs a request.
const MAX_PROBES: usize = 100;
