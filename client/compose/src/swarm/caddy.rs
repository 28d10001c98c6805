//! Refuses what caddy-docker-proxy would read from Swarm, and no discovery socket has.

use crate::diagnostic::Findings;
use crate::node::{Entry, Node};

const PREFIX: &str = "caddy";
/// The part of a service's `TaskTemplate` that records have.
const CONTAINER_LABELS: &str = ".TaskTemplate.ContainerSpec.Labels";

/// Checks a merged Swarm file.
pub(super) fn check(root: &Node, findings: &mut Findings) {
    let entries = |section| root.get(section).into_iter().flat_map(Node::entries);
    let readers = entries("services").filter(|service| names_caddyfile(&service.node));
    let grants = readers.filter_map(|service| service.node.get("configs"));
    let mounted =
        Vec::from_iter(grants.flat_map(Node::items).filter_map(|item| item.word("source")));
    for Entry { key, place, node } in entries("configs") {
        if labels(node).any(|label| label.key == PREFIX) && !mounted.contains(&key.as_str()) {
            findings
                .strict_error(place, format!("caddy-docker-proxy cannot find config `{key}` by its label"))
                .hint(format!(
                    "add `configs: [{key}]` and the variable `CADDY_DOCKER_CADDYFILE_PATH=/{key}` to \
                     its service or controller; combine several Caddyfiles with `import`"
                ));
        }
    }
    let deploys = entries("services").filter_map(|service| service.node.get("deploy"));
    for Entry { key, place, node } in deploys.flat_map(labels) {
        let template = node.scalar().unwrap_or_default().replace(CONTAINER_LABELS, "");
        let reads_definition =
            template.contains(".TaskTemplate") || template.contains("com.docker.stack.image");
        if key.starts_with(PREFIX) && template.contains("{{") && reads_definition {
            findings
                .strict_error(
                    place,
                    format!(
                        "label `{key}` reads a container setting, which discovery does not show"
                    ),
                )
                .hint("write the value into the label");
        }
    }
}

/// Whether the service gives Caddy the path of a Caddyfile, which may import other files.
fn names_caddyfile(service: &Node) -> bool {
    let environment = service.get("environment");
    let commands = ["entrypoint", "command"].into_iter().filter_map(|key| service.get(key));
    let mut arguments = commands.flat_map(Node::items).filter_map(Node::scalar);
    environment.and_then(|variables| variables.word("CADDY_DOCKER_CADDYFILE_PATH")).is_some()
        || arguments.any(|argument| argument.contains("--caddyfile-path"))
}

fn labels(owner: &Node) -> impl Iterator<Item = &Entry> {
    owner.get("labels").into_iter().flat_map(Node::entries)
}
