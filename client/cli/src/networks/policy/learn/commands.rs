//! The commands that lock a network down, and deny no recorded connection at any step.
//!
//! The first policy for a server isolates it, which cuts its other clients. It also resets the
//! server's own connections to endpoints that are not isolated yet. So a temporary policy comes
//! first and goes last. It isolates all endpoints at once, and opens the recorded ports to all.
//!
//! That would open the endpoints that are isolated already. If there are any, each open server gets
//! its own temporary policy instead, before the servers that connect to it.
//!
//! The temporary policies list ports for the sake of UDP. With all ports, a router could accept a
//! reply as the start of a flow, and would deny that flow once the policy is removed.

use std::collections::BTreeSet;

use api::text::some_of;
use api::types::Network;
use gossip::PolicyBody;

use super::connections::{Connections, Ports};

/// The commands for a network. `open` has the targets that accept all traffic now.
pub(super) fn lock_down(
    network: &Network,
    connections: &Connections,
    open: &BTreeSet<&str>,
    warnings: &mut String,
) -> anyhow::Result<String> {
    let mut text = String::new();
    let mut temporary_ids = Vec::new();
    if !open.is_empty() {
        text += "# Temporary: allow all clients on the recorded ports until the policies are complete.\n";
    }
    for target in servers_first(connections, open, warnings) {
        let ports = ports_of(connections, target);
        text += &allow(network, "*", target, &ports);
        temporary_ids.push(policy_id(network, "*", target, &ports)?);
    }
    text += "# Allow the recorded connections, and deny all others.\n";
    for (pair, ports) in connections {
        text += &allow(network, &pair.client, &pair.server, ports);
    }
    text += &format!("overlayd policy isolate {}\n", network.name);
    if !temporary_ids.is_empty() {
        text += "# Remove what was temporary.\n";
        text += &format!("overlayd policy rm {}\n", temporary_ids.join(" "));
    }
    Ok(text)
}

/// The ID that a policy will have. It is derived from the policy's content.
pub(super) fn policy_id(
    network: &Network,
    from: &str,
    to: &str,
    ports: &Ports,
) -> anyhow::Result<String> {
    let policy = PolicyBody::new(network.id.parse()?, from.parse()?, to.parse()?, ports.clone());
    Ok(policy.id().to_string())
}

/// Sorts the targets so that each comes after those that it connects to.
fn servers_first<'a>(
    connections: &Connections,
    targets: &BTreeSet<&'a str>,
    warnings: &mut String,
) -> Vec<&'a str> {
    let mut sorted = Vec::new();
    let mut pending = targets.clone();
    loop {
        let to_pending = connections
            .keys()
            .filter(|pair| pair.client != pair.server && pending.contains(pair.server.as_str()));
        let waiting: BTreeSet<_> = to_pending.map(|pair| pair.client.as_str()).collect();
        let ready: Vec<_> = pending.extract_if(.., |target| !waiting.contains(target)).collect();
        if ready.is_empty() {
            break;
        }
        sorted.extend(ready);
    }
    let in_cycles = Vec::from_iter(pending);
    if !in_cycles.is_empty() {
        *warnings += &format!(
            "warning: open connections between {} can be reset once, because they form a cycle and existing policies rule out isolating all endpoints at once\n",
            some_of(&in_cycles)
        );
    }
    sorted.extend(in_cycles);
    sorted
}

/// The recorded ports of a server, or of all for `*`.
fn ports_of(connections: &Connections, target: &str) -> Ports {
    let to_target = connections.iter().filter(|(pair, _)| target == "*" || pair.server == target);
    let mut union = Ports::new();
    for (_, ports) in to_target {
        union.extend(ports);
        if ports.is_empty() || union.len() > PolicyBody::MAX_PORTS {
            return Ports::new();
        }
    }
    union
}

fn allow(network: &Network, from: &str, to: &str, ports: &Ports) -> String {
    let mut target = to.to_owned();
    for (index, port) in ports.iter().enumerate() {
        target.push(if index == 0 { ':' } else { ',' });
        target += port.to_string().trim_end_matches("/tcp");
    }
    let quoted = |word: &str| if word.starts_with('*') { format!("'{word}'") } else { word.into() };
    format!(
        "overlayd policy allow --network {} {} {}\n",
        network.name,
        quoted(from),
        quoted(&target)
    )
}

#[cfg(test)]
pub(super) mod tests {
    use gossip::NetworkId;

    use super::super::connections::tests::traffic;
    use super::*;

    pub(in super::super) fn network(name: &str) -> Network {
        let id = NetworkId::from_bytes([1; 16]).to_string();
        let sample = crate::fixtures::networks().remove(0);
        Network { id, name: name.into(), routes: Default::default(), ..sample }
    }

    /// The commands without their common parts, and the warnings.
    fn commands(flows: &[impl AsRef<str>], open: &[&str]) -> (Vec<String>, String) {
        let mut warnings = String::new();
        let open = open.iter().copied().collect();
        let text = lock_down(&network("app"), traffic(flows).on("app"), &open, &mut warnings);
        let text = text.expect("valid names").replace("--network app ", "");
        let commands = text.lines().filter_map(|line| line.strip_prefix("overlayd policy "));
        (commands.map(String::from).collect(), warnings)
    }

    #[test]
    fn a_temporary_policy_comes_first_and_goes_last() {
        let flows = ["app web db 5432/tcp", "app web dns 53/udp", "app web dns 53/tcp"];
        let ports = ports_of(traffic(&flows).on("app"), "*");
        let id = policy_id(&network("app"), "*", "*", &ports).expect("valid");
        let expected = [
            "allow '*' '*:53,53/udp,5432'",
            "allow web db:5432",
            "allow web dns:53,53/udp",
            "isolate app",
            &format!("rm {id}"),
        ];
        assert_eq!(commands(&flows, &["*"]).0, expected);
        assert_eq!(commands(&flows, &[]).0, expected[1..4]);
    }

    #[test]
    fn open_servers_are_isolated_before_their_clients() {
        let flows = ["app a b 1/tcp", "app b b 2/tcp", "app b vault 3/tcp", "app proxy a 4/tcp"];
        let (printed, warnings) = commands(&flows, &["a", "b"]);
        assert_eq!(printed[..3], ["allow '*' b:1,2", "allow '*' a:4", "allow a b:1"]);
        assert_eq!(warnings, "");
        let (printed, warnings) = commands(&["app a b 1/tcp", "app b a 2/tcp"], &["a", "b"]);
        assert_eq!(printed[..2], ["allow '*' a:2", "allow '*' b:1"]);
        assert!(warnings.contains("between a, b can be reset"), "{warnings}");
    }

    #[test]
    fn too_many_ports_become_all_ports() {
        let of_one: Vec<_> = (1..100).map(|port| format!("app a b {port}/tcp")).collect();
        assert_eq!(commands(&of_one, &["*"]).0[..2], ["allow '*' '*'", "allow a b"]);
        let of_all: Vec<_> = (1..300).map(|port| format!("app a{port} b {port}/tcp")).collect();
        assert_eq!(commands(&of_all, &["*"]).0[..2], ["allow '*' '*'", "allow a1 b:1"]);
    }
}
