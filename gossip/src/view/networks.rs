//! Derives networks: the immutable definition, the winning settings, name conflicts and removal.

use std::collections::{BTreeMap, BTreeSet};

use types::{NetworkId, ServiceId};

use crate::body::{Claim, NetworkBody, NetworkEncryption, NetworkRemoval, NetworkSettings};
use crate::record::Record;
use crate::state::{Endpoints, Network, Service};

use super::View;
use super::claims::Claims;

/// Returns the stored networks that have settings, the ids of all removed networks, and the VNIs of
/// all stored networks.
pub(super) fn derive(
    view: &mut View<'_>,
) -> (BTreeMap<NetworkId, Network>, BTreeSet<NetworkId>, BTreeSet<u32>) {
    let mut bodies: BTreeMap<NetworkId, (&NetworkBody, Claim)> = BTreeMap::new();
    for (record, body) in view.cluster_scope::<NetworkBody>() {
        if body.vni == 0 || body.vni >= VNI_END {
            view.refuse(record, "its VNI is 0 or does not fit in 24 bits");
        } else {
            let id = NetworkBody::id_of(record.value());
            let claim = view.claim(record);
            let (_, created) = bodies.entry(id).or_insert((body, claim));
            *created = claim.min(*created);
        }
    }
    let vnis = bodies.values().map(|(body, _)| body.vni).collect();
    let mut settings: BTreeMap<NetworkId, Vec<(&Record, &NetworkSettings)>> = BTreeMap::new();
    for (record, body) in view.cluster_scope::<NetworkSettings>() {
        settings.entry(body.network).or_default().push((record, body));
    }
    let encryptions = view.cluster_scope::<NetworkEncryption>().into_iter();
    let encrypted_later: BTreeSet<_> = encryptions.map(|(_, body)| body.network).collect();
    let mut networks = BTreeMap::new();
    for (id, (body, created)) in bodies {
        let stated = settings.remove(&id).unwrap_or_default();
        if let Some((settings, claimed)) = prevailing(view, stated) {
            // A manager cannot backdate the claim to before the network existed.
            let claimed =
                settings.prior_claim.map_or(claimed, |prior| prior.max(created).min(claimed));
            let network = Network {
                id,
                body: body.clone(),
                settings,
                created,
                claimed,
                conflict: None,
                vni_conflict: None,
                removing: false,
                encrypted_later: encrypted_later.contains(&id),
            };
            networks.insert(id, network);
        }
    }
    let removals = view.cluster_scope::<NetworkRemoval>().into_iter().map(|(_, r)| r.network);
    let retired = networks.keys().filter(|id| view.authority.retired.networks.contains(id));
    let removals = removals.chain(retired.copied()).collect();
    (networks, removals, vnis)
}

/// Drops the removed networks without endpoints or services, marks the other removed ones as
/// `removing`, and resolves name and VNI conflicts. So a service that another manager created
/// concurrently keeps its network.
pub(super) fn apply_removals(
    networks: &mut BTreeMap<NetworkId, Network>,
    removals: &BTreeSet<NetworkId>,
    endpoints: &Endpoints,
    services: &BTreeMap<ServiceId, Service>,
) {
    let of_services = services.values().flat_map(|service| service.body.networks.keys());
    let of_services: BTreeSet<_> = of_services.collect();
    let is_inhabited =
        |id: &NetworkId| of_services.contains(id) || endpoints.on(*id).next().is_some();
    networks.retain(|id, _| !removals.contains(id) || is_inhabited(id));
    let mut claims = Claims::new();
    let mut vnis = Claims::new();
    // Look-ups and DNS ignore case, so names that differ only in case conflict.
    let folded = |network: &Network| network.settings.name.to_ascii_lowercase();
    for network in networks.values() {
        claims.claim(folded(network), network.claimed, network.id);
        vnis.claim(network.body.vni, network.created, network.id);
    }
    for network in networks.values_mut() {
        network.removing = removals.contains(&network.id);
        network.conflict = claims.conflict(&folded(network), network.id);
        network.vni_conflict = vnis.conflict(&network.body.vni, network.id);
    }
}

/// The settings with the highest (revision, HLC, NodeId), and since when their name is claimed.
fn prevailing(
    view: &View<'_>,
    stated: Vec<(&Record, &NetworkSettings)>,
) -> Option<(NetworkSettings, Claim)> {
    let order =
        |(record, body): &&(&Record, &NetworkSettings)| (body.revision, record.hlc, record.origin);
    let (_, settings) = stated.iter().max_by_key(order)?;
    let same_name = stated.iter().filter(|(_, other)| other.name == settings.name);
    let claimed = same_name.map(|(record, _)| view.claim(record)).min()?;
    Some(((*settings).clone(), claimed))
}

const VNI_END: u32 = 1 << 24;
