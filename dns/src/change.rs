//! Incremental updates of the zones, so that the cost of updating a copy depends only on what
//! changed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use imbl::OrdMap;
use imbl::ordset::DiffItem;
use serde::{Deserialize, Serialize};
use types::{Diff, extend_packed};

use crate::zone::{SandboxView, Scope, ServiceRecords, Upstreams, Zone, Zones};

/// The difference between two states of the zones. In each map, `None` removes the entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZonesChange {
    /// Whether this replaces the previous state completely.
    pub whole: bool,
    /// Zones that changed, by the key of [`Zones::networks`].
    pub networks: BTreeMap<String, Option<ZoneChange>>,
    /// Views that changed, by sandbox.
    pub sandboxes: BTreeMap<String, Option<SandboxView>>,
    /// The new TTL, in seconds.
    pub ttl: Option<u32>,
    /// The new upstreams.
    pub upstreams: Option<Upstreams>,
}

/// The difference between two states of a zone. For a new zone, it holds the whole content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneChange {
    /// The network's new name.
    pub name: Option<String>,
    /// Names that changed.
    pub names: BTreeMap<String, Option<Vec<IpAddr>>>,
    /// PTR records that changed.
    pub pointers: BTreeMap<IpAddr, Option<String>>,
    /// Services that changed.
    pub services: BTreeMap<String, Option<ServiceRecords>>,
    /// Scopes that changed.
    pub scopes: BTreeMap<String, Option<Scope>>,
    /// Scoped names that were added (`true`) or removed.
    pub scoped_names: BTreeMap<String, bool>,
}

impl ZonesChange {
    /// The change that replaces any state with `zones`.
    pub fn whole(zones: &Zones) -> Self {
        Self {
            whole: true,
            ttl: Some(zones.ttl),
            upstreams: Some(zones.upstreams.clone()),
            ..Self::between(&Zones::default(), zones)
        }
    }

    /// The change from `old` to `new`.
    pub fn between(old: &Zones, new: &Zones) -> Self {
        let zone = |old: Option<&Zone>, new: &Zone| {
            old.map_or_else(|| between(&Zone::default(), new), |old| between(old, new))
        };
        Self {
            whole: false,
            networks: changed(&old.networks, &new.networks, zone),
            sandboxes: changed(&old.sandboxes, &new.sandboxes, |_, new| (**new).clone()),
            ttl: (old.ttl != new.ttl).then_some(new.ttl),
            upstreams: (old.upstreams != new.upstreams).then(|| new.upstreams.clone()),
        }
    }

    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Applies this change to `zones`.
    pub fn apply(self, zones: &mut Zones) {
        if self.whole {
            *zones = Zones::default();
        }
        for (key, change) in self.networks {
            let Some(change) = change else {
                zones.networks.remove(&key);
                continue;
            };
            let zone = zones.networks.entry(key).or_default();
            if let Some(name) = change.name {
                zone.name = name;
            }
            put(&mut zone.names, change.names);
            put(&mut zone.pointers, change.pointers);
            put(&mut zone.services, change.services);
            put(&mut zone.scopes, change.scopes);
            for (name, is_added) in change.scoped_names {
                if is_added {
                    zone.scoped_names.insert(name);
                } else {
                    zone.scoped_names.remove(&name);
                }
            }
        }
        put(&mut zones.sandboxes, self.sandboxes);
        if let Some(ttl) = self.ttl {
            zones.ttl = ttl;
        }
        if let Some(upstreams) = self.upstreams {
            zones.upstreams = upstreams;
        }
    }
}

fn between(old: &Zone, new: &Zone) -> ZoneChange {
    let scoped_names = old.scoped_names.diff(&new.scoped_names).map(|item| match item {
        DiffItem::Add(name) => (name.clone(), true),
        DiffItem::Remove(name) => (name.clone(), false),
    });
    ZoneChange {
        name: (old.name != new.name).then(|| new.name.clone()),
        names: changed(&old.names, &new.names, |_, new| new.clone()),
        pointers: changed(&old.pointers, &new.pointers, |_, new| new.to_string()),
        services: changed(&old.services, &new.services, |_, new| new.clone()),
        scopes: changed(&old.scopes, &new.scopes, |_, new| new.clone()),
        scoped_names: scoped_names.collect(),
    }
}

/// Entries of `new` that are not the same in `old`, and `None` for those that are gone.
fn changed<K: Ord + Clone, V, M: Diff<K, V>, C>(
    old: &M,
    new: &M,
    change: impl Fn(Option<&V>, &V) -> C,
) -> BTreeMap<K, Option<C>> {
    let changed = old.changed(new);
    changed.map(|(key, [old, new])| (key.clone(), new.map(|new| change(old, new)))).collect()
}

fn put<K: Ord + Clone, V: Clone>(
    map: &mut OrdMap<K, V>,
    changes: BTreeMap<K, Option<impl Into<V>>>,
) {
    for (key, _) in changes.iter().filter(|(_, value)| value.is_none()) {
        map.remove(key);
    }
    extend_packed(map, changes.into_iter().filter_map(|(key, value)| Some((key, value?.into()))));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::zone::{ScopedName, SrvPortRange, Target};

    fn address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            any::<[u8; 4]>().prop_map(IpAddr::from),
            any::<[u8; 16]>().prop_map(IpAddr::from)
        ]
    }

    prop_compose! {
        fn served()(
            ports in prop::collection::vec((80u16..82, prop::option::of("[ab]")), 0..3),
            targets in prop::collection::vec(("[a-d]", 0u16..3), 0..3),
        ) -> ServiceRecords {
            let ports = ports.into_iter().map(|(first, name)| {
                SrvPortRange { protocol: "tcp".into(), first, last: first + 1, name }
            });
            let targets = targets.into_iter().map(|(name, weight)| Target { name, weight });
            ServiceRecords { ports: ports.collect(), targets: targets.collect() }
        }
    }

    prop_compose! {
        fn scope()(
            addresses in prop::collection::vec(address(), 0..2),
            names in prop::collection::btree_map("[a-d]", prop_oneof![
                Just(ScopedName::Own), Just(ScopedName::OwnFirst), "[a-d]".prop_map(ScopedName::Link)
            ], 0..3),
        ) -> Scope {
            Scope { addresses, names }
        }
    }

    prop_compose! {
        fn zone()(
            name in "[a-c]",
            names in prop::collection::btree_map("[a-d]", prop::collection::vec(address(), 0..3), 0..4),
            pointers in prop::collection::btree_map((0u8..4).prop_map(|n| IpAddr::from([10, 0, 0, n])), "[a-d]", 0..4),
            services in prop::collection::btree_map("[a-d]", served(), 0..3),
            scopes in prop::collection::btree_map("[a-c]", scope(), 0..3),
            scoped_names in prop::collection::btree_set("[a-d]", 0..3),
        ) -> Zone {
            Zone {
                name,
                names: names.into(),
                pointers: pointers.into_iter().collect(),
                services: services.into(),
                scopes: scopes.into(),
                scoped_names: scoped_names.into_iter().collect(),
            }
        }
    }

    prop_compose! {
        fn view()(
            networks in prop::collection::vec("[a-c]", 0..3),
            host in prop::collection::vec(address(), 0..2),
            forward in any::<bool>(),
            engine in any::<bool>(),
        ) -> std::sync::Arc<SandboxView> {
            SandboxView { networks, host, forward, engine, ..SandboxView::default() }.into()
        }
    }

    prop_compose! {
        fn zones()(
            networks in prop::collection::btree_map("[a-c]", zone(), 0..4),
            sandboxes in prop::collection::btree_map("[a-c]", view(), 0..4),
            ttl in 0u32..3,
            port in prop::option::of(1u16..3),
        ) -> Zones {
            let servers = port.map(|port| ([192, 0, 2, 1], port).into()).into_iter().collect();
            Zones { networks, sandboxes: sandboxes.into(), ttl, upstreams: Upstreams { servers } }
        }
    }

    proptest! {
        #[test]
        fn applying_the_difference_gives_the_new_state(old in zones(), new in zones()) {
            let mut copy = old.clone();
            ZonesChange::between(&old, &new).apply(&mut copy);
            prop_assert_eq!(copy, new);
        }

        #[test]
        fn whole_replaces_anything_and_survives_json(old in zones(), new in zones()) {
            let text = serde_json::to_string(&ZonesChange::whole(&new)).unwrap();
            let mut copy = old;
            serde_json::from_str::<ZonesChange>(&text).unwrap().apply(&mut copy);
            prop_assert_eq!(copy, new);
        }

        #[test]
        fn equal_states_have_no_difference(zones in zones()) {
            prop_assert!(ZonesChange::between(&zones, &zones).is_empty());
        }
    }
}
