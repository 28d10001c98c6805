//! Computes the roster, which holds the per-endpoint results: claim validity, placement, DNS
//! records and each sandbox's DNS view.
//!
//! Endpoints affect each other only through a shared name, address, MAC or sandbox. The roster of a
//! group that shares none of these with the rest is therefore a slice of the full roster. On a
//! change, `Roster::compute` runs on the affected group twice, with the old and with the new
//! inputs. The new slice then replaces the old one.

mod affected;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;

use dns::{SandboxView, Zone};
use gossip::{Endpoint, EndpointId, NetworkId};
use imbl::OrdMap;
use keeper_types::Lifetime;
use types::extend_packed;

use crate::addresses::{ClaimState, Rings, Spaces, claim_states_of};
use crate::inputs::Inputs;
use crate::local::LocalNode;
use crate::nftables::SandboxNetworks;
use crate::participation::Need;
use crate::placement::{self, Placements};
use crate::policy_routing::PolicyRouting;
use crate::site::{PlacedEndpoint, Site, by_sandbox};
use crate::{EndpointZones, physical, zones};
use affected::Transition;
pub(crate) use affected::has_same_owners;

/// The previous inputs and their roster.
#[derive(Debug, Default)]
pub(super) struct RosterCache {
    inputs: Option<Inputs>,
    sites: Vec<(NetworkId, Need, bool)>,
    spaces: Spaces,
    roster: Roster,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Roster {
    /// The endpoints whose address claims are invalid.
    pub(super) invalid_claims: OrdMap<EndpointId, ClaimState>,
    pub(super) left_out: OrdMap<EndpointId, String>,
    pub(super) lifetimes: OrdMap<EndpointId, Lifetime>,
    /// The placements and DNS records of each network's endpoints.
    pub(super) networks: BTreeMap<NetworkId, (Placements, Zone)>,
    /// The DNS view of each sandbox.
    pub(super) views: OrdMap<String, Arc<SandboxView>>,
    pub(super) attached: OrdMap<String, SandboxNetworks>,
}

impl RosterCache {
    /// The roster of these sites, and their address rings.
    pub(super) fn follow(&mut self, current: &Inputs, sites: &[Site<'_>]) -> (&Roster, &Spaces) {
        let all_spaces = || -> Spaces {
            let rings = Rings::new(&current.state);
            sites.iter().map(|site| (site.network.id, rings.of_network(site.network))).collect()
        };
        let whole = |spaces: &Spaces| {
            let on = |site: &Site<'_>| current.state.endpoints.on(site.network.id).collect();
            Roster::compute(
                current,
                spaces,
                sites,
                sites.iter().map(|site| (site, on(site))).collect(),
            )
        };
        let part = |inputs: &Inputs, spaces: &Spaces, ids: &BTreeSet<EndpointId>| {
            let mut on: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for endpoint in ids.iter().filter_map(|id| inputs.state.endpoints.get(id)) {
                on.entry(endpoint.body.network).or_default().push(endpoint);
            }
            let some = sites.iter().filter_map(|site| Some((site, on.remove(&site.network.id)?)));
            Roster::compute(inputs, spaces, sites, some.collect())
        };
        let taken: Vec<_> = sites.iter().map(|s| (s.network.id, s.need, s.meshed)).collect();
        let before = self.inputs.replace(current.clone()).filter(|_| taken == self.sites);
        let is_same =
            before.as_ref().is_some_and(|before| has_same_owners(&before.state, &current.state));
        let old_spaces = (!is_same).then(|| mem::replace(&mut self.spaces, all_spaces()));
        let affected = before.as_ref().and_then(|before| {
            let spaces = old_spaces.as_ref().map(|old| [old, &self.spaces]);
            Transition { before, current, sites, spaces, roster: &self.roster }.affected()
        });
        match before.zip(affected) {
            Some((before, ids)) => {
                let old = part(&before, old_spaces.as_ref().unwrap_or(&self.spaces), &ids);
                self.roster.replace(&old, part(current, &self.spaces, &ids));
                debug_assert_eq!(self.roster, whole(&all_spaces()));
            }
            None => (self.roster, self.sites) = (whole(&self.spaces), taken),
        }
        (&self.roster, &self.spaces)
    }

    /// The zone of each site.
    pub(super) fn zones(&self) -> EndpointZones {
        let networks = self.roster.networks.iter();
        EndpointZones(networks.map(|(id, (_, zone))| (*id, zone.clone())).collect())
    }

    /// Replaces zones with equal zones from another cache, so that both caches share the memory.
    /// Returns the roster and the address rings, like [`follow`](Self::follow).
    pub(super) fn share_zones(&mut self, known: &EndpointZones) -> (&Roster, &Spaces) {
        for (id, known) in &known.0 {
            if let Some((_, zone)) = self.roster.networks.get_mut(id) {
                debug_assert_eq!(zone, known);
                zone.clone_from(known);
            }
        }
        (&self.roster, &self.spaces)
    }
}

impl Roster {
    /// Computes the roster of some endpoints, which are grouped by site.
    fn compute(
        inputs: &Inputs,
        spaces: &Spaces,
        sites: &[Site<'_>],
        mut some: Vec<(&Site<'_>, Vec<&Endpoint>)>,
    ) -> Self {
        let Inputs { state, local, .. } = inputs;
        let mut roster = Self::default();
        let mut here = Vec::new();
        for (site, endpoints) in &mut some {
            here.extend(endpoints.iter().filter_map(|e| Some((*e, local.place(e)?))));
            let claims = claim_states_of(state, &spaces[&site.network.id], site.network, endpoints);
            for (id, claim) in claims.into_iter().filter(|(_, claim)| !claim.is_valid()) {
                roster.left_out.extend(claim.reason(state).map(|reason| (id, reason)));
                roster.invalid_claims.insert(id, claim);
            }
            endpoints.retain(|endpoint| !roster.invalid_claims.contains_key(&endpoint.body.id));
            // The earlier claim wins a conflict.
            endpoints.sort_by_cached_key(|endpoint| (endpoint.claimed, endpoint.body.id));
        }
        // Within a sandbox, the default route's network comes first, then the others by interface
        // name.
        here.sort_by_key(|(e, place)| {
            (&place.sandbox, !place.default_route, &place.ifname, e.body.id)
        });
        let routing = PolicyRouting::new(local, &some);
        for (Site { network, need, .. }, endpoints) in &some {
            let left_out = &mut roster.left_out;
            let placements = if *need == Need::default() {
                Placements::default()
            } else if network.body.is_physical() {
                physical::place_endpoints(inputs, network, endpoints, &routing, left_out)
            } else {
                placement::place_endpoints(inputs, network, endpoints, &routing, left_out)
            };
            roster
                .networks
                .insert(network.id, (placements, zones::zone(inputs, network, endpoints)));
        }
        for (sandbox, its) in by_sandbox(&here) {
            let networks = its.iter().map(|(endpoint, _)| endpoint.body.network).collect();
            let interfaces = routing.sandbox_interfaces(sandbox).to_vec();
            roster.attached.insert(sandbox.clone(), SandboxNetworks { networks, interfaces });
        }
        Self {
            views: zones::sandboxes(state, local, &here, sites),
            lifetimes: lifetimes(&here, local),
            ..roster
        }
    }

    /// Replaces the slice `old` of the roster with `new`.
    fn replace(&mut self, old: &Self, new: Self) {
        let Self { invalid_claims, left_out, lifetimes, mut networks, views, attached } = new;
        replace(&mut self.invalid_claims, &old.invalid_claims, invalid_claims);
        replace(&mut self.left_out, &old.left_out, left_out);
        replace(&mut self.lifetimes, &old.lifetimes, lifetimes);
        replace(&mut self.views, &old.views, views);
        replace(&mut self.attached, &old.attached, attached);
        let none = Default::default();
        for (id, (placements, zone)) in &mut self.networks {
            let old = old.networks.get(id).unwrap_or(&none);
            let (Placements { here, remotes, nodes }, new) =
                networks.remove(id).unwrap_or_default();
            replace(&mut placements.here, &old.0.here, here);
            replace(&mut placements.remotes, &old.0.remotes, remotes);
            replace(&mut placements.nodes, &old.0.nodes, nodes);
            replace(&mut zone.names, &old.1.names, new.names);
            replace(&mut zone.pointers, &old.1.pointers, new.pointers);
        }
    }
}

fn replace<K: Ord + Clone, V: Clone>(
    all: &mut OrdMap<K, V>,
    old: &OrdMap<K, V>,
    new: OrdMap<K, V>,
) {
    for key in old.keys() {
        all.remove(key);
    }
    extend_packed(all, new);
}

/// The lifetime of each local endpoint. An endpoint is deleted when its process exits, or when the
/// namespace path that an engine or user gave is removed.
fn lifetimes(here: &[PlacedEndpoint<'_>], local: &LocalNode) -> OrdMap<EndpointId, Lifetime> {
    let life = |(endpoint, place): &PlacedEndpoint<'_>| {
        let id = endpoint.body.id;
        let engine = local
            .persisted
            .engines
            .get(&id)
            .map(|engine| &engine.key)
            .filter(|key| !key.is_empty());
        let namespace = local.persisted.given.get(&id).or(engine).map(PathBuf::from);
        (id, Lifetime { process: place.process, namespace })
    };
    here.iter().map(life).collect()
}
