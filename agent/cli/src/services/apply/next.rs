//! The hint after `apply`: the commands that start backends for services that have none.

use api::types::Service;
use stack::Stack;

/// The commands that start the missing backends, or an empty string. `files` holds the flags for Docker Compose.
pub(super) fn steps(stack: &Stack, services: &[Service], files: &str) -> String {
    let lacks = |name: &str| {
        let is_it = |s: &&Service| {
            s.project.as_deref() == Some(&stack.project)
                && s.name == format!("{}_{name}", stack.project)
        };
        services.iter().find(is_it).is_some_and(|service| service.backends == 0)
    };
    let waiting = stack.services.iter().filter(|(_, service)| lacks(&service.name));
    let (ours, engines): (Vec<_>, Vec<_>) =
        waiting.partition(|(key, _)| !stack.containers.contains(*key));
    let mut text = String::new();
    if !engines.is_empty() {
        let keys: Vec<_> = engines.iter().map(|(key, _)| key.as_str()).collect();
        text += &format!(
            "\nNo container yet: {}. Run this on each host, listing the services that it should run:\n    docker compose{} -p {} up -d --no-deps {}\n",
            keys.join(", "),
            files,
            stack.project,
            keys.join(" "),
        );
    }
    if let Some((_, service)) = ours.first() {
        let names: Vec<_> = ours.iter().map(|(key, _)| key.as_str()).collect();
        let network = service.networks.keys().next().map_or("NETWORK", String::as_str);
        text += &format!(
            "\nNo backend yet: {}. Start one on any host:\n    overlayd run --network {network} --service {}_{} -- COMMAND\n",
            names.join(", "),
            stack.project,
            service.name,
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use stack::{Request, Source, read};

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
}
