//! Reads when Compose starts and restarts containers: `depends_on`, restart policies and jobs.

use std::collections::{BTreeMap, BTreeSet};

use super::mounts::word;
use super::node::{Map, Node};
use super::replicas::{self, DeclaredReplicas};

/// When the containers of the active services run. All names are Compose keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifecycle {
    /// For each service, its dependencies and their conditions, such as `service_healthy`.
    pub depends_on: BTreeMap<String, BTreeMap<String, &'static str>>,
    /// Services that are expected to exit.
    pub jobs: BTreeSet<String>,
    /// The other services with replicas, whose containers may stay down after a reboot.
    pub not_restarted: BTreeSet<String>,
}

/// Reads the active services. Compose validates these keys, so invalid values are ignored.
pub(super) fn read(services: &BTreeMap<&str, &Map>) -> Lifecycle {
    let mut found = Lifecycle::default();
    let awaited = services.values().copied().flat_map(dependencies);
    let awaited: BTreeSet<_> = awaited.map(|(other, _)| other).collect();
    for (&key, &service) in services {
        for (other, condition) in
            dependencies(service).filter(|(other, _)| services.contains_key(other))
        {
            found.depends_on.entry(key.into()).or_default().insert(other.into(), condition);
            if condition == COMPLETED {
                found.jobs.insert(other.to_owned());
            }
        }
        let deploy = service.get("deploy").and_then(Node::map);
        let mode = deploy.and_then(|deploy| word(deploy, "mode")).unwrap_or_default();
        // In Compose, `restart_policy` replaces `restart`, even if it has no condition.
        let policy = match deploy.and_then(|deploy| deploy.get("restart_policy")?.map()) {
            Some(policy) => word(policy, "condition"),
            None => word(service, "restart"),
        };
        let has_container = service.get("image").or(service.get("build")).is_some();
        if replicas::stated(service) == Some(DeclaredReplicas::Count(0)) {
            continue;
        }
        if mode.ends_with("-job") || matches!(policy, Some("no" | "none")) {
            // A service that publishes ports or has dependents is a server, even if it is not
            // restarted. A dependent that awaits its completion still makes it a job.
            let is_server =
                service.get("ports").is_some() || awaited.contains(key) && !mode.ends_with("-job");
            if !is_server {
                found.jobs.insert(key.to_owned());
            }
        } else if has_container && !matches!(policy, Some("always" | "any" | "unless-stopped")) {
            found.not_restarted.insert(key.into());
        }
    }
    found.not_restarted = &found.not_restarted - &found.jobs;
    found
}

fn dependencies(service: &Map) -> impl Iterator<Item = (&str, &'static str)> {
    let listed = service.get("depends_on").and_then(Node::map);
    listed.into_iter().flat_map(|map| &map.entries).map(|entry| {
        let condition = match entry.node.map().and_then(|map| word(map, "condition")) {
            Some(COMPLETED) => COMPLETED,
            Some("service_healthy") => "service_healthy",
            _ => "service_started",
        };
        (entry.key.as_str(), condition)
    })
}

const COMPLETED: &str = "service_completed_successfully";
