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
        failures.extend(unresolved_link(service, &stated));
        failures.extend(unexpanded_template(service));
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

fn unresolved_link(service: &Service, stated: &Settings<'_>) -> Option<Failure> {
    // Docker's other networks resolve the names of services, but not the aliases of links.
    let is_on_bridge = stated.network_mode == Some("bridge");
    let has_alias = |link: &str| link.split_once(':').is_some_and(|(name, alias)| name != alias);
    let link = stated.links.iter().find(|link| is_on_bridge || has_alias(link))?;
    if !service.overlay_networks.is_empty() {
        return None;
    }
    let failure = Failure::new(format!("{}: `{link}` in `links` would not resolve", service.key))
        .because_of("links add names only on the cluster's networks");
    Some(failure.hint(
        "put both services on a network of the project, or replace the link with `depends_on`",
    ))
}

/// A template that would give each replica its own data or identity, where it stays as text.
fn unexpanded_template(service: &Service) -> Option<Failure> {
    let has = |text: &str, fields: &[&str]| {
        fields.iter().any(|field| text.replace(' ', "").contains(&format!("{{{{.{field}")))
    };
    let mut sources = service.mounts.iter().filter_map(|mount| mount.source.name());
    let Settings { hostname, environment, .. } = service.settings();
    let values = environment.values().flatten().map(|value| value.0.as_str());
    let mut identity = environment.keys().copied().chain(values).chain([hostname]);
    let is_used = sources.any(|source| has(source, &["Task.", "Node.", "Service."]))
        || identity.any(|text| has(text, &["Task.Slot}}", "Task.ID}}", "Task.Name}}"]));
    if service.is_swarm() || !is_used {
        return None;
    }
    let failure =
        Failure::new(format!("{} has a Swarm template that `up` does not expand", service.key))
            .because_of("all its replicas would get the same mount, `hostname` or variable");
    Some(failure.hint("deploy the file with `overlayd stack deploy`, or use a fixed value"))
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
    use serde_json::json;

    use std::collections::BTreeMap;
    use std::path::Path;

    use compose::{Dialect, Request};

    use super::*;
    use crate::project::build;

    /// The failures of a file with the service `task`, which may mount the volume `files`.
    fn failures(dialect: Dialect, mut task: Value, volume: Value) -> String {
        task["image"] = json!("x");
        if task["network_mode"].is_null() {
            task["networks"] = json!({"default": null});
        }
        let config =
            json!({"services": {"task": task, "db": {"image": "x"}}, "volumes": {"files": volume}});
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

    #[test]
    fn link_that_would_not_resolve_is_refused() {
        for (task, is_refused) in [
            (json!({"network_mode": "bridge", "links": ["db"]}), true),
            (json!({"network_mode": "bridge"}), false),
            (json!({"links": ["db:database"]}), false),
        ] {
            let found = failures(Dialect::Compose, task.clone(), json!({"name": "files"}));
            assert_eq!(found.contains("`links`"), is_refused, "{task}");
        }
    }

    #[test]
    fn only_a_link_with_another_name_needs_a_network_of_the_cluster() {
        for (link, is_refused) in [("db:database", true), ("db:db", false), ("db", false)] {
            let settings = json!({"links": [link]});
            let found = unresolved_link(&Service::default(), &view::read(&settings));
            assert_eq!(found.is_some(), is_refused, "{link}");
        }
    }

    #[test]
    fn template_that_separates_replicas_is_refused_where_it_stays_text() {
        let path = json!({"type": "bind", "source": "/srv/{{.Node.Hostname}}", "target": "/data"});
        for (task, is_refused) in [
            (json!({"volumes": [path]}), true),
            (json!({"environment": {"ID": "{{ .Task.Slot }}"}}), true),
            (json!({"hostname": "{{.Task.Name}}"}), true),
            (json!({"hostname": "{{.Node.Hostname}}"}), false),
            (json!({"environment": {"RULE": "{{.Node.Address}}"}}), false),
            (json!({"command": ["{{.Task.Slot}}"]}), false),
        ] {
            let found = failures(Dialect::Compose, task.clone(), json!({"name": "files"}));
            assert_eq!(found.contains("template"), is_refused, "{task}");
        }
    }
}
