//! What `apply` advises for the containers, which it does not change itself.

use std::collections::BTreeSet;

use api::text::some_of;
use api::types::Change;
use compose::Stack;

use super::difference::line;
use super::files::quoted;
use super::local_networks::LocalNetworks;

/// The remaining steps, or an empty string. `flags` select the files and the project, for Docker
/// Compose and for `overlayd rollout`.
pub(super) fn steps(
    stack: &Stack,
    changes: &[Change],
    local_networks: &LocalNetworks,
    flags: &str,
) -> String {
    // Replacing a host-local network removes all of the project's containers there.
    let rollout = if local_networks.by_node.is_empty() {
        roll_out("Changed services", &changed_services(stack, changes), flags)
    } else {
        roll_out("Services to start again", &Vec::from_iter(stack.startup.deploy.keys()), flags)
    };
    let mut text = String::new();
    for paragraph in [replace_local_networks(stack, local_networks, flags), rollout] {
        if !paragraph.is_empty() {
            text.push('\n');
            text.extend(paragraph.iter().map(|text| line(text)));
        }
    }
    text
}

/// Compose keeps using a host-local network, so that network must be removed first.
fn replace_local_networks(stack: &Stack, found: &LocalNetworks, flags: &str) -> Vec<String> {
    let ours = stack.networks.values().filter(|network| !network.external);
    let ours: BTreeSet<_> = ours.map(|network| &network.request.name).collect();
    let mut lines = Vec::new();
    for (node, names) in &found.by_node {
        lines.push(format!(
            "On {node}, replace the host-local {} with the cluster's. This removes all of the project's containers there, including those of other files. New containers keep named volumes, but not anonymous ones:",
            some_of(&Vec::from_iter(names))
        ));
        // An orphan would keep the network in use.
        lines.push(format!("    docker compose{flags} down --remove-orphans"));
        for name in names {
            if !ours.contains(name) {
                lines.push(format!("    docker network rm{}", arguments(&[name])));
            }
            // Compose would create a local network again if it ran before the agent's sync.
            lines.push(format!(
                "    until docker network ls -f driver=overlayd | grep -qF {}; do sleep 1; done",
                quoted(format!(" {name} ").as_ref())
            ));
        }
    }
    if found.has_unchecked_nodes {
        lines.push("If another host runs this stack under plain Compose, first follow the hint of `overlayd status` there.".into());
    }
    lines
}

/// The Compose keys of the services with containers that `changes` create or update.
fn changed_services<'a>(stack: &'a Stack, changes: &[Change]) -> Vec<&'a String> {
    let services = changes.iter().filter(|change| change.subject == "service");
    let names: BTreeSet<_> = services.map(|change| &change.name).collect();
    let mut keys = Vec::from_iter(&stack.containers);
    keys.retain(|key| names.contains(&format!("{}_{}", stack.project, key.to_lowercase())));
    keys
}

fn roll_out(title: &str, keys: &[&String], flags: &str) -> Vec<String> {
    if keys.is_empty() {
        return Vec::new();
    }
    vec![
        format!("{title}: {}.", some_of(keys)),
        "Run `overlayd up` to deploy on all hosts, or this on each host, listing only the services that it should run:".into(),
        format!("    overlayd rollout{flags}{}", arguments(keys)),
    ]
}

/// Quotes positional arguments for a shell.
fn arguments(names: &[&String]) -> String {
    let separator = if names.iter().any(|name| name.starts_with('-')) { " --" } else { "" };
    names.iter().fold(separator.to_owned(), |text, name| text + " " + &quoted(name.as_ref()))
}

#[cfg(test)]
mod tests {
    use compose::{Request, Source, read};

    use super::*;

    fn stack() -> Stack {
        let text = "name: shop
services:
  Web: {image: x, networks: [default, edge]}
  db: {image: x}
  process: {}
  sidecar: {image: x, network_mode: 'service:db'}
networks: {edge: {external: true}}";
        let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
        read(&Request { files, ..Request::default() }).expect("a good stack").stack
    }

    fn update(subject: &str, name: &str) -> Change {
        Change {
            action: "update".into(),
            subject: subject.into(),
            name: name.into(),
            id: None,
            fields: Vec::new(),
        }
    }

    fn commands(text: &str) -> Vec<&str> {
        text.lines().filter_map(|line| line.strip_prefix("    ")).collect()
    }

    #[test]
    fn only_changed_services_with_containers_are_rolled_out() {
        let mut changes = vec![update("service", "shop_process"), update("network", "shop_db")];
        assert_eq!(steps(&stack(), &changes, &LocalNetworks::default(), " -p shop"), "");
        changes.push(update("service", "shop_web"));
        let text = steps(&stack(), &changes, &LocalNetworks::default(), " -p shop");
        assert!(text.starts_with("\nChanged services: Web.\n"), "{text}");
        assert_eq!(commands(&text), ["overlayd rollout -p shop Web"]);
    }

    #[test]
    fn replacing_a_local_network_warns_about_other_files_and_starts_all_services() {
        let names = ["edge".to_owned(), "shop_default".to_owned()].into();
        let by_node = [("h2".to_owned(), names)].into();
        let found = LocalNetworks { by_node, has_unchecked_nodes: false };
        let text = steps(&stack(), &[], &found, " -p shop");
        assert!(text.starts_with("\nOn h2, ") && text.contains("other files"), "{text}");
        let expected = [
            "docker compose -p shop down --remove-orphans",
            "docker network rm edge",
            "until docker network ls -f driver=overlayd | grep -qF ' edge '; do sleep 1; done",
            "until docker network ls -f driver=overlayd | grep -qF ' shop_default '; do sleep 1; done",
            "overlayd rollout -p shop Web db sidecar",
        ];
        assert_eq!(commands(&text), expected);
    }

    #[test]
    fn arguments_are_neither_flags_nor_commands() {
        assert_eq!(arguments(&[&"-v".into(), &"a'; b".into()]), r" -- -v 'a'\''; b'");
    }
}
