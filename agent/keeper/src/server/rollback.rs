//! Keeps the host's DNS server open while an agent of 0.1.0 starts, after a rollback.
//!
//! A 0.1.0 agent applies its first intent before it has computed the host's zones. It asks the
//! keeper to drop the host's sockets, and opens new ones some milliseconds later. The keeper
//! refuses that request, so the agent reconnects, and by then it has the zones.
//!
//! That agent also removes the redirect of 127.0.0.79:53, before it opens any socket. The keeper
//! therefore binds port 53 as soon as the agent connects.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};

use tracing::warn;

use super::namespaces::NamespaceServers;
use crate::file_id::FileId;
use crate::message::{self, HOST, HOST_NETNS, Request};
use crate::sockets::{self, HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS};

/// The version whose agent needs this module.
pub(super) const RELEASED: &str = "0.1.0";

/// Serves port 53 beside the redirect's target, and returns the servers to report to an agent of
/// 0.1.0.
///
/// The server at the redirect's target is not reported, because the agent would drop it while
/// conntrack entries still send existing flows there.
pub(super) async fn serve_port_53(served: &NamespaceServers) -> BTreeMap<String, FileId> {
    let mut serving = served.ids().await;
    let [direct, target] = [HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS].map(message::host);
    let Some(&id) = serving.get(&target) else { return serving };
    if !serving.contains_key(&direct) {
        let serve = async {
            let sockets = sockets::open_here(HOST_DNS_ADDRESS)?;
            served.serve(direct.clone(), HOST_NETNS.into(), id, sockets).await
        };
        if let Err(error) = serve.await {
            warn!(%error, "cannot serve the host's DNS on port 53 for an agent of {RELEASED}");
            return serving;
        }
        serving.insert(direct, id);
    }
    serving.remove(&target);
    serving
}

/// Closes the sockets that [`serve_port_53`] did not report, if the agent's request drops the
/// sockets on port 53.
pub(super) async fn drop_omitted(served: &NamespaceServers, request: &Request) {
    if matches!(request, Request::Drop { sandbox } if *sandbox == message::host(HOST_DNS_ADDRESS)) {
        served.drop(&message::host(HOST_DNS_LISTEN_ADDRESS)).await;
    }
}

/// Counts the consecutive `Drop` requests that were refused, across connections.
#[derive(Debug, Default)]
pub(super) struct EarlyDrops(AtomicU8);

impl EarlyDrops {
    /// Starts to watch the connection of a client of this version.
    pub(super) fn watch(&self, build: &str) -> Watch<'_> {
        Watch { refused: &self.0, is_starting: build == RELEASED }
    }
}

/// The state of one connection.
pub(super) struct Watch<'a> {
    refused: &'a AtomicU8,
    /// The client is an agent of 0.1.0, and has not sent the host's zones.
    is_starting: bool,
}

impl Watch<'_> {
    /// Whether to refuse the connection's next request.
    pub(super) fn refuses(&mut self, request: &Request) -> bool {
        match request {
            Request::Drop { sandbox } if self.is_starting && sandbox.starts_with(HOST) => {
                if self.refused.fetch_add(1, Ordering::Relaxed) < LIMIT {
                    return true;
                }
            }
            Request::Domain { .. } => self.is_starting = false,
            _ => return false,
        }
        self.refused.store(0, Ordering::Relaxed);
        false
    }
}

/// How many times a `Drop` request is refused before it is accepted. The agent retries once a
/// second, and its request is legitimate if `dns.listen` is turned off.
const LIMIT: u8 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn drop_of(sandbox: &str) -> Request {
        Request::Drop { sandbox: sandbox.into() }
    }

    #[test]
    fn only_an_early_drop_of_the_host_by_a_released_agent_is_refused() {
        let (drops, host) = (EarlyDrops::default(), drop_of("host/127.0.0.79:53"));
        assert!(!drops.watch("0.2.0").refuses(&host));
        let mut released = drops.watch("0.1.0");
        assert!(!released.refuses(&drop_of("sandbox")));
        assert!(released.refuses(&host));
        assert!(!released.refuses(&Request::Domain { zones: Default::default(), settings: None }));
        assert!(!released.refuses(&host));
    }

    #[test]
    fn an_agent_that_insists_is_obeyed() {
        let (drops, host) = (EarlyDrops::default(), drop_of("host/127.0.0.79:53"));
        let refused: Vec<_> = (0..6).map(|_| drops.watch("0.1.0").refuses(&host)).collect();
        assert_eq!(refused, [true, true, true, true, false, true]);
    }
}
