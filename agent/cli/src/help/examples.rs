//! The examples that `--help`, the man pages and the CLI reference show for each command.

use clap::Command;

/// Adds the examples to `command` and its subcommands. `path` is the command's words, without
/// `overlayd`.
pub(super) fn apply(command: Command, path: &str) -> Command {
    let prefix = format!("{path} ");
    let own = EXAMPLES.iter().filter(|example| **example == path || example.starts_with(&prefix));
    let lines: String = own.map(|example| format!("\n  overlayd {example}")).collect();
    let header = *command.get_styles().get_header();
    let command = match lines.is_empty() || command.has_subcommands() {
        true => command,
        false => command.after_help(format!("{header}Examples:{header:#}{lines}")),
    };
    command.mut_subcommands(|sub| {
        let path = format!("{prefix}{}", sub.get_name());
        apply(sub, path.trim_start())
    })
}

/// Each line is shown under the command that it starts with.
const EXAMPLES: &[&str] = &[
    "agent --advertise eth1",
    "agent --join 192.0.2.1 --token-file /etc/overlayd/token",
    "apply",
    "apply -f compose.yaml -p shop",
    "apply -f compose.yaml -f production.yaml --prune --dry-run",
    "attach --network app --container web",
    "attach --network app --netns /run/netns/test --name test",
    "backup /root/overlayd.backup",
    "bugreport",
    "bugreport -o /root/report.tar.gz",
    "capture web -w web.pcapng",
    "capture web -w dns.pcapng -c 100 --duration 1m udp port 53",
    "cluster raise-level",
    "cluster set encrypted=true",
    "cluster set workers-may=networks=32,serve,services",
    "completions bash",
    "dashboard",
    "dashboard --listen 127.0.0.1:8000",
    "demo down",
    "demo exec 1 -- overlayd status",
    "demo up --hosts 5",
    "detach app/web --drain",
    "diff -f compose.yaml -p shop",
    "doctor",
    "down -f stack.yml -p shop",
    "endpoint inspect app/web",
    "endpoint ls --network app",
    "events --json",
    "events --since 1h --subject service",
    "exec web -- ss -ltn",
    "exec app/web -- curl -s http://api/",
    "flows",
    "flows --from web --since 10m",
    "flows --denied --follow",
    "image prune --dry-run",
    "init",
    "init --advertise eth1 --pool 10.64.0.0/12,24 --encrypted",
    "install --prefix /usr/local",
    "ipam status",
    "join 192.0.2.1",
    "join 192.0.2.1 --token-file token.txt --ephemeral=1h30m",
    "key rotate",
    "logs -p shop web --follow",
    "logs -p shop web --previous --timestamps",
    "service restart shop_web",
    "service logs shop_web --since 10m --follow",
    "man network create",
    "network connect db web",
    "network create app",
    "network create db --subnet 10.1.0.0/24 --encrypted --internal",
    "network create lan -d macvlan -o parent=eth0 --subnet 192.0.2.0/24 --ip-range 192.0.2.128/26",
    "network create proxy --discovery",
    "network disconnect db web",
    "network inspect app",
    "network ls",
    "network rm app db",
    "network update app --ipv4-only-dns",
    "network update proxy --discovery --discovery-labels gatus.,glance.",
    "network update shop_default --ipv4-only-dns=false",
    "node approve 7Q4KX2",
    "node demote host2",
    "node update host2 --label-add disk=ssd",
    "node drain host2",
    "node drain host2 --undo",
    "node drain host2 --move",
    "node inspect host2",
    "node leave",
    "node ls",
    "node new-identity",
    "node promote host3",
    "node promote --recovery-key recovery.key",
    "node reject 7Q4KX2",
    "node rm host3",
    "node pre-shutdown",
    "node trust-disk",
    "plan",
    "policy allow web db:5432",
    "policy allow tier=front cache:6379,6380",
    "policy allow '*' dns:53/udp,53/tcp",
    "policy allow-to worker api.example.com:443 '*.example.org:443'",
    "policy allow-to '*' --none --network app",
    "policy isolate app",
    "policy learn app --for 1h30m",
    "policy ls",
    "policy refused",
    "policy rm 4f7kq2xm",
    "policy sources admin:8080 198.51.100.0/24",
    "policy test web db:5432",
    "restore /root/overlayd.backup",
    "rm -f compose.yaml -p shop",
    "rollout -f stack.yml -p shop web",
    "run --network app --name web -- python3 -m http.server 80",
    "run --network app -- curl -s http://web/",
    "run --network shop_front --service shop_web -- ./server",
    "service drain shop_web web1",
    "service exec shop_db",
    "service exec shop_web --node host2 -- nginx -t",
    "service forward shop_db 15432:5432",
    "service inspect shop_web",
    "service ls",
    "service move shop_db host2",
    "service ps shop_web",
    "service rm shop_web",
    "service scale shop_web=5",
    "service update --image web:1.3 shop_web",
    "stack config -c stack.yml -c production.yml",
    "stack deploy -c stack.yml shop",
    "stack deploy -c stack.yml -c production.yml --secrets-dir secrets --prune shop",
    "stack history shop",
    "stack rebalance shop",
    "stack rm shop",
    "stack rollback shop",
    "stack rollback shop --to 4 --dry-run",
    "stack ls",
    "stack ps shop",
    "stack ps shop --filter node=host2 --no-trunc",
    "stack services shop",
    "status",
    "status --local --check=error",
    "teardown",
    "test",
    "test host1 host2",
    "test --throughput host1 host2",
    "token create --ttl 1h30m --uses 5",
    "token create --role manager",
    "token ls",
    "token revoke 4f7kq2xm",
    "top services",
    "uninstall --purge",
    "up -f stack.yml -p shop",
    "up -f stack.yml -p shop --dry-run web",
    "up --ssh-user deploy --ssh-host h2=h2.example.com",
    "verify --repair",
    "wait --converged --in-sync --timeout 2m",
    "wait --service shop_web --backends 2",
    "why web db:5432",
    "why web example.com:443",
    "why outside host1:8080",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_parses() {
        for example in EXAMPLES {
            let words = example.split(' ').map(|word| word.trim_matches('\''));
            if let Err(error) = crate::parse(["overlayd"].into_iter().chain(words)) {
                panic!("{example}: {error}");
            }
        }
    }

    #[test]
    fn every_visible_command_has_an_example() {
        fn check(command: &Command) {
            let has_example = command.get_after_help().is_some();
            assert!(has_example || command.has_subcommands(), "{}", command.get_name());
            command.get_subcommands().filter(|sub| !sub.is_hide_set()).for_each(check);
        }
        check(&crate::command());
    }
}
