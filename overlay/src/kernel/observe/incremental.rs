//! Decides which namespaces a reconcile pass reads.
//!
//! The result of the previous pass is trusted except where it is dirty. State that is neither
//! changed nor dirty is not even computed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::namespace::{NamespaceDump, namespace, some_links};
use super::sandbox_addresses::SandboxAddresses;
use super::veth_pairs::{RawLinks, join_pairs};
use crate::intent::Intent;
use crate::kernel::Kernel;
use crate::kernel::error::ObserveError;
use crate::kernel::monitor::listeners::DirtySet;
use crate::kernel::netns::NetnsError;
use crate::names::port_mac;
use crate::plan::forget_port;
use crate::scope::Scope;
use crate::state::{Link, LinkKind, Namespace, NetnsKey, NodeState};

/// The result of the previous reconcile pass, which need not be read again.
#[derive(Clone, Debug)]
pub struct PreviousPass<'a> {
    /// The intent that the previous pass applied.
    pub intent: &'a Intent,
    /// The namespaces that may differ from it.
    pub dirty: BTreeSet<NetnsKey>,
}

/// The desired and observed state for one reconcile pass. Both omit the same parts: see [`Scope`].
#[derive(Debug)]
pub struct Observation {
    /// The state that this host should converge to.
    pub desired: NodeState,
    /// The current state. An unreadable or quarantined sandbox is assumed to match the desired
    /// state, because its processes can make it unreadable at will.
    pub observed: NodeState,
    /// The namespaces that were read.
    pub read: BTreeSet<NetnsKey>,
    /// The addresses in each sandbox that was read, including those that overlayd does not manage.
    pub addresses: BTreeMap<String, SandboxAddresses>,
    /// The sandboxes that could not be read, with the error.
    pub unreadable: BTreeMap<NetnsKey, ObserveError>,
}

impl Kernel {
    /// Reads all managed objects in the host namespace and every mounted one. `desired` selects the
    /// sysctls to read, and the shapes that tables are compared with.
    ///
    /// # Errors
    ///
    /// One of the dumps failed. A plan computed from partial state would be wrong.
    pub async fn observe(&self, desired: &NodeState) -> Result<NodeState, ObserveError> {
        let Observation { observed, unreadable: unseen, .. } =
            self.observe_most(desired.clone()).await?;
        unseen.into_values().next().map_or(Ok(observed), Err)
    }

    /// Like [`observe`](Self::observe), but an unreadable sandbox is not an error.
    ///
    /// # Errors
    ///
    /// A namespace that is not a sandbox cannot be read.
    pub async fn observe_most(&self, desired: NodeState) -> Result<Observation, ObserveError> {
        let mut due = BTreeSet::from([NetnsKey::Host]);
        due.extend(self.mounts().list().map_err(ObserveError::List)?);
        self.read(desired, NodeState::default(), &due).await
    }

    /// Like [`observe_most`](Self::observe_most), but covers only what differs from `known`, is
    /// dirty in it, or had a notification since the last call. Without `known` it reads everything.
    ///
    /// # Errors
    ///
    /// As [`observe_most`](Self::observe_most). The next call must then pass no `known`.
    pub async fn observe_changed(
        &self,
        intent: &Intent,
        known: Option<PreviousPass<'_>>,
    ) -> Result<Observation, ObserveError> {
        // Free expired expectations here too. A large plan leaves many, and the next plan may not
        // come soon.
        self.expected().forget_old();
        let DirtySet { namespaces: mut due, links } = self.take_dirty();
        let filters = Path::new("/proc/sys/net/bridge").exists();
        let as_before = self.inner.filters_bridges.swap(filters, Ordering::Relaxed) == filters;
        let Some(known) = known.filter(|_| as_before) else {
            return self.observe_most(NodeState::from_intent(intent)).await;
        };
        due.extend(known.dirty);
        let mut scope = Scope::between(known.intent, intent);
        for (vni, names) in &links {
            scope.add_macs(*vni, names.iter().filter_map(|name| port_mac(name)));
        }
        // The loop repeats only if `due` has grown, so it terminates.
        loop {
            due.iter().for_each(|ns| scope.add(ns.clone()));
            let (mut previous_state, desired) = states(&mut scope, known.intent, intent);
            let unknown = desired.namespaces.iter().filter(|(ns, wanted)| {
                previous_state
                    .namespaces
                    .get(ns)
                    .is_none_or(|existing| !covers(ns, existing, wanted))
            });
            due.extend(unknown.map(|(ns, _)| ns.clone()));
            due.extend(previous_state.namespaces.keys().filter(|ns| !self.is_there(ns)).cloned());
            for (vni, names) in &links {
                let ns = NetnsKey::Network(*vni);
                if !due.contains(&ns)
                    && self.refresh(&mut previous_state, &ns, names).await.is_none()
                {
                    due.insert(ns);
                }
            }
            if !due.iter().all(|ns| scope.is_whole(ns)) {
                continue;
            }
            let observation = self.read(desired, previous_state, &due).await?;
            let count = due.len();
            due.extend(lost_ends(&observation).cloned());
            if due.len() == count {
                return Ok(observation);
            }
        }
    }

    fn is_there(&self, ns: &NetnsKey) -> bool {
        *ns == NetnsKey::Host || self.mounts().path(ns).is_ok_and(|path| path.exists())
    }

    /// Rereads some links of a network. `None` if the whole namespace must be read instead.
    async fn refresh(
        &self,
        previous_state: &mut NodeState,
        key: &NetnsKey,
        names: &BTreeSet<String>,
    ) -> Option<()> {
        let existing = previous_state.namespaces.get_mut(key)?;
        let mut seen = some_links(key, &self.open(key).ok()?, existing.clone(), names).await?;
        for name in names {
            let (before, mut current) = match (existing.links.get(name), seen.remove(name)) {
                (Some(before), Some(current)) => (before, current),
                (None, None) => continue,
                _ => return None,
            };
            if let (LinkKind::Veth { .. }, LinkKind::Veth { .. }) = (&before.kind, &current.kind) {
                current.kind = before.kind.clone();
            }
            // A port for a container engine is created outside the reconcile pass, without a
            // bridge.
            let is_loose = current.master != before.master;
            if current.kind != before.kind || (is_loose && port_mac(name).is_none()) {
                return None;
            }
            let existing = Arc::make_mut(existing);
            existing.links.insert(name.clone(), current);
            if is_loose {
                forget_port(existing, name);
            }
        }
        Some(())
    }

    /// Reads the namespaces in `due`, and assumes that the others are unchanged.
    async fn read(
        &self,
        desired: NodeState,
        mut unread: NodeState,
        due: &BTreeSet<NetnsKey>,
    ) -> Result<Observation, ObserveError> {
        let quarantined = self.quarantined();
        unread.namespaces.retain(|key, _| !due.contains(key) && !quarantined.contains(key));
        let mut observed = NodeState::default();
        let mut links = RawLinks::new();
        let mut unseen = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        for key in due.difference(&quarantined) {
            self.begin_operation();
            let ns = match self.open(key) {
                Ok(ns) => ns,
                // Close the sockets of a missing namespace. The namespace will be recreated, and
                // the sockets would keep the old one alive.
                Err(error) if is_missing(&error) => {
                    self.ignore(key);
                    continue;
                }
                Err(source) => return Err(ObserveError::Open { ns: key.to_string(), source }),
            };
            let mut wanted = desired.namespaces.get(key).cloned();
            if *key == NetnsKey::Tunnels {
                wanted = wanted.map(|tunnels| self.inner.tunnel_endpoints.lock().restore(tunnels));
            }
            match namespace(key, &ns, wanted, &self.inner.writers).await {
                Ok(NamespaceDump { seen, raw, neighbours, addresses: found }) => {
                    if let (NetnsKey::Sandbox(name), Some(found)) = (key, found) {
                        addresses.insert(name.clone(), found);
                    }
                    match neighbours {
                        Some(neighbours) => self.recent_addresses().saw(neighbours),
                        None => self.recent_addresses().mark_incomplete(),
                    }
                    observed.namespaces.insert(key.clone(), Arc::new(seen));
                    links.insert(key.clone(), raw);
                }
                Err(error) if matches!(key, NetnsKey::Sandbox(_)) => {
                    unseen.insert(key.clone(), error);
                }
                Err(error) => return Err(error),
            }
        }
        if !unseen.is_empty() || !due.is_disjoint(&quarantined) {
            self.recent_addresses().mark_incomplete();
        }
        let as_wanted = |key: &NetnsKey| Some((key.clone(), desired.namespaces.get(key)?.clone()));
        unread.namespaces.extend(quarantined.iter().chain(unseen.keys()).filter_map(as_wanted));
        join_pairs(&mut observed, &links, &desired, &unread);
        observed = observed.sharing(&desired);
        observed.namespaces.append(&mut unread.namespaces);
        let read = links.into_keys().collect();
        Ok(Observation { desired, observed, read, addresses, unreadable: unseen })
    }
}

/// Whether the namespace is missing. A mount point without a mount is treated as missing.
fn is_missing(error: &NetnsError) -> bool {
    match error {
        NetnsError::Open { source, .. } => source.kind() == io::ErrorKind::NotFound,
        error => matches!(error, NetnsError::NotANamespace { .. } | NetnsError::Name(_)),
    }
}

/// The previous and the desired state, within a scope.
fn states(scope: &mut Scope, before: &Intent, current: &Intent) -> (NodeState, NodeState) {
    let [before, current] = scope.narrow([before, current]);
    let desired = NodeState::from_intent(&current);
    if before == current {
        (desired.clone(), desired)
    } else {
        (NodeState::from_intent(&before).sharing(&desired), desired)
    }
}

/// Whether the previous state of a namespace is enough to plan from, without reading it. The
/// namespace must be read if a new sysctl is wanted, a table's shape changes, a VLAN is no longer
/// wanted (it may be the operator's), or anything but elements changes in a sandbox (where foreign
/// objects may conflict).
fn covers(key: &NetnsKey, existing: &Arc<Namespace>, wanted: &Arc<Namespace>) -> bool {
    if Arc::ptr_eq(existing, wanted) {
        return true;
    }
    let shapes =
        [existing, wanted].map(|ns| ns.tables.iter().map(|(of, table)| (of, &table.shape)));
    let [existing_shapes, wanted_shapes] = shapes;
    let is_wanted = |(name, link): (&String, &Link)| {
        !matches!(link.kind, LinkKind::Vlan(_)) || wanted.links.contains_key(name)
    };
    let [before, after] =
        [existing, wanted].map(|ns| (&ns.links, &ns.addresses, &ns.routes, &ns.rules));
    existing_shapes.eq(wanted_shapes)
        && wanted.sysctls.keys().all(|path| existing.sysctls.contains_key(path))
        && existing.links.iter().all(is_wanted)
        && (!matches!(key, NetnsKey::Sandbox(_)) || before == after)
}

/// The namespaces whose assumed state still has the peer of a deleted veth. Deleting one end
/// deletes both, so these namespaces must be read.
fn lost_ends(observation: &Observation) -> impl Iterator<Item = &NetnsKey> {
    let wanted = observation
        .read
        .iter()
        .filter_map(|ns| Some((ns, observation.desired.namespaces.get(ns)?)));
    let missing = wanted.flat_map(|(ns, wanted)| {
        wanted.links.iter().filter(|(name, _)| observation.observed.link(ns, name).is_none())
    });
    let ends = missing.filter_map(|(_, link)| link.far_end());
    ends.filter(|(far, name)| observation.observed.link(far, name).is_some()).map(|(far, _)| far)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sharing::{Parent, Vlan};

    #[test]
    fn unwanted_vlan_is_read_before_removal() {
        let parent = Parent { index: 2, lowest_index: 2, name: "eth0".into() };
        let mut host = Namespace::default();
        host.links.insert("eth0.40".into(), Link::tagged(&Vlan { parent, id: 40 }));
        let existing = Arc::new(host.clone());
        assert!(covers(&NetnsKey::Host, &existing, &Arc::new(host)));
        assert!(!covers(&NetnsKey::Host, &existing, &Arc::default()));
    }
}
