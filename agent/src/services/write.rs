//! Executes an apply plan on a manager: creates networks, allocates VIPs and writes the records.

use std::collections::BTreeMap;
use std::sync::Arc;

use allocator::Addresses;
use api::error::Failure;
use api::types::ApplyAnswer;
use gossip::service::{ServiceBody, ServiceNetwork, ServiceRemoval};
use gossip::{
    Body as _, ClusterState, Draft, Hash, NetworkEncryption, NetworkId, NetworkRemoval, NodeId,
    ServiceId,
};
use requests::plan::{NetworkRef, Plan, PlannedService, check_service};
use requests::{deployments, names};
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::cluster::rpc::Caller;
use crate::networks;

/// Executes a plan that the caller made while holding `MemberLocks::objects`. Networks are created
/// first. Everything else is one write, and if that fails, the new networks are removed again.
pub(super) async fn carry_out(
    caller: Caller<'_>,
    mut plan: Plan,
    dry_run: bool,
) -> Result<ApplyAnswer, Failure> {
    plan.check_records(&caller.joined.state(), caller.from)?;
    if dry_run {
        plan.check_capacity(&caller.joined.state(), caller.joined.id)?;
    }
    if dry_run || plan.changes.is_empty() && plan.deployment.is_none() {
        // This write only refreshes the records of unchanged services, so a failure is a notice and
        // not an error.
        if !dry_run && !plan.refreshed.is_empty() {
            let drafts = plan.refreshed.iter().map(ServiceBody::draft).collect();
            if let Err(error) = caller.joined.write_for(caller.from, drafts).await {
                plan.notices.push(format!(
                    "cannot record the static addresses and bind mounts of services: {error}; run the command again"
                ));
            }
        }
        return Ok(plan.answer(!dry_run));
    }
    // VIPs stay reserved until the records that use them are written.
    let mut created = Vec::new();
    let mut reserved_vips = Vips::new();
    let written = write(caller, &plan, &mut created, &mut reserved_vips).await;
    if written.is_err() {
        reserved_vips.into_values().for_each(Addresses::release);
    }
    if written.is_err() && !created.is_empty() {
        let removals = created.into_iter().map(|network| NetworkRemoval { network }.draft());
        if let Err(error) = caller.joined.write_for(caller.from, removals.collect()).await {
            warn!(%error, "cannot remove the networks that a failed apply created");
        }
    }
    Ok(with_ids(plan, &*written?))
}

async fn write(
    caller: Caller<'_>,
    plan: &Plan,
    created: &mut Vec<NetworkId>,
    reserved_vips: &mut Vips,
) -> Result<Arc<ClusterState>, Failure> {
    let Caller { joined, from, ref nonce } = caller;
    for network in &plan.create_networks {
        let nonce = derived(nonce, "network", &network.name);
        let network = networks::create_locked(Caller { nonce, ..caller }, network.clone()).await?;
        created.extend(network.id.parse::<NetworkId>());
    }
    let state = joined.state();
    let mut drafts: Vec<Draft> = Vec::new();
    drafts.extend(plan.end_services.iter().map(|id| ServiceRemoval { service: *id }.draft()));
    for id in &plan.end_services {
        drafts.extend(deployments::on_removal(&state, *id).map(|record| record.draft()));
    }
    drafts.extend(plan.end_networks.iter().map(|id| NetworkRemoval { network: *id }.draft()));
    drafts.extend(plan.settings.iter().map(|settings| state.network_update(settings)));
    let encryptions = plan.encrypt_networks.iter().map(|&network| NetworkEncryption { network });
    drafts.extend(encryptions.map(|record| record.draft()));
    drafts.extend(plan.refreshed.iter().map(ServiceBody::draft));
    for (n, retained) in plan.retained.iter().enumerate() {
        let id = ServiceId::from_bytes(derived(nonce, "retained", &n.to_string()));
        drafts.push(ServiceBody { id, ..retained.clone() }.draft());
    }
    take_vips(joined, &state, plan, reserved_vips).await?;
    for (n, wanted) in plan.services.iter().enumerate() {
        let body = body(&state, wanted, nonce, from, |network| reserved_vips.get(&(n, network)))?;
        check_service(&body)?;
        drafts.push(body.draft());
        if plan.deployment.is_none() {
            drafts.extend(deployments::on_creation(&state, &body).map(|record| record.draft()));
        }
    }
    drafts.extend(plan.deployment.iter().map(gossip::Deployment::draft));
    if drafts.is_empty() { Ok(state) } else { joined.write_for(from, drafts).await }
}

/// Reserved VIPs, by the service's index in the plan and by network.
type Vips = BTreeMap<(usize, NetworkId), Addresses>;

/// Allocates VIPs for the services that lack them, in one batch per network.
async fn take_vips(
    joined: &Joined,
    state: &ClusterState,
    plan: &Plan,
    taken: &mut Vips,
) -> Result<(), Failure> {
    let mut lacking: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (n, wanted) in plan.services.iter().enumerate() {
        for (network, on) in wanted.networks.iter().filter(|(_, on)| on.lacks_vip) {
            let lacking = lacking.entry(resolve(state, network)?).or_default();
            lacking.push((n, wanted.spec.full_name(), on.take.as_slice()));
        }
    }
    for (network, lacking) in lacking {
        let wanted: Vec<_> = lacking.iter().map(|(_, name, take)| (name.as_str(), *take)).collect();
        let addresses = joined.allocator.take_vips(network, &wanted, &plan.static_addresses).await;
        let addresses = addresses.map_err(|(n, error)| {
            let name = state.networks.get(&network).map(|network| network.settings.name.clone());
            let service = wanted[n].0;
            let name = name.unwrap_or_else(|| network.short());
            Failure::from(error)
                .within(format!("cannot allocate a VIP for service {service} on network {name}"))
        })?;
        taken.extend(lacking.iter().map(|(n, ..)| (*n, network)).zip(addresses));
    }
    Ok(())
}

/// The record of a service, with its allocated VIPs.
fn body<'a>(
    state: &ClusterState,
    wanted: &PlannedService,
    nonce: &[u8; 16],
    from: NodeId,
    taken: impl Fn(NetworkId) -> Option<&'a Addresses>,
) -> Result<ServiceBody, Failure> {
    let mut networks = BTreeMap::new();
    for (network, on) in &wanted.networks {
        let id = resolve(state, network)?;
        let (taken4, taken6) = taken(id).map_or((None, None), |taken| (taken.ipv4, taken.ipv6));
        let vip4 = on.vip4.or(taken4);
        let vip6 = on.vip6.or(taken6);
        networks.insert(id, ServiceNetwork { vip4, vip6, aliases: on.aliases.clone() });
    }
    let id = ServiceId::from_bytes(derived(nonce, "service", &wanted.spec.full_name()));
    Ok(wanted.record(state, id, from, networks))
}

fn resolve(state: &ClusterState, network: &NetworkRef) -> Result<NetworkId, Failure> {
    match network {
        NetworkRef::Known(id) => Ok(*id),
        NetworkRef::New(name) => names::find_network(state, name).map(|network| network.id),
    }
}

/// Derives an id that is the same on a retry and does not collide with those of other requests.
fn derived(nonce: &[u8; 16], subject: &str, name: &str) -> [u8; 16] {
    Hash::of(&[b"ovl-apply", nonce, subject.as_bytes(), b"/", name.as_bytes()]).truncated()
}

/// The response for an executed plan, with the ids of the networks and services that it created or
/// changed.
fn with_ids(plan: Plan, state: &ClusterState) -> ApplyAnswer {
    let mut answer = plan.answer(true);
    let holders = state.services.values().filter(|service| service.conflict.is_none());
    let holders: BTreeMap<_, _> = holders.map(|service| (service.name(), service.id)).collect();
    for change in answer.changes.iter_mut().filter(|change| change.action != "remove") {
        if change.subject == "network" {
            let network = state.network_named(&change.name);
            change.id = network.map(|network| network.id.to_string());
            continue;
        }
        change.id = holders.get(&change.name).map(ToString::to_string);
        if change.id.is_none() {
            answer.notices.push(format!(
                "service {}: another service has taken that name; see overlayd service ls",
                change.name
            ));
        }
    }
    answer
}
