//! Checks that `failover`, `restart_unhealthy`, `shared` and `disposable` suit a service, and turns
//! on the first two where they are the default.

use api::compose::{PROJECT, RESTART_UNHEALTHY, SERVICE, STARTED_BY_UP, endpoint_labels};
use api::error::{Failure, escape_untrusted};
use api::text::some_of;
use api::types::{Network, Selector};
use compose::{Failover, Stack};

use super::storage;
use crate::model::{Kind, PORTABLE_HINT, Project, START_FIRST_HINT, Service, Source};

/// Checks a sealed service. `live` has the cluster's networks, if [`needs_networks`] says so.
pub(crate) fn check(
    service: &Service,
    project: &Project,
    stack: &Stack,
    live: &[Network],
) -> Result<(), Failure> {
    check_targets(service)?;
    check_shared_sources(service)?;
    check_agreement(service, project)?;
    if service.deploy.failover.is_some()
        && let Some(obstacle) = failover_obstacle(service, project, stack, live)
    {
        return Err(obstacle.refuse(service, "failover"));
    }
    if service.deploy.restart_unhealthy
        && let Some(obstacle) = restart_obstacle(service, project)
    {
        return Err(obstacle.refuse(service, "restart_unhealthy"));
    }
    Ok(())
}

/// Whether [`check`] needs the driver of an external network, which the files do not give.
pub(crate) fn needs_networks(stack: &Stack) -> bool {
    stack.networks.values().any(|network| network.external)
        && stack
            .startup
            .deploy
            .values()
            .any(|deploy| deploy.failover.is_some() || deploy.failover_by_default)
}

/// Turns on `restart_unhealthy` where it is the default and suits the service. It is a part of the
/// version, so it depends on neither the hosts nor the number of replicas.
pub(super) fn apply_default_restarts(project: &mut Project) {
    let suited = project.services.values().filter(|service| {
        service.deploy.restart_unhealthy_by_default && restart_obstacle(service, project).is_none()
    });
    for key in Vec::from_iter(suited.map(|service| service.key.clone())) {
        project.services.entry(key).and_modify(|service| {
            service.deploy.restart_unhealthy = true;
            service.body["labels"][RESTART_UNHEALTHY] = "true".into();
        });
    }
}

/// Turns on `failover` for the sealed service `key`, if that is its default and suits it.
pub(crate) fn apply_default_failover(
    project: &mut Project,
    key: &str,
    stack: &Stack,
    live: &[Network],
) {
    let service = &project.services[key];
    // A pin would keep traffic from the standbys.
    let is_pinned = stack.services.get(key).is_some_and(|request| request.one_replica);
    let reason = failover_obstacle(service, project, stack, live).map(|obstacle| obstacle.reason);
    let is_suited = reason.is_none();
    let reason = reason.or_else(|| is_pinned.then(|| "it writes to a host path".into()));
    project.services.entry(key.to_owned()).and_modify(|service| {
        service.suits_failover = is_suited;
        if service.deploy.failover_by_default {
            service.deploy.failover = reason.is_none().then(Failover::default);
            service.failover_obstacle = reason;
        }
    });
}

/// Why a service cannot have a key.
struct Obstacle {
    reason: String,
    /// What helps, other than removing the key.
    remedy: Option<&'static str>,
}

impl Obstacle {
    fn refuse(self, service: &Service, key: &str) -> Failure {
        let remedy = self.remedy.map(|remedy| format!("{remedy}; or ")).unwrap_or_default();
        Failure::new(format!("{} cannot have `{key}`: {}", service.key, self.reason))
            .hint(format!("{remedy}remove `x-overlayd.{key}`"))
    }
}

/// Why a standby could not replace a replica of the service, whether or not it asks for one.
fn failover_obstacle(
    service: &Service,
    project: &Project,
    stack: &Stack,
    live: &[Network],
) -> Option<Obstacle> {
    let others = || project.services.values().filter(|other| other.key != service.key);
    let common = others().find_map(|other| Some((service.common_mount(other)?, &other.key)));
    let sidecar = others().find(|other| other.shares.contains(&service.key));
    let request = stack.services.get(&service.key);
    let (reason, remedy) = if service.kind == Kind::Job {
        ("it is a job".into(), None)
    } else if service.deploy.global {
        ("it is global, so every eligible node already runs it".into(), None)
    } else if service.data_mounts().next().is_some() {
        (format!("it has data in {}", describe_data(service)), Some(PORTABLE_HINT))
    } else if let Some(mount) = service.single_writer_mount() {
        let reason = format!(
            "it writes to {mount}, which is `shared`, and an unreachable replica may still write \
             when its standby starts"
        );
        (reason, Some(START_FIRST_HINT))
    } else if let Some((mount, other)) = common {
        let reason = format!("it must run beside {other}, which also uses {mount}");
        (reason, Some("give each service its own `disposable` mount, or use a `shared` one"))
    } else if let Some(other) = owner(service).or(sidecar.map(|sidecar| sidecar.key.as_str())) {
        (format!("it shares a namespace or volumes with {other}"), None)
    } else if request.is_none() || !has_overlay(service, stack, live) {
        let reason = "it is not a service on an overlay network, where agents count its replicas";
        (reason.into(), Some("attach it to an overlay network"))
    } else if let Some(what) = service.exclusive {
        let remedy = service.advice().share_host;
        (format!("it has {what}"), Some(remedy))
    } else if service.uses_slot {
        let reason = "it uses {{.Task.Slot}}, and a standby has no slot";
        (reason.into(), Some("use {{.Task.ID}} or {{.Task.Name}}"))
    } else if !request?.select.iter().any(|selector| selects(selector, service, &project.name)) {
        let reason = "`x-overlayd.select` would not select its standbys";
        (reason.into(), Some("select by an `overlayd.` label that the service has under `labels`"))
    } else if service.kind == Kind::MayExit {
        // This comes last, because the key overcomes no other obstacle.
        ("it may be a job; set `x-overlayd.failover` if it is not".into(), None)
    } else {
        return None;
    };
    Some(Obstacle { reason, remedy })
}

fn restart_obstacle(service: &Service, project: &Project) -> Option<Obstacle> {
    let reason = if service.kind == Kind::Job {
        "it is a job".into()
    } else {
        let reference = format!("service:{}", service.key);
        let mut others = project.services.values();
        let sidecar = others.find(|other| namespace_modes(other).any(|mode| mode == reference))?;
        format!("{} shares its namespaces, and would lose them in a restart", sidecar.key)
    };
    Some(Obstacle { reason, remedy: None })
}

/// Lists the mounts with data. The files do not show those that the image declares.
fn describe_data(service: &Service) -> String {
    let mounts = service.data_mounts().map(|mount| {
        if service.settings().volumes.iter().any(|entry| entry.target == mount.target) {
            mount.to_string()
        } else {
            format!("its image's VOLUME {}", escape_untrusted(&mount.target))
        }
    });
    some_of(&Vec::from_iter(mounts))
}

fn namespace_modes(service: &Service) -> impl Iterator<Item = &str> {
    let settings = service.settings();
    [settings.network_mode, settings.ipc, settings.pid].into_iter().flatten()
}

/// A service or container whose namespaces or volumes `service` uses.
fn owner(service: &Service) -> Option<&str> {
    let lender = service.settings().volumes_from.first().copied();
    let lender = lender.and_then(|entry| entry.trim_start_matches("container:").split(':').next());
    namespace_modes(service).find_map(|mode| Some(mode.split_once(':')?.1)).or(lender)
}

fn has_overlay(service: &Service, stack: &Stack, live: &[Network]) -> bool {
    stack.networks.values().map(|network| &network.request).any(|request| {
        let existing = live.iter().find(|other| other.name.eq_ignore_ascii_case(&request.name));
        let driver = existing.map(|network| &network.driver).or(request.driver.as_ref());
        service.overlay_networks.contains(&request.name)
            && driver.is_none_or(|driver| driver == "overlay")
    })
}

/// Whether `selector` matches every container of the service by the labels that endpoints have.
fn selects(selector: &Selector, service: &Service, project: &str) -> bool {
    let settings = service.settings();
    let stated = settings.labels.iter().filter_map(|(&name, &value)| Some((name, value?)));
    let all = stated.chain([(PROJECT, project), (SERVICE, &service.key), (STARTED_BY_UP, "true")]);
    let labels = endpoint_labels(&all.map(|(name, value)| (name.into(), value.into())).collect());
    let has_label = |(name, value): (&String, &String)| labels.get(name) == Some(value);
    selector.name.is_none() && selector.service.is_none() && selector.labels.iter().all(has_label)
}

/// Refuses a listed path at which nothing is mounted.
fn check_targets(service: &Service) -> Result<(), Failure> {
    // A dry run does not pull the image, which may declare more volumes.
    if service.image_identity.is_empty() {
        return Ok(());
    }
    let targets = storage::targets(service);
    let deploy = &service.deploy;
    for (list, paths) in [("shared", &deploy.shared), ("disposable", &deploy.disposable)] {
        let Some(path) = paths.difference(&targets).next() else { continue };
        let key = &service.key;
        let targets = escape_untrusted(&some_of(&Vec::from_iter(&targets)));
        let message = format!("{key} lists {path} as `{list}`, but has no mount at that path");
        let hint = if targets.is_empty() {
            format!("add the mount to `volumes`, or remove `x-overlayd.{list}`")
        } else {
            format!("use the mount's path in the container: {targets}")
        };
        return Err(Failure::new(message).hint(hint));
    }
    Ok(())
}

/// Refuses a shared mount whose source differs between hosts.
fn check_shared_sources(service: &Service) -> Result<(), Failure> {
    for mount in service.shared_mounts() {
        let (cause, hint) = match mount.source {
            Source::Volume(_) | Source::Absolute(_) => continue,
            Source::Anonymous => (
                "each container has its own anonymous volume",
                "remove the path from the list, or mount storage there that every host has",
            ),
            Source::Relative(_) => (
                "a relative path can start in a different directory on each host",
                "use the absolute path at which every host mounts the storage",
            ),
        };
        let message = format!("{}: {mount} cannot be `shared`", service.key);
        return Err(Failure::new(message).because_of(cause).hint(hint));
    }
    Ok(())
}

/// Refuses a source that two mounts classify differently.
fn check_agreement(service: &Service, project: &Project) -> Result<(), Failure> {
    for mount in service.mounts.iter().filter(|mount| mount.source != Source::Anonymous) {
        let own = class(service, &mount.target);
        for other in project.services.values() {
            let mut twins = other.mounts.iter().filter(|twin| twin.source == mount.source);
            let Some(twin) = twins.find(|twin| class(other, &twin.target) != own) else { continue };
            let key = &other.key;
            let target = &twin.target;
            let theirs = class(other, &twin.target);
            return Err(Failure::new(format!(
                "{}: {mount} is {own}, but {key} mounts it at {target} as {theirs}",
                service.key
            ))
            .hint("list all its mounts under the same key of `x-overlayd`, or none of them"));
        }
    }
    Ok(())
}

fn class(service: &Service, target: &str) -> &'static str {
    if service.deploy.shared.contains(target) {
        "`shared`"
    } else if service.deploy.disposable.contains(target) {
        "`disposable`"
    } else {
        "host-local data"
    }
}

#[cfg(test)]
mod tests;
