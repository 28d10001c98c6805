//! Reads the labels of caddy-docker-proxy, whose values are Go templates. It evaluates a service's
//! labels on the service, and a container's on the container.

use gossip::ClusterState;
use gossip::service::Service;

use super::is_in_swarm_stack;
use super::traefik::Labels;

const PREFIX: &str = "caddy";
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
    let needs_container = |word: &str| CONTAINER_WORDS.iter().any(|own| word.starts_with(own));
    if of_service.is_empty() || template_words(&of_service).any(needs_container) {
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
pub(super) fn reads_label(labels: &Labels, key: &str) -> bool {
    template_words(labels).any(|word| {
        word == key || word.split_once(".Labels.").is_some_and(|(_, field)| field == key)
    })
}

/// Whether a service's `labels` ask a controller to configure its tasks. Any prefix is possible.
pub(super) fn is_controlled_server(labels: &Labels) -> bool {
    labels.keys().any(|key| key.ends_with("_controlled_server"))
}

/// The fields, functions and strings between the braces in Caddy's labels.
fn template_words(labels: &Labels) -> impl Iterator<Item = &str> {
    let values = labels.iter().filter(|(key, _)| key.starts_with(PREFIX)).map(|(_, value)| value);
    let openings = values.flat_map(|value| value.split("{{").skip(1));
    let actions = openings.filter_map(|rest| Some(rest.split_once("}}")?.0));
    actions.flat_map(|action| action.split([' ', '\n', '(', ')', '|', '$', '"', '`']))
}
