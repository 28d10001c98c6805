//! Checks whether host ports are in use, before a service or an endpoint publishes them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::bind::{BINDING, BindOutcome, bind_all, seem_taken};
use crate::ports::HostPort;

/// A host port that is in use, and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortInUse {
    /// The port.
    pub port: HostPort,
    /// The owner: a process, as in `nginx (pid 123)`, or an overlayd object, as in
    /// `endpoint app/web`.
    pub by: String,
    /// The Compose project of the container that uses it, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

impl PortInUse {
    /// Whether Docker publishes it for a container on one of Docker's own networks.
    pub fn is_dockers(&self) -> bool {
        self.by.starts_with("docker-proxy ")
    }
}

/// Returns the ports that a process other than the keeper uses. `held` are the ports that the
/// keeper holds or will hold again.
pub async fn by_others(
    ports: impl IntoIterator<Item = HostPort>,
    held: &BTreeSet<HostPort>,
) -> Vec<PortInUse> {
    // Skip ports that the keeper holds on any address: a conflict would be with the keeper itself.
    let ours = |port: &HostPort| {
        held.iter().any(|held| (held.protocol, held.port) == (port.protocol, port.port))
    };
    taken(ports.into_iter().filter(|port| !ours(port)).take(PORTS_ASKED).collect()).await
}

/// Returns those of the given ports that are in use, with their owners.
pub(crate) async fn taken(asked: BTreeSet<HostPort>) -> Vec<PortInUse> {
    let looking = tokio::task::spawn_blocking(move || seem_taken(&asked));
    let seem = looking.await.expect("the port lookup does not panic");
    if seem.is_empty() {
        return Vec::new();
    }
    let _binding = BINDING.lock().await;
    // A port that appears taken may be free in the requested family. Bind it briefly to find out.
    let trying = tokio::task::spawn_blocking(move || {
        let mut in_use = Vec::new();
        for ports in seem.into_iter().collect::<Vec<_>>().chunks(AT_ONCE) {
            let bound = bind_all(&ports.iter().copied().collect(), true).into_iter();
            in_use.extend(bound.filter_map(|(port, became)| match became {
                BindOutcome::Taken(owner) => {
                    Some(PortInUse { port, by: owner.to_string(), project: None })
                }
                _ => None,
            }));
        }
        in_use
    });
    trying.await.expect("the trial bind does not panic")
}

/// The most ports per check. A service cannot publish more.
const PORTS_ASKED: usize = 4_096;
/// Ports that are bound at the same time.
const AT_ONCE: usize = 100;

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use types::spec::Protocol;

    use super::*;

    #[tokio::test]
    async fn other_owners_are_reported_but_not_the_keeper() {
        let server = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let taken = server.local_addr().expect("bound").port();
        let other = TcpListener::bind("127.0.0.1:0").expect("another one is free");
        let free = other.local_addr().expect("bound").port();
        drop(other);
        let asked =
            [taken, free].map(|port| HostPort { protocol: Protocol::Tcp, port, address: None });

        let found = by_others(asked, &BTreeSet::new()).await;
        let [PortInUse { port, by, .. }] = found.as_slice() else {
            panic!("one is taken: {found:?}")
        };
        assert_eq!((port.port, port.address), (taken, None));
        assert!(by.ends_with(&format!("(pid {})", std::process::id())), "{by}");

        // Checking a free port must not bind it, because that could make a starting server fail.
        let binding = BINDING.lock().await;
        let within = std::time::Duration::from_secs(60);
        let alone =
            tokio::time::timeout(within, by_others(asked[1..].to_vec(), &BTreeSet::new())).await;
        assert_eq!(alone.expect("the check does not block"), []);
        drop(binding);

        let held = BTreeSet::from([HostPort { address: Some([127, 0, 0, 1].into()), ..*port }]);
        assert_eq!(by_others(asked, &held).await, []);
    }
}
