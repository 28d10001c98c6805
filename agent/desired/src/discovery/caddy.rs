//! Reads the labels of caddy-docker-proxy, whose values are Go templates. It evaluates a service's
//! labels on the service, and a container's on the container.

use gossip::service::Service;
use gossip::{ClusterState, Network};
use types::proxy_labels::{caddy_reads_label, template_words};

use super::is_in_swarm_stack;
use super::traefik::Labels;

const PREFIX: &str = "caddy";
/// What follows the prefix in the label of a server that a controller configures.
const SERVER_SUFFIX: &str = "_controlled_server";
/// Separates the labels of [`reload_snippet`] from the service's own sites.
const SNIPPET_NUMBER: u32 = 999_999;
/// The fields and the function that Caddy's templates have for a container, and not for a service.
const CONTAINER_WORDS: [&str; 7] =
    [".Image", ".Labels", ".Names", ".NetworkSettings", ".Ports", ".State", "lowestExposedPort"];

/// What remains of a container's `shown` labels for a Caddy that also reads its service. `None` if
/// all of them remain, as they do if the service's templates work only on a container.
pub(super) fn task_labels(
    state: &ClusterState,
    service: &Service,
    shown: &Labels,
) -> Option<Labels> {
    let spec = &service.body.spec;
    let swarm = spec.swarm.as_ref().filter(|_| is_in_swarm_stack(state, service))?;
    let (mut of_service, of_containers) = swarm.split_labels(&spec.labels);
    of_service.retain(|key, _| key.starts_with(PREFIX));
    let needs_container = of_service
        .values()
        .flat_map(|value| template_words(value))
        .any(|word| CONTAINER_WORDS.iter().any(|own| word.starts_with(own)));
    if of_service.is_empty() || needs_container {
        return None;
    }
    let mut labels = shown.clone();
    for key in of_service.into_keys() {
        match of_containers.get(&key) {
            Some(value) => labels.insert(key, value.clone()),
            None => labels.remove(&key),
        };
    }
    Some(labels)
}

/// Whether a template in a service's `labels` reads the label `key`, as a field or with `index`.
/// Only the templates that the socket of `network` shows count.
pub(super) fn reads_label(network: &Network, labels: &Labels, key: &str) -> bool {
    let mut shown = labels.iter().filter(|(own, _)| network.settings.is_discovery_label(own));
    shown.any(|(own, value)| caddy_reads_label(own, value, key))
}

/// Whether a service's `labels` ask a controller to configure its tasks. Any prefix is possible.
pub(super) fn is_controlled_server(labels: &Labels) -> bool {
    labels.keys().any(|key| key.ends_with(SERVER_SUFFIX))
}

/// The labels of an unused snippet that is named after `instances`, if `labels` are those of a
/// controlled server.
///
/// A controller skips an address that it has configured, until its Caddyfile changes. Swarm gives
/// each start a new address, but here a server keeps its own, and would stay without a configuration.
pub(super) fn reload_snippet(labels: &Labels, instances: impl FnOnce() -> String) -> Labels {
    let prefix = labels.keys().find_map(|key| key.strip_suffix(SERVER_SUFFIX));
    let Some(prefix) = prefix else { return Labels::new() };
    let block = format!("{prefix}_{SNIPPET_NUMBER}");
    // Caddy would take the next site for the body of a snippet without a directive.
    let directive = (format!("{block}.respond"), "200".to_owned());
    [(block, format!("(overlayd_{})", instances())), directive].into()
}

/// Whether a Swarm stack's service has that label under `labels`, and so on its containers.
pub(super) fn has_controlled_containers(service: &Service) -> bool {
    let spec = &service.body.spec;
    let Some(swarm) = &spec.swarm else { return false };
    is_controlled_server(&spec.labels) && is_controlled_server(&swarm.split_labels(&spec.labels).1)
}
