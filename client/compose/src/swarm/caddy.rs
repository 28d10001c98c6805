//! Refuses what caddy-docker-proxy would read from Swarm, and no discovery socket has.

use types::proxy_labels::{is_caddy_label, template_words};

use crate::diagnostic::Findings;
use crate::node::{Entry, Node};

const PREFIX: &str = "caddy";
/// The part of a service's `TaskTemplate` that records have.
const CONTAINER_LABELS: &str = ".TaskTemplate.ContainerSpec.Labels";
/// The other fields of a service that records lack.
const MISSING_FIELDS: [&str; 9] = [
    ".CreatedAt",
    ".JobStatus",
    ".Meta",
    ".PreviousSpec",
    ".Spec.RollbackConfig",
    ".Spec.UpdateConfig",
    ".UpdateStatus",
    ".UpdatedAt",
    ".Version",
];

/// Checks a merged Swarm file.
pub(super) fn check(root: &Node, findings: &mut Findings) {
    let entries = |section| root.get(section).into_iter().flat_map(Node::entries);
    let readers = entries("services").filter(|service| names_caddyfile(&service.node));
    let grants = readers.filter_map(|service| service.node.get("configs"));
    let mounted =
        Vec::from_iter(grants.flat_map(Node::items).filter_map(|item| item.word("source")));
    let custom = entries("services").filter_map(|service| label_prefix(&service.node));
    let prefixes = Vec::from_iter(custom.chain([PREFIX]));
    for Entry { key, place, node } in entries("configs") {
        let is_caddyfile = labels(node).any(|label| prefixes.contains(&label.key.as_str()));
        if is_caddyfile && !mounted.contains(&key.as_str()) {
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
        let value = node.scalar().unwrap_or_default();
        if let Some(missing) = missing_subject(value).filter(|_| is_caddy_label(key, value)) {
            findings
                .strict_error(
                    place,
                    format!("label `{key}` reads {missing}, which discovery does not show"),
                )
                .hint("write the value into the label");
        }
    }
}

/// Describes what the template in a label's `value` reads, and no socket has.
fn missing_subject(value: &str) -> Option<String> {
    let template = value.replace(CONTAINER_LABELS, "");
    let reads_container =
        template.contains(".TaskTemplate") || template.contains("com.docker.stack.image");
    if template.contains("{{") && reads_container {
        return Some("a container setting".into());
    }
    let is_read = |field: &&str| {
        let mut rests = template_words(value).filter_map(|word| word.strip_prefix(field));
        rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    MISSING_FIELDS.into_iter().find(is_read).map(|field| format!("`{field}`"))
}

/// Whether the service gives Caddy the path of a Caddyfile, which may import other files.
fn names_caddyfile(service: &Node) -> bool {
    setting(service, "CADDY_DOCKER_CADDYFILE_PATH", "--caddyfile-path").is_some()
}

/// The label prefix that the service gives Caddy in place of the default.
fn label_prefix(service: &Node) -> Option<&str> {
    setting(service, "CADDY_DOCKER_LABEL_PREFIX", "--label-prefix")
}

/// The value of one of Caddy's settings. A variable takes precedence over a flag, which may be in a
/// script for a shell.
fn setting<'a>(service: &'a Node, variable: &str, flag: &str) -> Option<&'a str> {
    let commands = ["entrypoint", "command"].into_iter().filter_map(|key| service.get(key));
    let arguments = commands.flat_map(Node::items).filter_map(Node::scalar);
    let words = arguments.flat_map(|argument| argument.split([' ', '\t', '\n', '=', '"', '\'']));
    let mut from_flag = words.filter(|word| !word.is_empty()).skip_while(|word| *word != flag);
    let environment = service.get("environment");
    environment.and_then(|variables| variables.word(variable)).or_else(|| from_flag.nth(1))
}

fn labels(owner: &Node) -> impl Iterator<Item = &Entry> {
    owner.get("labels").into_iter().flat_map(Node::entries)
}
