//! Names the settings that do less than they do in Swarm or Compose, or than they state.

use std::collections::BTreeMap;

use serde_json::json;

use crate::model::{Kind, Node, Service};
use crate::templates;
use crate::view::{Config, Reservations, Settings};

/// Whether a notice applies to a service, whose settings in Compose's output are the second value.
type Applies = fn(&Service, &Settings<'_>) -> bool;

const CHECKS: [(&str, Applies); 9] = [
    (
        "without `restart:`, containers stay down after a reboot; add `restart: unless-stopped`",
        |service, _| service.kind == Kind::Server && service.settings().restart.is_none(),
    ),
    ("`restart_policy.delay` is ignored; Docker restarts with its own backoff", |_, stated| {
        let delay = stated.deploy.restart_policy.as_ref().and_then(|policy| policy.delay);
        delay.is_some_and(|time| time != "0s")
    }),
    (
        "with `restart_policy.window`, `max_attempts` applies only during the deployment; \
         `overlayd status` reports a later crash loop",
        |service, _| {
            let policy = service.settings().restart.unwrap_or_default();
            service.has_restart_window && policy.contains(':') && service.kind != Kind::Job
        },
    ),
    (
        "`restart_policy.window` is ignored in jobs, and without a limit of attempts",
        |service, _| {
            let policy = service.settings().restart.unwrap_or_default();
            service.has_restart_window && (!policy.contains(':') || service.kind == Kind::Job)
        },
    ),
    (
        "`restart_policy.max_attempts` is ignored; it applies only with `condition: on-failure`",
        |service, stated| {
            let attempts = stated.deploy.restart_policy.as_ref().map(|policy| policy.max_attempts);
            let policy = service.settings().restart.unwrap_or_default();
            attempts.is_some_and(|count| count > 0) && policy != "no" && !policy.contains(':')
        },
    ),
    (
        "`resources.reservations` does not affect placement, so a host can be overcommitted; use \
         constraints or `max_replicas_per_node`",
        |service, stated| {
            let Reservations { cpus, memory, generic_resources } =
                &stated.deploy.resources.reservations;
            !service.is_swarm()
                && (cpus.is_some() || memory.is_some() || generic_resources.is_some())
        },
    ),
    ("`placement.preferences` is ignored; replicas are spread over nodes", |service, stated| {
        service.deploy.spread.is_empty() && stated.deploy.placement.preferences.is_some()
    }),
    ("`rollback_config` is ignored; a rollback reverses the update's steps", |_, stated| {
        stated.deploy.rollback_config.is_some()
    }),
    ("Swarm templates such as {{.Task.Slot}} are not expanded; use fixed values", |service, _| {
        let body = templates::expand(service, &Node::default());
        let text = json!([body, service.volumes]).to_string().replace(' ', "");
        !service.is_swarm()
            && ["{{.Task", "{{.Node", "{{.Service"].iter().any(|start| text.contains(start))
    }),
];

/// Returns one notice for each check that applies, with the services that it applies to.
pub(super) fn list(services: &BTreeMap<String, Service>, config: &Config<'_>) -> Vec<String> {
    let notices = CHECKS.into_iter().filter_map(|(text, applies)| {
        let found = services
            .iter()
            .filter(|(key, service)| applies(service, &config.services[key.as_str()]));
        let keys: Vec<_> = found.map(|(key, _)| key.as_str()).collect();
        (!keys.is_empty()).then(|| format!("{}: {text}", keys.join(", ")))
    });
    let bare = config
        .services
        .iter()
        .filter(|(_, stated)| stated.image.is_none() && stated.build.is_none());
    let bare = bare.map(|(key, _)| format!("{key}: without `image` or `build`, nothing starts"));
    notices.chain(bare).collect()
}
