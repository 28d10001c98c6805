//! Derives services: the winning record, name and port conflicts, removal and drains.

use std::collections::{BTreeMap, BTreeSet};

use types::spec::{Protocol, PublishedPort, is_bounded};
use types::{NetworkId, NodeId, ServiceId};

use crate::body::{Claim, Drain, PinnedNode, ServiceBody, ServiceRemoval};
use crate::state::{ClaimStatus, Network, Service, VipClaim};

use super::View;
use super::claims::Claims;

/// Every service that is not removed, with its claims resolved, and the retained restrictions.
pub(super) fn derive(
    view: &mut View<'_>,
    networks: &BTreeMap<NetworkId, Network>,
) -> [BTreeMap<ServiceId, Service>; 2] {
    let removals = view.cluster_scope::<ServiceRemoval>();
    let removed: BTreeSet<_> = removals.into_iter().map(|(_, removal)| removal.service).collect();
    let mut stated: BTreeMap<ServiceId, Vec<ServiceRecord>> = BTreeMap::new();
    for (record, body) in view.cluster_scope::<ServiceBody>() {
        if !is_bounded(&body.spec) {
            view.refuse(record, "it publishes too many ports");
        } else if !removed.contains(&body.id) && !view.authority.retired.services.contains(&body.id)
        {
            let mut body = (**body).clone();
            let since = &mut body.since;
            let carried = since.name.iter_mut().chain(since.networks.values_mut());
            let carried = carried.chain(&mut since.checked);
            for claim in carried.chain(since.ports.iter_mut().flatten()) {
                view.mentioned.insert(claim.1);
                *claim = view.dated(*claim);
            }
            let at = view.claim(record);
            let written = (record.hlc, record.origin);
            stated.entry(body.id).or_default().push(ServiceRecord { at, written, body });
        }
    }
    let mut services: BTreeMap<_, _> = stated
        .into_iter()
        .filter_map(|(id, stated)| Some((id, prevailing(id, &stated, networks)?)))
        .collect();
    for service in services.values_mut() {
        service.by_manager = view.authority.has_been_manager(service.body.requested_by);
    }
    let retained = services.extract_if(.., |_, service| service.body.is_retained).collect();
    let mut pins: BTreeMap<String, PinnedNode> = BTreeMap::new();
    for (record, pin) in view.cluster_scope::<PinnedNode>() {
        if view.authority.retired.has_dead_revision::<PinnedNode>(record) {
            continue;
        }
        match pins.get_mut(&pin.service) {
            Some(known) if known.revision > pin.revision => {}
            Some(known) if known.revision == pin.revision => {
                let node = known.node.max(pin.node);
                known.others.extend(pin.others.iter().copied().chain(known.node).chain(pin.node));
                known.node = node;
            }
            _ => _ = pins.insert(pin.service.clone(), (**pin).clone()),
        }
    }
    for pin in pins.values_mut() {
        pin.others.retain(|other| Some(*other) != pin.node);
    }
    for service in services.values_mut() {
        service.pin = pins.get(&service.body.spec.full_name()).cloned();
    }
    settle_names(&mut services, networks);
    settle_ports(&mut services);
    [services, retained]
}

/// The drained members, and the revision of each member's winning drain record.
pub(super) fn drained(view: &mut View<'_>) -> (BTreeSet<NodeId>, BTreeMap<NodeId, u64>) {
    let drains = view.latest_of_members(|drain: &Drain| drain.node);
    let drained = drains.values().filter(|drain| drain.draining).map(|drain| drain.node);
    (drained.collect(), drains.values().map(|drain| (drain.node, drain.revision)).collect())
}

/// One record of a service.
struct ServiceRecord {
    at: Claim,
    /// The record's timestamp and origin, which identify it.
    written: Claim,
    body: ServiceBody,
}

impl ServiceRecord {
    /// The date of a claim: the earlier of this record's and the one `carried` over from a previous
    /// revision.
    fn since(&self, carried: Option<&Claim>) -> Claim {
        carried.map_or(self.at, |carried| self.at.min(*carried))
    }

    /// Whether `other` is a different, concurrent update by another manager.
    fn overrules(&self, other: &Self) -> bool {
        let knew = match &self.body.since.knew {
            Some(known) => known.contains(&other.written),
            None => self.body.revision > other.body.revision,
        };
        let own = &self.body;
        let its = &other.body;
        let asks_the_same =
            own.spec == its.spec && own.networks == its.networks && own.nodes == its.nodes;
        self.at.1 != other.at.1 && !knew && !asks_the_same
    }
}

/// Builds the service from the record with the highest (revision, HLC, NodeId). Each claim dates
/// from the earliest record that makes it.
fn prevailing(
    id: ServiceId,
    stated: &[ServiceRecord],
    networks: &BTreeMap<NetworkId, Network>,
) -> Option<Service> {
    let chosen = stated.iter().max_by_key(|stated| (stated.body.revision, stated.at))?;
    let body = chosen.body.clone();
    let spec = &body.spec;
    let full_name = spec.full_name();
    let named = stated.iter().filter(|s| s.body.spec.full_name() == full_name);
    let claimed = named.map(|s| s.since(s.body.since.name.as_ref())).min()?;
    let on_network = |network: &NetworkId| {
        let named = stated
            .iter()
            .filter(|s| s.body.spec.name == spec.name && s.body.networks.contains_key(network));
        let at = named.map(|s| s.since(s.body.since.networks.get(network))).min()?;
        Some((*network, ClaimStatus { at, conflict: None }))
    };
    let known = body.networks.keys().filter(|network| networks.contains_key(network));
    let names = known.filter_map(on_network).collect();
    let of_port = |port: &PublishedPort| {
        let claims = stated.iter().flat_map(|s| {
            let ports = s.body.spec.ports.iter().enumerate();
            let same = ports.filter(|(_, other)| other.is_at(port));
            same.map(|(index, _)| s.since(s.body.since.ports.get(index).and_then(Option::as_ref)))
        });
        ClaimStatus { at: claims.min().unwrap_or(chosen.at), conflict: None }
    };
    let ports = spec.ports.iter().map(of_port).collect();
    let checked = chosen.since(body.since.checked.as_ref());
    let wanted: BTreeSet<_> = body.vips().collect();
    let mut vips: Vec<_> = stated
        .iter()
        .flat_map(|s| s.body.vips().map(|vip| (vip, s.at)))
        .filter(|(vip, _)| wanted.contains(vip))
        .map(|((network, address), at)| VipClaim { network, address, at })
        .collect();
    vips.sort();
    let written_by = chosen.at.1;
    let overruled = stated.iter().filter(|other| chosen.overrules(other)).map(|s| s.at.1).collect();
    let records = stated.iter().map(|s| s.written).collect();
    Some(Service {
        id,
        body,
        written_by,
        by_manager: false,
        pin: None,
        claimed,
        checked,
        conflict: None,
        names,
        ports,
        vips,
        overruled,
        shares_name_on: BTreeSet::new(),
        records,
    })
}

fn settle_names(
    services: &mut BTreeMap<ServiceId, Service>,
    networks: &BTreeMap<NetworkId, Network>,
) {
    let mut full = Claims::new();
    let mut on_networks = Claims::new();
    for (id, service) in services.iter() {
        let spec = &service.body.spec;
        full.claim(spec.full_name(), service.claimed, *id);
        for (network, claimed) in &service.names {
            on_networks.claim((*network, spec.name.clone()), claimed.at, *id);
        }
    }
    for (id, service) in services {
        let spec = &service.body.spec;
        service.conflict = full.conflict(&spec.full_name(), *id);
        let may_share = service.by_manager && service.conflict.is_none() && spec.project.is_some();
        for (network, claimed) in &mut service.names {
            claimed.conflict = on_networks.conflict(&(*network, spec.name.clone()), *id);
            let has_discovery =
                networks.get(network).is_some_and(|network| network.settings.discovery);
            if may_share && claimed.conflict.is_some() && (has_discovery || spec.swarm.is_some()) {
                service.shares_name_on.insert(*network);
            }
        }
    }
}

/// Resolves port conflicts: the first service to claim a port on a node holds it there.
fn settle_ports(services: &mut BTreeMap<ServiceId, Service>) {
    let mut order: Vec<(Claim, ServiceId, usize)> = Vec::new();
    for (id, service) in services.iter() {
        order.extend(service.ports.iter().enumerate().map(|(index, port)| (port.at, *id, index)));
    }
    order.sort();
    let mut holders: BTreeMap<(Protocol, u16), Vec<(ServiceId, usize)>> = BTreeMap::new();
    let mut conflicts = Vec::new();
    for (_, id, index) in order {
        let port = &services[&id].body.spec.ports[index];
        let sharing = port.ports().filter_map(|number| holders.get(&(port.protocol, number)));
        let mut others = sharing.flatten().filter(|(other, _)| *other != id);
        let holder =
            others.find(|(other, at)| port.collides(&services[other].body.spec.ports[*at]));
        if let Some((holder, _)) = holder {
            conflicts.push((id, index, *holder));
            continue;
        }
        for number in port.ports() {
            holders.entry((port.protocol, number)).or_default().push((id, index));
        }
    }
    for (id, index, holder) in conflicts {
        let port = services.get_mut(&id).and_then(|service| service.ports.get_mut(index));
        port.expect("every claim belongs to a known service").conflict = Some(holder);
    }
}
