//! Decides which TCP ports a container without a health check must listen on to be ready: those
//! that its service's containers listened on before the update.

use std::ops::RangeInclusive;
use std::rc::Rc;

use api::types::{Protocol, ServiceRequest};

use crate::concurrent::join_all;
use crate::model::{Container, Kind, Service, ServicePlan, State, Step};
use crate::run::context::Run;
use crate::run::expected_ports::{ExpectedPorts, Ports};

impl ExpectedPorts {
    /// Reads the ports of a service's running containers, and keeps them for the rest of the run. It
    /// must precede the first stop.
    pub(in crate::run) async fn record(run: &Run<'_>, service: &Service, plan: &ServicePlan) {
        let running = running_containers(run, service);
        if service.kind != Kind::Server || running.is_empty() {
            return;
        }
        let key = &service.key;
        let (old, new) = match &run.definitions {
            Some(all) => (targets(all.saved.get(key)), targets(all.wanted.get(key))),
            None => Default::default(),
        };
        let is_on_host = service.is_on_host_network();
        let has_clients = is_on_host || exposed(service).next().is_some() || !new.is_empty();
        let has_predecessor =
            |step: &Step| step.old.as_ref().is_some_and(|old| old.state == State::Running);
        let mut expected = Self {
            version: service.version.clone(),
            starts_first: plan.stop_first.is_none() && plan.steps.iter().all(has_predecessor),
            ..Self::default()
        };
        if is_on_host || shares_network(run, service) {
            expected.obstacle = has_clients.then_some("it shares its network namespace");
        } else if let Some(listening) = common_ports(run, &running).await {
            expected.old = without_random(listening, &stated(service, &old));
            expected.new = after_change(&expected.old, &old, &new).into();
            let is_unknown = has_clients && expected.new.borrow().is_empty();
            expected.obstacle = is_unknown.then_some("its containers listen on no fixed TCP port");
        } else {
            expected.obstacle = Some("its sockets cannot be read in /proc");
        }
        run.expected_ports.borrow_mut().insert(service.key.clone(), Rc::new(expected));
    }
}

/// The fixed ports that a service's `replicas` listen on, or `None` if they cannot be read.
pub(in crate::run) async fn listening_ports(
    run: &Run<'_>,
    service: &Service,
    replicas: &[Container],
    targets: &Ports,
) -> Option<Ports> {
    let listening = common_ports(run, &Vec::from_iter(replicas.iter().take(MAX_SAMPLES))).await;
    Some(without_random(listening?, &stated(service, targets)))
}

fn exposed(service: &Service) -> impl Iterator<Item = String> {
    service.settings().expose.into_iter().map(|port| port.0)
}

/// The `targets`, and the TCP ports of `expose`.
fn stated(service: &Service, targets: &Ports) -> Ports {
    let exposed = exposed(service).filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
    exposed.chain(targets.iter().copied()).collect()
}

/// A few running containers of a service, of earlier versions if there are any.
fn running_containers<'a>(run: &'a Run<'_>, service: &Service) -> Vec<&'a Container> {
    let (current, earlier): (Vec<_>, Vec<_>) = run
        .prepared
        .world
        .all_containers()
        .filter(|container| container.service == service.key && container.state == State::Running)
        .partition(|container| container.version.as_ref() == Some(&service.version));
    let mut running = if earlier.is_empty() { current } else { earlier };
    running.truncate(MAX_SAMPLES);
    running
}

/// The ports that the containers have in common. One that does not listen yet is ignored. Returns
/// `None` if none can be read.
async fn common_ports(run: &Run<'_>, containers: &[&Container]) -> Option<Ports> {
    let read =
        |container| async move { run.host(container).ok()?.listening_ports(container).await };
    let all = join_all(containers.iter().copied().map(read)).await.into_iter().flatten();
    all.reduce(|a, b| if a.is_empty() || b.is_empty() { &a | &b } else { &a & &b })
}

/// Whether the listeners of another container are in the same network namespace.
fn shares_network(run: &Run<'_>, service: &Service) -> bool {
    let mode = service.settings().network_mode.unwrap_or_default();
    let as_owner = format!("service:{}", service.key);
    let mut services = run.prepared.project.services.values();
    mode.starts_with("service:")
        || mode.starts_with("container:")
        || services.any(|other| other.settings().network_mode == Some(&as_owner))
}

/// The container ports that a definition sends TCP traffic to, directly or through a proxy.
pub(in crate::run) fn targets(definition: Option<&ServiceRequest>) -> Ports {
    let Some(ServiceRequest { ports, labels, .. }) = definition else { return Ports::new() };
    let published = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    let published = published.flat_map(|port| (port.target..=u16::MAX).take(port.count.into()));
    let proxied = labels.iter().filter(|(key, _)| key.ends_with(".port"));
    published.chain(proxied.filter_map(|(_, value)| value.parse().ok())).collect()
}

/// Drops the ports that the kernel may have chosen, unless the files have `stated` them.
fn without_random(mut listening: Ports, stated: &Ports) -> Ports {
    listening.retain(|port| !EPHEMERAL.contains(port) || stated.contains(port));
    listening
}

/// The ports of a version that may replace some targets with others.
fn after_change(listening: &Ports, old_targets: &Ports, new_targets: &Ports) -> Ports {
    let removed = old_targets - new_targets;
    let added = new_targets - old_targets;
    if added.is_empty() || listening.is_disjoint(&removed) {
        return listening.clone();
    }
    &(listening - &removed) | &added
}

/// Linux's default for `ip_local_port_range`, which every new network namespace has.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;
const MAX_SAMPLES: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_the_new_version_never_opens_is_awaited_once() {
        let expected = ExpectedPorts { new: Ports::from([80, 9229]).into(), ..Default::default() };
        let container = Container { version: Some(String::new()), ..Container::default() };
        expected.narrow(&container, Some([].into()));
        assert_eq!(expected.for_container(&container), [80, 9229].into());
        expected.narrow(&container, Some([80, 81].into()));
        assert_eq!(expected.for_container(&container), [80].into());
    }

    #[test]
    fn a_port_in_the_ephemeral_range_counts_only_if_it_is_stated() {
        let listening = [80, 41_234, 50_051].into();
        assert_eq!(without_random(listening, &[50_051].into()), [80, 50_051].into());
    }

    #[test]
    fn a_new_target_is_awaited_only_in_place_of_an_old_one() {
        let after = |new: &[u16]| {
            let new = new.iter().copied().collect();
            Vec::from_iter(after_change(&[80, 9000].into(), &[80].into(), &new))
        };
        assert_eq!(after(&[81]), [81, 9000]);
        assert_eq!(after(&[80, 81]), [80, 9000]);
        assert_eq!(after(&[]), [80, 9000]);
    }
}
