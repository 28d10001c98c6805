//! The hints of `apply`: the commands that start missing backends, and the services that must not
//! run on several hosts.

use std::collections::BTreeSet;

use api::text::some_of;
use api::types::Service;
use compose::Stack;

use super::difference::line;
use super::files::quoted;

/// The commands that start the missing backends, or an empty string. `files` holds the flags for
/// Docker Compose.
pub(super) fn steps(stack: &Stack, services: &[Service], files: &str) -> String {
    let project = &stack.project;
    let idle = services.iter().filter(|s| s.project.as_ref() == Some(project) && s.backends == 0);
    let idle: BTreeSet<_> = idle.map(|service| &service.name).collect();
    let waiting =
        stack.services.iter().filter(|(_, s)| idle.contains(&format!("{project}_{}", s.name)));
    let (ours, engines): (Vec<_>, Vec<_>) =
        waiting.partition(|(key, _)| !stack.containers.contains(*key));
    let mut lines = compose_step(stack, engines.iter().map(|(key, _)| *key).collect(), files);
    if let Some((_, service)) = ours.first() {
        let names: Vec<_> = ours.iter().map(|(key, _)| key).collect();
        let network = service.networks.keys().next().map_or("NETWORK", String::as_str);
        lines.extend([
            String::new(),
            format!("No backend yet: {}. Start one on any host:", some_of(&names)),
            format!(
                "    overlayd run --network {} --service {project}_{} -- COMMAND",
                quoted(network.as_ref()),
                service.name
            ),
        ]);
    }
    lines.iter().map(|text| line(text)).collect()
}

/// The lines with the Compose command for the `waiting` services. It always includes the services
/// that are left to the engine, because the cluster does not know whether they run.
fn compose_step(stack: &Stack, waiting: Vec<&String>, files: &str) -> Vec<String> {
    let startup = &stack.startup;
    let untracked: Vec<_> = startup.engine_only.iter().collect();
    let mut said = Vec::new();
    if !waiting.is_empty() {
        said.push(format!("No container yet: {}.", some_of(&waiting)));
    }
    if !untracked.is_empty() {
        said.push(format!("Left to the container engine: {}.", some_of(&untracked)));
    }
    if said.is_empty() {
        return Vec::new();
    }
    // `--no-deps` starts only the listed services, and keeps the `depends_on` order among them.
    let (mut pending, mut keys, mut pairs) =
        ([waiting, untracked].concat(), BTreeSet::new(), Vec::new());
    while let Some(key) = pending.pop() {
        if keys.insert(key) {
            for other in startup.same_host.get(key).into_iter().flatten() {
                pairs.push(format!("{key} with {other}"));
                pending.push(other);
            }
        }
    }
    pairs.sort();
    let separator = if keys.iter().any(|key| key.starts_with('-')) { " --" } else { "" };
    let keys: String = keys.iter().map(|key| format!(" {}", quoted(key.as_ref()))).collect();
    let mut lines = vec![String::new()];
    if !pairs.is_empty() {
        lines.push(format!("These must share a host: {}.", some_of(&pairs)));
    }
    lines.extend([
        format!(
            "{} Run this on each host, listing the services that it should run:",
            said.join(" ")
        ),
        format!("    docker compose{files} -p {} up -d --no-deps{separator}{keys}", stack.project),
    ]);
    lines
}

#[cfg(test)]
mod tests {
    use compose::{Request, Source, read};

    use super::*;
    use crate::fixtures;

    #[test]
    fn the_hint_starts_services_without_backends() {
        let text = "name: shop\nservices:\n  web: {image: nginx}\n  db: {build: db}\n  cache: {}\n";
        let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
        let stack = read(&Request { files, ..Request::default() }).expect("a good stack").stack;
        let service = |name: &str, backends| Service {
            name: format!("shop_{name}"),
            project: Some("shop".into()),
            backends,
            ..fixtures::services().remove(0)
        };
        let none = [service("web", 0), service("db", 0), service("cache", 0)];
        let all = steps(&stack, &none, " -f 'my shop.yaml' --env-file prod.env");
        let expected = "
No container yet: db, web. Run this on each host, listing the services that it should run:
    docker compose -f 'my shop.yaml' --env-file prod.env -p shop up -d --no-deps db web

No backend yet: cache. Start one on any host:
    overlayd run --network shop_default --service shop_cache -- COMMAND
";
        assert_eq!(all, expected);
        let some = [service("web", 0), service("db", 1), service("cache", 1)];
        let rest = steps(&stack, &some, " -f compose.yaml");
        assert!(
            rest.ends_with("\n    docker compose -f compose.yaml -p shop up -d --no-deps web\n"),
            "{rest}"
        );
        let served = [service("web", 1), service("db", 1), service("cache", 1)];
        assert_eq!(steps(&stack, &served, ""), "");
    }

    fn parse(services: &str) -> Stack {
        let text = format!("name: shop\nservices:\n{services}");
        let files = vec![Source { name: "shop.yaml".into(), text }];
        read(&Request { files, ..Request::default() }).expect("a good stack").stack
    }

    #[test]
    fn the_command_starts_what_is_left_to_the_engine_with_its_owner() {
        let mut stack = parse(
            "
  vpn: {image: x}
  web: {image: x}
  app: {image: x, network_mode: 'service:vpn'}
  probe: {image: x, network_mode: host}
  tool: {image: x, network_mode: none, profiles: [debug]}",
        );
        let expected = "
These must share a host: app with vpn.
Left to the container engine: app, probe. Run this on each host, listing the services that it should run:
    docker compose -p shop up -d --no-deps app probe vpn
";
        assert_eq!(steps(&stack, &[], ""), expected);
        stack.startup.engine_only = ["-v".into(), "a'; b\n".into()].into();
        let text = steps(&stack, &[], "");
        assert!(text.ends_with("--no-deps -- -v 'a'\\''; b\\n'\n"), "{text}");
    }
}
