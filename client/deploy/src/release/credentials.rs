//! Keeps a replay from recording a credential again.
//!
//! A saved release may have credentials in the labels that proxies read from records. A replay
//! cannot leave one out, because its route may then be open. It may keep one that every member can
//! still read.

use std::collections::BTreeSet;

use api::error::{Failure, escape_untrusted};
use api::types::{ApplyRequest, ServiceRequest};
use compose::Stack;

use crate::model::Scope;

/// Fails if `request` has a credential that none of the `recorded` definitions has.
pub(crate) fn check_credentials(
    stack: &Stack,
    request: &ApplyRequest,
    scope: &Scope,
    recorded: &[ServiceRequest],
) -> Result<(), Failure> {
    let exposed = BTreeSet::from_iter(recorded.iter().flat_map(labels).map(|(_, value)| value));
    let mut failure =
        Failure::new("the release would show a credential to every member, so nothing was changed");
    for (key, credentials) in &stack.startup.recorded_credentials {
        if !scope.services.is_empty() && !scope.services.contains(key) {
            continue;
        }
        let name = &stack.services[key].name;
        let definitions = request.services.iter().filter(|service| service.name == *name);
        for (label, value) in definitions.flat_map(labels) {
            if credentials.contains(label) && !exposed.contains(value) {
                failure.causes.push(format!(
                    "{key}: label `{}` looks like a credential, and a route may be open without it",
                    escape_untrusted(label)
                ));
            }
        }
    }
    if failure.causes.is_empty() {
        return Ok(());
    }
    Err(failure.hint("deploy the files of that version, with the credential in a secret"))
}

fn labels(service: &ServiceRequest) -> impl Iterator<Item = (&String, &String)> {
    service.labels.iter().chain(service.swarm.iter().flat_map(|swarm| &swarm.container_values))
}
