//! Tells the routers' conntrack what it has missed about cached connections.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::SocketAddr;

use overlay::NetnsKey;
use overlay::kernel::netns::Netns;
use overlay::kernel::{FlowsError, track_connections, untrack_connections};
use rustix::time::{ClockId, clock_gettime};

use super::Pass;
use crate::desired::Key;
use crate::error::Error;
use crate::layout::Connection;

/// How long provisional connections still open after the agent has died.
const LEASE_NS: u64 = 2_500_000_000;

impl Pass<'_> {
    /// See [`crate::FastPath::renew_lease`].
    pub(crate) fn renew_lease(&mut self) {
        self.state.lease_ns = uptime_ns() + LEASE_NS;
        self.track_provisional(self.state.lease_ns);
    }

    /// Sets the lease, and gives the provisional connections (`bpf/src/isolated.rs`) conntrack entries.
    /// The next call retries those that fail, while their network uses the fast path.
    pub(crate) fn track_provisional(&mut self, lease_ns: u64) {
        self.failures.check(self.object.set_lease(lease_ns));
        let mut established = BTreeMap::<u32, Vec<Connection>>::new();
        for connection in self.object.take_provisional() {
            if connection.is_established {
                established.entry(connection.key.vni).or_default().push(connection);
            } else {
                // An entry would last for days. The router passes the rest of the handshake.
                self.object.forget(&connection);
            }
        }
        for (vni, connections) in established {
            let Err(error) = self.track(vni, connections.clone()) else {
                self.state.tracking_failed.remove(&vni);
                continue;
            };
            if self.state.tracking_failed.insert(vni) {
                tracing::warn!(%error, "cannot create conntrack entries for new connections");
            }
            if self.state.desired.settings(vni).is_some() {
                self.object.restore_provisional(&connections);
            }
        }
        self.state.tracking_failed.retain(|vni| self.state.desired.settings(*vni).is_some());
    }

    fn track(&mut self, vni: u32, mut connections: Vec<Connection>) -> Result<(), Error> {
        let ends = |connections: &[Connection]| -> Vec<_> {
            connections.iter().map(|connection| connection.ends).collect()
        };
        self.in_router(vni, |ns| {
            // An earlier connection between the same ports may have left an entry.
            untrack_connections(ns, &ends(&connections))?;
            track_connections(ns, &ends(&connections))
        })?;
        // The router has missed the close of those that remain.
        connections.retain(|connection| !self.object.mark_tracked(connection));
        self.in_router(vni, |ns| untrack_connections(ns, &ends(&connections)))
    }

    /// Creates entries for the untracked connections from isolated clients to `servers`, which are
    /// no longer isolated. Without an allow rule, a router cannot infer their direction.
    pub(super) fn hand_over(&self, servers: &BTreeSet<Key>) -> Result<(), Error> {
        let desired = &self.state.desired;
        let cached = self.object.connections();
        for vni in servers.iter().map(|(vni, _)| *vni).collect::<BTreeSet<_>>() {
            let clients = desired.addresses(vni, |mac| desired.group((vni, mac)) != 0);
            let servers = desired.addresses(vni, |mac| servers.contains(&(vni, mac)));
            let untracked = cached
                .iter()
                .filter(|connection| connection.key.vni == vni && connection.is_untracked);
            let affected =
                untracked.map(|connection| connection.ends).filter(|[client, server]| {
                    clients.contains(&client.ip()) && servers.contains(&server.ip())
                });
            self.in_router(vni, |ns| track_connections(ns, &Vec::from_iter(affected)))?;
        }
        Ok(())
    }

    /// See [`crate::FastPath::expire_connections`].
    pub(crate) fn expire_connections(&mut self) {
        self.object.expire_counters();
        let mut waiting = self.object.connections();
        waiting.retain(|connection| connection.data_tick != 0);
        let stalled =
            &mem::replace(&mut self.state.unacknowledged, waiting) & &self.state.unacknowledged;
        if stalled.is_empty() {
            return;
        }
        // If an endpoint's entry has been replaced, the ACK may have taken the ordinary path.
        let current = self.object.serials();
        let is_current = |connection: &&Connection| {
            connection.serials.iter().all(|n| *n == 0 || current.contains(n))
        };
        let mut dead = BTreeMap::<u32, Vec<[SocketAddr; 2]>>::new();
        for connection in
            stalled.iter().filter(is_current).filter(|connection| self.object.forget(connection))
        {
            dead.entry(connection.key.vni).or_default().push(connection.ends);
        }
        for (vni, connections) in dead {
            let result = self.in_router(vni, |ns| untrack_connections(ns, &connections));
            self.failures.check(result);
        }
    }

    fn in_router(
        &self,
        vni: u32,
        change: impl FnOnce(&Netns) -> Result<(), FlowsError>,
    ) -> Result<(), Error> {
        let key = NetnsKey::Network(vni);
        let ns = self.mounts.path(&key).and_then(|path| Netns::open(&path));
        change(&ns.map_err(|e| Error::new(&key, &e))?).map_err(|e| Error::new(&key, &e))
    }
}

/// Reads the clock of `bpf_ktime_get_boot_ns`.
fn uptime_ns() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

#[cfg(test)]
mod tests {
    use fastpath_core::flow::{BOTH_SIDES, Flow, FlowKey};
    use fastpath_core::tables::Flag;
    use fastpath_core::wire::TCP;
    use overlay::kernel::netns::Mounts;
    use overlay::policies::AllowRule;

    use super::*;
    use crate::input::{Input, NetworkInput};
    use crate::object::Object;
    use crate::pass::{Mode, State};

    const VNI: u32 = 7;

    /// Runs `test` with one network, which wants an allow rule and has no namespace.
    fn with_pass(test: impl FnOnce(&mut Pass<'_>)) {
        let run_dir = tempfile::tempdir().expect("a directory");
        let mounts = Mounts::new(run_dir.path()).expect("a directory");
        let (mut object, mut state) = (Object::load().expect("eBPF"), State::default());
        let allowed = BTreeSet::from([AllowRule::Host(1, [10, 0, 0, 2].into())]).into();
        let network = NetworkInput { allowed, ..NetworkInput::default() };
        state.desired.update(Input { networks: [(VNI, network)].into(), ..Input::default() });
        test(&mut Pass::new(Mode::Apply, &mounts, &mut object, &mut state));
    }

    #[test]
    #[ignore = "needs root"]
    fn failed_tracking_is_retried_until_the_network_is_removed() {
        let key = FlowKey { vni: VNI, protocol: TCP.into(), ..FlowKey::default() };
        let flow = Flow { is_untracked: Flag::new(true), acks: BOTH_SIDES, ..Flow::default() };
        let connection = Connection::parse(key, flow).expect("TCP");
        assert!(connection.is_untracked && connection.is_established);
        with_pass(|pass| {
            pass.object.add_flow(key, flow);
            pass.object.restore_provisional(&[connection]);
            pass.renew_lease();
            pass.renew_lease();
            assert_eq!(pass.object.take_provisional(), [connection]);

            pass.object.restore_provisional(&[connection]);
            pass.state.desired.update(Input::default());
            pass.renew_lease();
            assert_eq!(pass.object.take_provisional(), []);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn lease_starts_with_the_first_allow_rule() {
        with_pass(|pass| {
            assert!(!pass.state.needs_lease());
            let before = uptime_ns();
            assert_eq!(pass.add_rules(VNI), Ok(true));
            assert!(pass.state.needs_lease());
            assert!(pass.state.lease_ns >= before + LEASE_NS);
        });
    }
}
