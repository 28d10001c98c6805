//! Translates between a service's backends and the names of its replicas.

use std::collections::BTreeMap;

use api::client::Client;
use api::error::Failure;
use api::types::{Backend, Service, ServiceDetail};
use codes::ErrorCode;
use deploy::{BackendReplicas, Output, ReplicaSelector, SshOptions};

use super::hosts::printer;
use crate::terminal::output::{Io, list};

/// Gives the `backends` the names of their replicas, for a table. One whose replica is unknown keeps
/// the name of its endpoint.
pub(super) async fn rename(
    client: &Client,
    service: &Service,
    backends: &mut [Backend],
    ssh: &SshOptions,
) {
    let replicas = read(client, service, ssh, Output(&|_, _| ())).await.unwrap_or_default();
    for backend in backends {
        if let Some(name) = replicas.name(backend).map(|name| name.to_string()) {
            backend.name = name;
        }
    }
}

/// Returns the ID of a backend of the replica `text`, or `None` if the service has no such backend.
pub(super) async fn find(
    client: &Client,
    ServiceDetail { service, serving, .. }: &ServiceDetail,
    text: &str,
    ssh: &SshOptions,
    io: &mut Io<'_>,
) -> Result<Option<String>, Failure> {
    let names = [Some(service.name.as_str()), key(service)];
    let is_named = |text: &str| names.iter().flatten().any(|own| own.eq_ignore_ascii_case(text));
    let parsed = ReplicaSelector::parse(text, |text| is_named(text).then_some(&service.name));
    let Some((_, selector)) = parsed else { return Ok(None) };
    let replicas = read(client, service, ssh, Output(&printer(io, || ()))).await?;
    // A container has a backend on each network.
    let mut found = BTreeMap::new();
    for backend in serving.iter().filter(|backend| replicas.is_selected(backend, &selector)) {
        found.insert((&backend.node, &backend.container), &backend.id);
    }
    if found.len() > 1 {
        let ids = list(found.keys().filter_map(|(_, id)| id.as_ref()));
        let message = format!("{selector} is ambiguous: it matches the containers {ids}");
        return Err(Failure::bad_request(ErrorCode::Ambiguous, message)
            .hint(format!("add one of these IDs, as in {selector}.ID")));
    }
    Ok(found.into_values().next().cloned())
}

async fn read(
    client: &Client,
    service: &Service,
    ssh: &SshOptions,
    output: Output<'_>,
) -> Result<BackendReplicas, Failure> {
    let Some((project, key)) = service.project.as_ref().zip(key(service)) else {
        return Ok(BackendReplicas::default());
    };
    Box::pin(BackendReplicas::read(client, project, key, ssh, output)).await
}

/// The service's name within its project.
fn key(service: &Service) -> Option<&str> {
    service.name.strip_prefix(service.project.as_deref()?)?.strip_prefix('_')
}
