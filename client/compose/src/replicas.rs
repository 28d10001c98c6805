//! Decides whether a service has a single replica. If so, a second backend that another host starts
//! by mistake gets no traffic.

use super::deploy::Deploy;
use super::mounts::{self, Source, Storage, word};
use super::node::{Map, Node};

/// What a service says about its number of containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeclaredReplicas {
    /// `deploy.replicas` or `scale`.
    Count(u32),
    /// A `deploy.mode` such as `global`, or a count that is not a number.
    Other,
}

/// Whether `service` declares one replica, or writes to a host-local volume. `storage` classifies a
/// volume by name.
pub(super) fn is_one(service: &Map, deploy: &Deploy, storage: impl Fn(&str) -> Storage) -> bool {
    let written = || mounts::written(service, |target| deploy.is_portable(target));
    // A pin would keep traffic from a standby. A service with data gets no standby, and keeps it.
    if (deploy.failover.is_some() || deploy.failover_by_default) && written().next().is_none() {
        return false;
    }
    if let Some(stated) = stated(service) {
        return stated == DeclaredReplicas::Count(1);
    }
    written()
        .any(|source| matches!(source, Source::Volume(name) if storage(name) == Storage::Engine))
}

/// The replica count or mode that a service declares. `None` if it has neither a count nor a mode
/// such as `global`.
pub(super) fn stated(service: &Map) -> Option<DeclaredReplicas> {
    let deploy = service.get("deploy").and_then(Node::map);
    let deployed = |key| deploy.and_then(|deploy| word(deploy, key));
    if deployed("mode").is_some_and(|mode| mode != "replicated") {
        return Some(DeclaredReplicas::Other);
    }
    let count = deployed("replicas").or_else(|| word(service, "scale"))?;
    Some(count.parse().map_or(DeclaredReplicas::Other, DeclaredReplicas::Count))
}
