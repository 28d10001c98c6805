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
        roll_out("Changed services", &changed_services(stack, changes), stack, flags)
    } else {
        let all = Vec::from_iter(stack.startup.deploy.keys());
        roll_out("Services to start again", &all, stack, flags)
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

/// The Compose keys of the services with containers that `changes` create or update, and of those
/// that must start together with them.
fn changed_services<'a>(stack: &'a Stack, changes: &[Change]) -> Vec<&'a String> {
    let services = changes.iter().filter(|change| change.subject == "service");
    let names: BTreeSet<_> = services.clone().map(|change| &change.name).collect();
    let mut keys = BTreeSet::from_iter(&stack.containers);
    keys.retain(|key| names.contains(&format!("{}_{}", stack.project, key.to_lowercase())));
    // These have no definition that would show whether they are new.
    if services.clone().any(|change| change.action == "create") {
        keys.extend(&stack.startup.engine_only);
    }
    while let Some(partner) = missing_partner(stack, &keys) {
        keys.insert(partner);
    }
    keys.into_iter().filter(|key| stack.startup.deploy.contains_key(*key)).collect()
}

/// A service outside `keys` that shares namespaces or volumes with one of them.
fn missing_partner<'a>(stack: &'a Stack, keys: &BTreeSet<&String>) -> Option<&'a String> {
    for (sidecar, owners) in &stack.startup.same_host {
        for owner in owners {
            if keys.contains(sidecar) != keys.contains(owner) {
                return Some(if keys.contains(owner) { sidecar } else { owner });
            }
        }
    }
    None
}

fn roll_out(title: &str, keys: &[&String], stack: &Stack, flags: &str) -> Vec<String> {
    if keys.is_empty() {
        return Vec::new();
    }
    let startup = &stack.startup;
    let has_failover = keys.iter().any(|key| startup.deploy[*key].failover.is_some());
    // `rollout` refuses both.
    let command = if has_failover || !startup.deploy_errors.is_empty() {
        format!("docker compose{flags} up -d --no-deps")
    } else {
        format!("overlayd rollout{flags}")
    };
    let mut lines = vec![
        format!("{title}: {}.", some_of(keys)),
        "Run `overlayd up` to deploy on all hosts, or this on each host, listing only the services that it should run:".into(),
        format!("    {command}{}", arguments(keys)),
    ];
    let jobs = Vec::from_iter(keys.iter().filter(|key| startup.lifecycle.jobs.contains(**key)));
    if !jobs.is_empty() {
        lines.push(format!("One-off jobs run on every host that lists them: {}.", some_of(&jobs)));
    }
    lines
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
        stack_with("")
    }

    fn stack_with(service: &str) -> Stack {
        let text = format!(
            "name: shop
networks: {{edge: {{external: true}}}}
services:
  Web: {{image: x, networks: [default, edge]}}
  db: {{image: x}}
  process: {{}}
  sidecar: {{image: x, network_mode: 'service:db'}}
  {service}"
        );
        let files = vec![Source { name: "shop.yaml".into(), text }];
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

    fn advice(stack: &Stack, change: Change) -> String {
        steps(stack, &[change], &LocalNetworks::default(), "")
    }

    #[test]
    fn sidecars_are_started_and_updated_with_their_owner() {
        let stack = stack_with("exporter: {image: x, network_mode: host}");
        let text = advice(&stack, update("service", "shop_db"));
        assert_eq!(commands(&text), ["overlayd rollout db sidecar"]);
        let text =
            advice(&stack, Change { action: "create".into(), ..update("service", "shop_db") });
        assert_eq!(commands(&text), ["overlayd rollout db exporter sidecar"]);
    }

    #[test]
    fn compose_starts_what_rollout_refuses() {
        for setting in ["x-overlayd: {failover: true}", "post_start: [{command: [x]}]"] {
            let stack = stack_with(&format!("api: {{image: x, {setting}}}"));
            let text = advice(&stack, update("service", "shop_api"));
            assert_eq!(commands(&text), ["docker compose up -d --no-deps api"], "{setting}");
        }
    }

    #[test]
    fn a_listed_job_gets_a_warning() {
        let stack = stack_with("seed: {image: x, restart: 'no'}");
        assert!(advice(&stack, update("service", "shop_seed")).ends_with("lists them: seed.\n"));
        assert!(!advice(&stack, update("service", "shop_web")).contains("jobs"));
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
