//! The rows of `overlayd stack services`.

use api::types::FailoverStatus;
use deploy::ServiceStatus;

use super::cells;
use super::filter::Filters;
use crate::terminal::output::{list, optional, short};
use crate::terminal::template::Field;

pub(super) const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

pub(super) const COLUMNS: &[&str] =
    &["ID", "Name", "Mode", "Replicas", "Image", "Ports", "Version", "Age", "Standbys"];

pub(super) const FIELDS: &[Field<ServiceStatus>] = &[
    // Commands take the name of a service that has no ID.
    ("ID", |service| service.id.as_ref().map_or(service.name.clone(), |id| format!("{id:.12}"))),
    ("Name", |service| service.name.clone()),
    ("Mode", |service| service.mode.replace('-', " ")),
    ("Replicas", replicas),
    ("Image", |service| optional(service.images.first().map(|name| cells::image(name, false)))),
    ("Ports", |service| cells::ingress_ports(&service.ports)),
    ("Version", |service| {
        let versions = list(service.versions.iter().map(|version| short(version)));
        if service.versions.len() > 1 { format!("mixed: {versions}") } else { versions }
    }),
    ("Age", |service| cells::age(service.updated.as_deref())),
    ("Standbys", |service| optional(service.failover.as_ref().map(FailoverStatus::summary))),
    ("Nodes", |service| list(&service.nodes)),
];

/// [`FIELDS`], with the whole ID if `no_trunc` is set.
pub(super) fn fields(no_trunc: bool) -> Vec<Field<ServiceStatus>> {
    let mut fields = FIELDS.to_vec();
    if no_trunc {
        fields[0] = ("ID", |service| service.id.as_ref().unwrap_or(&service.name).clone());
    }
    fields
}

pub(super) fn matches(service: &ServiceStatus, stack: Option<&str>, filters: &Filters) -> bool {
    filters.allows_service(service, stack)
        && filters.allows("id", |id| service.id.as_ref().unwrap_or(&service.name).starts_with(id))
        && filters
            .allows("name", |name| service.name.to_lowercase().starts_with(&name.to_lowercase()))
        && filters.allows("mode", |mode| service.mode == mode)
}

pub(crate) fn replicas(service: &ServiceStatus) -> String {
    let ServiceStatus { running, desired, completed, .. } = *service;
    let concurrent = match service.mode.as_str() {
        "replicated-job" => desired,
        "global-job" => desired.saturating_sub(completed),
        _ => return format!("{running}/{desired}"),
    };
    format!("{running}/{concurrent} ({completed}/{desired} completed)")
}
