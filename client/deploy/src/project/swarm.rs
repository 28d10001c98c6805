//! Gives a service of the Swarm dialect its labels and its reservation, and checks its templates.

use api::error::Failure;
use serde_json::{Value, json};
use types::swarm_api::STACK_NAMESPACE;

use crate::model::{RESERVATION_LABEL, Resources, Service};
use crate::templates::swarm::{self, SERVICE_NAME_LABEL};
use crate::view::{self, Reservations, Scalar, Settings};

/// Completes a service of `project`, whose settings in Compose's output are `stated`.
///
/// Swarm's labels with IDs are left out. Tools would look those up in Swarm's API, and Docker
/// removes containers by `com.docker.swarm.node.id` when it leaves a swarm.
pub(super) fn complete(
    service: &mut Service,
    project: &str,
    stated: &Settings<'_>,
) -> Result<(), Failure> {
    let name = format!("{project}_{}", service.key);
    service.body["labels"][STACK_NAMESPACE] = json!(project);
    service.body["labels"][SERVICE_NAME_LABEL] = json!(name);
    service.compose_hash = None;
    service.reservation = reservation(&stated.deploy.resources.reservations).ok_or_else(|| {
        Failure::new(format!("{}: `resources.reservations` is invalid", service.key))
            .hint("use amounts such as `cpus: \"0.5\"` and `memory: 256M`")
    })?;
    if service.reservation != Resources::default() {
        service.body["labels"][RESERVATION_LABEL] = json!(service.reservation.to_label());
    }
    // Compose would make the reservation a soft limit. Swarm uses it only for placement.
    if let Some(Value::Object(resources)) = service.body.pointer_mut("/deploy/resources") {
        resources.remove("reservations");
    }
    service.service_labels = view::texts(&stated.deploy.labels);
    let mut labels = service.service_labels.clone();
    labels.insert(STACK_NAMESPACE.into(), project.into());
    labels.insert("com.docker.stack.image".into(), service.image.clone());
    swarm::resolve(service, &name, &labels)
}

fn reservation(stated: &Reservations) -> Option<Resources> {
    let amount = |value: &Option<Scalar>| match value {
        None => Some(0.0),
        Some(Scalar(text)) => text.parse::<f64>().ok().filter(|amount| *amount >= 0.0),
    };
    Some(Resources {
        millicpus: (amount(&stated.cpus)? * 1000.0).round() as u64,
        memory_bytes: amount(&stated.memory)? as u64,
    })
}

#[cfg(test)]
mod tests;
