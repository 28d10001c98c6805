//! Finds the settings that cannot be honoured, and without which a service does something else than
//! its file says. Those that are harmless to ignore get a notice instead.

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::Failure;
use serde_json::Value;

use crate::model::{Project, Service, Source};
use crate::view::{self, Settings};

/// A restart delay of at least this length is a schedule, and no backoff.
const SHORTEST_SCHEDULE: Duration = Duration::from_secs(5 * 60);

/// The failures of the services in `keys`. `config` is Compose's output.
pub(crate) fn unsupported_settings(
    project: &Project,
    config: &Value,
    keys: &BTreeSet<String>,
) -> Vec<Failure> {
    let mut failures = Vec::new();
    for key in keys {
        let service = &project.services[key];
        let stated: Settings<'_> = view::read(&config["services"][key]);
        failures.extend(periodic_restart(service, &stated));
        failures.extend(scheduled_job(service, &stated));
        failures.extend(generic_resources(service, &stated));
        failures.extend(shared_local_volume(service));
    }
    failures
}

fn periodic_restart(service: &Service, stated: &Settings<'_>) -> Option<Failure> {
    let delay = compose::parse_duration(stated.deploy.restart_policy.as_ref()?.delay?)?;
    let restarts_after_success = service.settings().restart == Some("always");
    if !service.is_swarm() || !restarts_after_success || delay < SHORTEST_SCHEDULE {
        return None;
    }
    let failure = Failure::new(format!("{} cannot wait for `restart_policy.delay`", service.key))
        .because_of("Docker restarts a container at once, so a periodic task would run nonstop");
    Some(failure.hint(
        "remove `delay`; for a periodic task, also set `replicas: 0`, and run `overlayd service \
         run` from a systemd timer or from cron",
    ))
}

fn scheduled_job(service: &Service, stated: &Settings<'_>) -> Option<Failure> {
    let value = stated.deploy.labels.get("swarm.cronjob.enable")?.0.to_lowercase();
    if !matches!(value.as_str(), "1" | "t" | "true") {
        return None;
    }
    let failure = Failure::new(format!("{} would never run on its schedule", service.key))
        .because_of("swarm-cronjob cannot start overlayd's services");
    Some(failure.hint(
        "remove the label `swarm.cronjob.enable`, and run `overlayd service run` from a systemd \
         timer or from cron",
    ))
}

fn generic_resources(service: &Service, stated: &Settings<'_>) -> Option<Failure> {
    if !service.is_swarm() || stated.deploy.resources.reservations.generic_resources.is_none() {
        return None;
    }
    let failure = Failure::new(format!("{} cannot reserve `generic_resources`", service.key))
        .because_of("it could start on a host without them, and would be assigned none");
    Some(failure.hint(
        "remove the key, and choose the hosts with a constraint on a node label; name a GPU in \
         `environment`, as with NVIDIA_VISIBLE_DEVICES",
    ))
}

/// A `shared` mount ties no service to its host, and its data is not recorded.
fn shared_local_volume(service: &Service) -> Option<Failure> {
    let mount = service.shared_mounts().find(|mount| is_on_local_disk(service, &mount.source))?;
    let failure = Failure::new(format!("{}: {mount} cannot be `shared`", service.key)).because_of(
        "without `driver` or `driver_opts`, each host has its own, so the service would start empty \
         on another host",
    );
    Some(failure.hint(
        "remove the path from `x-overlayd.shared`; or put the volume on shared storage, and declare \
         it `external` if you create it on each host",
    ))
}

/// Whether `source` is a volume that Docker creates in its own directory.
fn is_on_local_disk(service: &Service, source: &Source) -> bool {
    service.volume_definitions().values().any(|volume| {
        matches!(source, Source::Volume(name) if volume.name == Some(name))
            && !volume.external
            && !volume.states_storage()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use compose::{Dialect, Request};
    use serde_json::json;

    use super::*;
    use crate::project::build;

    /// The failures of a file with the service `task`, which may mount the volume `files`.
    fn failures(dialect: Dialect, mut task: Value, volume: Value) -> String {
        task["image"] = json!("x");
        task["networks"] = json!({"default": null});
        let config = json!({"services": {"task": task}, "volumes": {"files": volume}});
        let files = vec![compose::Source { name: "shop.yaml".into(), text: format!("{config:#}") }];
        let request =
            Request { files, project: Some("shop".into()), dialect, ..Request::default() };
        let stack = compose::read(&request).unwrap_or_else(|problems| panic!("{problems}")).stack;
        let none = BTreeMap::new();
        let project = build(&stack, &config, &none, Path::new("/srv"), &none).expect("a project");
        let found = unsupported_settings(&project, &config, &["task".into()].into());
        found.into_iter().map(|failure| failure.message).collect()
    }

    fn with_deploy(dialect: Dialect, deploy: Value) -> String {
        failures(dialect, json!({"deploy": deploy}), json!({"name": "files"}))
    }

    #[test]
    fn restart_delay_is_refused_if_swarm_would_use_it_as_a_schedule() {
        for (dialect, policy, is_refused) in [
            (Dialect::Swarm, json!({"condition": "any", "delay": "24h0m0s"}), true),
            (Dialect::Swarm, json!({"delay": "5m0s"}), true),
            (Dialect::Swarm, json!({"delay": "2m0s"}), false),
            (Dialect::Swarm, json!({"condition": "on-failure", "delay": "1h0m0s"}), false),
            (Dialect::Compose, json!({"condition": "any", "delay": "24h0m0s"}), false),
        ] {
            let found = with_deploy(dialect, json!({"restart_policy": policy}));
            assert_eq!(found.contains("`restart_policy.delay`"), is_refused, "{policy}");
        }
    }

    #[test]
    fn job_of_swarm_cronjob_is_refused() {
        for (value, expected) in [("true", "task would never run on its schedule"), ("false", "")] {
            let deploy = json!({"replicas": 0, "labels": {"swarm.cronjob.enable": value}});
            assert_eq!(with_deploy(Dialect::Swarm, deploy), expected);
        }
    }

    #[test]
    fn generic_resources_are_refused_only_in_a_swarm_file() {
        let gpu = json!({"discrete_resource_spec": {"kind": "gpu", "value": 1}});
        let deploy = json!({"resources": {"reservations": {"generic_resources": [gpu]}}});
        assert!(with_deploy(Dialect::Swarm, deploy.clone()).contains("`generic_resources`"));
        assert_eq!(with_deploy(Dialect::Compose, deploy), "");
    }

    #[test]
    fn shared_volume_on_the_local_disk_is_refused() {
        let mount = json!({"type": "volume", "source": "files", "target": "/files"});
        let task = json!({"volumes": [mount], "x-overlayd": {"shared": "/files"}});
        for (volume, expected) in [
            (json!({"name": "files"}), "task: volume files at /files cannot be `shared`"),
            (json!({"name": "files", "external": true}), ""),
            (json!({"name": "files", "driver_opts": {"type": "nfs"}}), ""),
        ] {
            assert_eq!(failures(Dialect::Compose, task.clone(), volume), expected);
        }
    }
}
