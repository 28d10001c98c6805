//! Keeps a rollback from starting a container outside the `allow_from` and `allow_to` of its service.
//!
//! The lists apply only on the service's networks. The agents retain them on a network that the
//! service has left, but only until the last container there stops.

use api::error::Failure;

use crate::host::parking::find;
use crate::model::{CONTRACT_LABEL, Container, State};
use crate::project::contract;
use crate::run::context::Run;

/// Fails if `old` is stopped, and its service has lists but lacks one of its networks.
pub(super) async fn check_coverage(run: &Run<'_>, old: &Container) -> Result<(), Failure> {
    let key = &old.service;
    let saved = match &run.definitions {
        Some(definitions) => definitions.saved.get(key),
        None => run.prepared.saved.iter().find(|saved| saved.name.eq_ignore_ascii_case(key)),
    };
    // A rollout changes no definition, so this does not need the agent.
    let has_lists =
        saved.is_some_and(|saved| saved.allow_from.is_some() || saved.allow_to.is_some());
    if run.definitions.is_none() && !has_lists {
        return Ok(());
    }
    // The rollback itself restores the saved definition. Any further network was connected manually.
    if old.label(CONTRACT_LABEL) == saved.map(contract).as_deref() {
        return Ok(());
    }
    let Some(network) = uncovered_network(run, old).await? else { return Ok(()) };
    let existing = run.host(old)?.containers(key).await?;
    if find(&existing, &old.id)
        .is_some_and(|current| matches!(current.state, State::Running | State::Restarting))
    {
        return Ok(());
    }
    let replica = old.replica();
    let node = &old.node;
    Err(Failure::new(format!(
        "{replica} stays stopped on {node}, because {key} is not on network {network}"
    ))
    .because_of("the service's `allow_from` and `allow_to` would not apply there")
    .hint("deploy a version that works"))
}

/// A cluster network of `container` that its service lacks, if that service has lists.
async fn uncovered_network(
    run: &Run<'_>,
    container: &Container,
) -> Result<Option<String>, Failure> {
    let cluster = run.cluster;
    let Some(detail) = cluster.service(&container.service).await? else { return Ok(None) };
    let service = detail.service;
    if service.allow_from.is_none() && service.allow_to.is_none() {
        return Ok(None);
    }
    let mut uncovered = container.network_names();
    for covered in &service.networks {
        uncovered.remove(&covered.network.to_lowercase());
    }
    let networks = cluster.retry(|| cluster.agent.networks()).await?;
    let mut names = networks.into_iter().map(|network| network.name);
    Ok(names.find(|name| uncovered.contains(&name.to_lowercase())))
}
