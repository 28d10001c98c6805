//! Finds the endpoints whose roster entries a change of the inputs may affect.

use std::collections::BTreeSet;

use gossip::{ClusterState, Endpoint, EndpointId, NetworkId, Node, NodeId, Tag};
use types::Diff;

use super::Roster;
use crate::addresses::{Space, Spaces, address_of, to_node};
use crate::inputs::Inputs;
use crate::local::{LocalNode, PersistentState};
use crate::participation::Need;
use crate::site::Site;

/// Two consecutive inputs with the same sites.
pub(super) struct Transition<'a> {
    pub(super) before: &'a Inputs,
    pub(super) current: &'a Inputs,
    pub(super) sites: &'a [Site<'a>],
    /// The rings of the sites before, and now. `None` if [`has_same_owners`] holds.
    pub(super) spaces: Option<[&'a Spaces; 2]>,
    /// The roster of `before`.
    pub(super) roster: &'a Roster,
}

/// Whether two states have the same inputs for address rings and for the reasons why endpoints are
/// left out. Most changes preserve these inputs, including changes to endpoints, health,
/// participation and reports.
pub(crate) fn has_same_owners(before: &ClusterState, current: &ClusterState) -> bool {
    let is_same = |a: &Node, b: &Node| {
        let participations = a.participations.clone();
        let reports = a.reports.clone();
        *a == Node { written: a.written, participations, reports, ..b.clone() }
    };
    // Destructured, so that a new field causes a compile error here.
    let ClusterState {
        genesis,
        nodes,
        removed,
        networks,
        services,
        range_grants,
        reclaimed,
        retired,
        id: _,
        forked: _,
        endpoints: _,
        health: _,
        policies: _,
        retained: _,
        settings: _,
        trust: _,
        hub: _,
        has_untrusted_paths: _,
        compatibility: _,
        drained: _,
        drain_revisions: _,
        node_labels: _,
        projects: _,
        runs: _,
        recorded_deployments: _,
        deployments: _,
        vnis: _,
        tokens: _,
        revoked: _,
        refused: _,
    } = current;
    before.nodes.changed(nodes).all(|(_, [a, b])| a.zip(b).is_some_and(|(a, b)| is_same(a, b)))
        && (genesis, removed) == (&before.genesis, &before.removed)
        && (networks, services) == (&before.networks, &before.services)
        && (range_grants, reclaimed) == (&before.range_grants, &before.reclaimed)
        && *retired == before.retired
}

impl Transition<'_> {
    /// The endpoints that changed, and all that share or shared a name, an address, a MAC or a
    /// sandbox with one of them. `None` if the change affects all endpoints, or so many that an
    /// incremental update would save nothing.
    pub(super) fn affected(&self) -> Option<BTreeSet<EndpointId>> {
        if self.affects_all() {
            return None;
        }
        let current = self.current;
        let mut next = self.changed_endpoints();
        next.extend(self.of_changed_nodes());
        next.extend(self.spaces.into_iter().flat_map(|spaces| self.with_other_owners(spaces)));
        let mut found = BTreeSet::new();
        let mut tags = BTreeSet::new();
        let mut sandboxes = BTreeSet::new();
        while let Some(id) = next.pop() {
            if !found.insert(id) {
                continue;
            }
            if found.len() > FEW.max(current.state.endpoints.len() / 4) {
                return None;
            }
            for Inputs { state, local, .. } in [self.before, current] {
                // Looking up each tag in the new state is enough, because an endpoint that lost the
                // tag is already listed as changed.
                let claimed = state.endpoints.get(&id).into_iter().flat_map(Tag::claimed);
                for tag in claimed.filter(|tag| tags.insert(tag.digest())) {
                    next.extend(current.state.endpoints.with(tag).map(id_of));
                }
                if let Some(place) = local.persisted.endpoints.get(&id)
                    && sandboxes.insert(&place.sandbox)
                {
                    next.extend(
                        current.local.persisted.endpoints.inside(&place.sandbox).map(|(id, _)| id),
                    );
                }
            }
        }
        Some(found)
    }

    fn affects_all(&self) -> bool {
        let before = self.before;
        let current = self.current;
        let [part, part_now] =
            [before, current].map(|of| Some(&of.state.nodes.get(&of.local.id)?.participations));
        let persisted = current.local.persisted.clone();
        let paths = current.local.paths.clone();
        let differs = |id| before.state.networks.get(id) != current.state.networks.get(id);
        // Participation affects only placements, and none are computed for the host's DNS zones.
        let has_placements = self.sites.iter().any(|site| site.need != Need::default());
        has_placements && part != part_now
            || before.state.genesis != current.state.genesis
            || before.state.settings != current.state.settings
            || before.state.trusted_ranges() != current.state.trusted_ranges()
            || before.state.has_untrusted_paths != current.state.has_untrusted_paths
            || before.state.deployments != current.state.deployments
            || self.changes_task_networks()
            || before.local.persisted.uplinks != persisted.uplinks
            || current.local != LocalNode { persisted, paths, ..before.local.clone() }
            || self.spaces.is_some() && self.roster.networks.keys().any(differs)
    }

    /// Whether the networks of a deployed service have changed. Workers' task names are valid only
    /// on those.
    fn changes_task_networks(&self) -> bool {
        let before = &self.before.state;
        let current = &self.current.state;
        before.services.changed(&current.services).any(|(_, versions)| {
            let [old, new] = versions.map(|service| {
                let service = service.filter(|service| service.conflict.is_none())?;
                let deployment = current.deployment_of(service)?;
                let networks: Vec<_> = service.body.networks.keys().collect();
                Some((&deployment.project, &deployment.service, networks))
            });
            old != new
        })
    }

    /// The endpoints whose record, sandbox, interface or liveness has changed.
    fn changed_endpoints(&self) -> Vec<EndpointId> {
        let before = self.before;
        let current = self.current;
        // Destructured, so that a new field causes a compile error here.
        let PersistentState {
            endpoints,
            engines,
            given,
            name_servers,
            uplinks: _,
            docker_networks: _,
            held: _,
        } = &*before.local.persisted;
        let persisted = &current.local.persisted;
        let mut ids: Vec<_> =
            before.state.endpoints.changed(&current.state.endpoints).map(id_of).collect();
        ids.extend(endpoints.changed(&persisted.endpoints).map(|(id, _)| id));
        ids.extend(engines.changed(&persisted.engines).map(|(id, _)| id));
        ids.extend(given.changed(&persisted.given).map(|(id, _)| id));
        for (sandbox, _) in name_servers.changed(&persisted.name_servers) {
            ids.extend(persisted.endpoints.inside(sandbox).map(|(id, _)| id));
        }
        ids.extend(before.unreachable.ended.symmetric_difference(&current.unreachable.ended));
        let judged = before.state.health.changed(&current.state.health).map(|(id, _)| *id);
        ids.extend(judged.filter(|id| {
            before.state.has_lost_interface(*id) != current.state.has_lost_interface(*id)
        }));
        ids
    }

    /// The endpoints of nodes whose address, path, reachability, role or admission time has changed.
    fn of_changed_nodes(&self) -> Vec<EndpointId> {
        let before = self.before;
        let current = self.current;
        let rank = |node: Option<&Node>| node.map(|node| (node.role, node.admitted));
        let ranked = before.state.nodes.changed(&current.state.nodes);
        let ranked = ranked.filter(|(_, [a, b])| rank(*a) != rank(*b)).map(|(id, _)| id);
        let mut nodes: BTreeSet<&NodeId> = ranked.collect();
        nodes.extend(before.peers.changed(&current.peers).map(|(id, _)| id));
        nodes.extend(before.plain.changed(&current.plain, &current.state));
        if before.unreachable != current.unreachable {
            nodes.extend(before.unreachable.changed_nodes(&current.unreachable));
        }
        let networks = || self.roster.networks.keys();
        let tags = nodes.into_iter().flat_map(|node| networks().map(|on| Tag::Node(*on, *node)));
        tags.flat_map(|tag| current.state.endpoints.with(tag)).map(id_of).collect()
    }

    /// The endpoints whose claim state, or reason for being left out, may have changed.
    fn with_other_owners(&self, [old, new]: [&Spaces; 2]) -> Vec<EndpointId> {
        let before = &self.before.state;
        let current = &self.current.state;
        let mut ids: Vec<_> = self.roster.left_out.keys().copied().collect();
        let services =
            before.services.changed(&current.services).flat_map(|(_, both)| both).flatten();
        for (network, on) in services.flat_map(|service| &service.body.networks) {
            let tags = on.vips().map(|vip| Tag::Address(*network, vip));
            ids.extend(tags.flat_map(|tag| current.endpoints.with(tag)).map(id_of));
        }
        for (network, spaces) in new {
            for (old, new) in old[network].iter().zip(spaces) {
                ids.extend(endpoints_in_lost_ranges(current, *network, old, new));
            }
            // Whether the parent interface can be used depends on other networks, and on this
            // node's name.
            if current.networks[network].body.is_physical() {
                ids.extend(
                    current.endpoints.with(Tag::Node(*network, self.current.local.id)).map(id_of),
                );
            }
        }
        ids
    }
}

/// The endpoints whose addresses are in a range that their node no longer owns.
fn endpoints_in_lost_ranges(
    state: &ClusterState,
    network: NetworkId,
    old: &Space,
    new: &Space,
) -> Vec<EndpointId> {
    let lost = old.ring.segments().filter(|before| {
        new.ring.within(before.span).any(|segment| segment.holder != before.holder)
    });
    let nodes: BTreeSet<_> = lost.map(|segment| to_node(segment.holder)).collect();
    let owner = |endpoint| new.owner(new.index(address_of(endpoint, new.id)?)?);
    let theirs = nodes.into_iter().flat_map(|node| state.endpoints.with(Tag::Node(network, node)));
    theirs.filter(|endpoint| owner(endpoint) != Some(endpoint.node)).map(id_of).collect()
}

fn id_of(endpoint: &Endpoint) -> EndpointId {
    endpoint.body.id
}

/// An incremental update of this many endpoints is always cheap, even if the cluster has no others.
const FEW: usize = 32;
