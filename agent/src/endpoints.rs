//! Attaches sandboxes on this host to networks, and detaches them.
//!
//! ```text
//! attach   pin the namespace -> allocate addresses -> local state -> signed record -> wait until ready
//! detach   tombstone -> local state -> wait for the reconciler -> unmount the namespace
//! ```
//!
//! A crash between two steps leaves a record without a sandbox, or a sandbox without a record. [`cleanup`] removes both at
//! startup.

pub(crate) mod addresses;
pub(crate) mod cleanup;
mod describe;
mod idempotency;
pub(crate) mod last_addresses;
pub(crate) mod name_conflicts;
mod ready;
pub(crate) mod validate;
mod verdicts;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allocator::Claim;
use api::error::{Chain, Failure};
use api::types::{AttachRequest, Endpoint, RESERVED_BY};
use codes::ErrorCode;
use desired::addresses::claim_state;
use desired::local::{LocalEndpoint, PersistentState};
use desired::macs;
use gossip::{
    Body as _, ClusterState, Draft, EndpointBody, EndpointId, MAX_PARTS, Network, Participation,
};
use keeper::FileId;
use keeper::process::{Process, ProcessExt};
use overlay::kernel::Kernel;
use overlay::kernel::netns::Netns;
use requests::allowed;
use requests::names::{find_network, find_own_endpoint, place};
use sandbox::attachment::Attachment;
use tokio::time::timeout;
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::cluster::levels;
use crate::cluster::reachability::{self, HostStatus};
use crate::dataplane::participation;
use crate::host::netns;
use crate::ports::per_endpoint;
use crate::state::Agent;
use crate::storage::local::LocalStore;
use describe::shown;
use validate::{check, check_network, sandbox_source};

pub(crate) use describe::{inspect, list};
pub(crate) use ready::wait_until_ready;
pub(crate) use validate::wanted_mac;
pub(crate) use verdicts::{probed_networks, wait_for_probes};

/// Attaches a sandbox on this host to a network, and returns when it can send and receive. A repeated request returns the
/// existing endpoint.
///
/// # Errors
/// The request is invalid, the network is unknown, a name or port is taken, no address is free, or the data plane fails.
/// Nothing is left behind.
pub(crate) async fn attach(agent: &Agent, request: AttachRequest) -> Result<Endpoint, Failure> {
    let probed = probed_networks(agent);
    let endpoint = program(agent, request).await?;
    if let Ok(id) = endpoint.id.parse() {
        wait_for_probes(agent, id, &probed).await;
    }
    Ok(endpoint)
}

/// The part of [`attach`] that holds `changing`.
async fn program(agent: &Agent, mut request: AttachRequest) -> Result<Endpoint, Failure> {
    check(&request)?;
    // before anything is held: others need not wait for whatever is at a path
    let (source, process) = sandbox_source(&request)?;
    let netns = open(source).await?;
    let _changing = agent.changing.lock().await;
    let joined = agent.joined()?;
    joined.require_own_log()?;
    let state = joined.state();
    let network = find_network(&state, &request.network)?.clone();
    levels::require_not_suspended(&state, &network)?;
    let is_engines = Attachment::of(&request.labels).is_some();
    if network.body.is_physical() && is_engines && !request.ports.is_empty() {
        // An engine requests a container's ports on each of its networks, and a later one may be an overlay.
        request.ports.clear();
        warn!(
            network = network.settings.name,
            endpoint = request.name,
            "a physical network cannot publish ports; they work only if the container is also on an overlay network"
        );
    }
    requests::host_binding::bind(&state, &network, &mut request.ports);

    let id = EndpointId::of(joined.id, rand::random());
    let (sandbox, pinned) = pin(agent, &netns, id)?;
    if process.is_some_and(|process| !process.is_alive()) {
        // the pid may be another's by now, and with it the namespace
        if pinned {
            release_sandbox(&agent.dataplane.kernel, &agent.local, &sandbox);
        }
        return Err(Failure::not_found(ErrorCode::NoProcess, "the process has exited"));
    }
    if let Some(endpoint) = existing_endpoint(agent, &joined, &network, &request, &sandbox) {
        return Ok(endpoint);
    }
    let attached = attach_pinned(agent, &joined, &network, &request, id, &sandbox, process).await;
    if attached.is_err() && pinned {
        release_sandbox(&agent.dataplane.kernel, &agent.local, &sandbox);
    }
    attached
}

/// Detaches an endpoint of this node.
///
/// # Errors
/// The endpoint is unknown or on another node, or a write fails.
pub(crate) async fn detach(agent: &Agent, name: &str) -> Result<(), Failure> {
    let joined = agent.joined()?;
    let id = find_own_endpoint(&joined.state(), joined.id, name)?;
    let _changing = agent.changing.lock().await;
    withdraw(agent, &joined, &[id]).await
}

/// Removes endpoints of this node in one write, however much of them is left. The caller holds `changing`.
///
/// # Errors
/// A write fails.
pub(crate) async fn withdraw(
    agent: &Agent,
    joined: &Joined,
    ids: &[EndpointId],
) -> Result<(), Failure> {
    let places = forget(agent, joined, ids).await?;
    agent.dataplane.reconcile.settled(SETTLE).await;
    places
        .iter()
        .for_each(|place| release_sandbox(&agent.dataplane.kernel, &agent.local, &place.sandbox));
    Ok(())
}

/// Deletes endpoints' records in one write, then their local state, which it returns. The reconciler does the rest. The caller
/// holds `changing`.
///
/// # Errors
/// A write fails.
pub(crate) async fn forget(
    agent: &Agent,
    joined: &Joined,
    ids: &[EndpointId],
) -> Result<Vec<LocalEndpoint>, Failure> {
    joined.require_running()?;
    if let Some(flows) = &agent.flows {
        flows.read_before_detach(joined, ids).await;
    }
    let state = joined.state();
    let own = ids.iter().filter_map(|id| state.endpoints.get(id)).filter(|e| e.node == joined.id);
    last_addresses::remember(agent, own.clone().map(|endpoint| &*endpoint.body));
    let ends: Vec<Draft> = own.flat_map(|endpoint| end_of(&state, endpoint)).collect();
    if !ends.is_empty() {
        joined.write(ends).await?;
    }
    let kept = agent.local.kept();
    let places: Vec<_> = ids.iter().filter_map(|id| kept.endpoints.get(id)).cloned().collect();
    forget_locally(agent, joined, ids).await?;
    let processes = places.iter().filter_map(|place| place.process);
    for process in processes.filter(|process| !process.is_alive()) {
        // there only if its `overlayd run` was killed
        let _ = std::fs::remove_file(sandbox::check_socket(agent.run_dir(), process.pid));
    }
    Ok(places)
}

async fn attach_pinned(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    request: &AttachRequest,
    id: EndpointId,
    sandbox: &str,
    process: Option<Process>,
) -> Result<Endpoint, Failure> {
    let state = joined.state();
    let is_lost = |node| reachability::host(joined, node) == HostStatus::Lost;
    let replaced = check_network(network, request.name.as_deref(), &state, is_lost)?;
    // what an engine calls its containers is no reason not to start them; such names are heard on this host only
    if Attachment::of(&request.labels).is_none() {
        let mut names = request.name.iter().chain(&request.aliases);
        names.try_for_each(|name| allowed::check_name(&state, joined.id, name))?;
    }
    validate::check_parent(agent, joined, network, !request.ports.is_empty())?;
    let is_called = |name: &str| request.name.iter().chain(&request.aliases).any(|own| own == name);
    let places = &agent.local.kept().endpoints;
    validate::check_other_networks(&state, places, sandbox, network, is_called)?;
    let local = place_in_sandbox(agent, network, request, sandbox, process, &state).await?;
    let wanted_mac =
        request.mac.as_ref().map(|text| wanted_mac(text, network, &request.ips, &state));
    let wanted_mac = wanted_mac.transpose()?;
    let is_reserved = request.labels.contains_key(RESERVED_BY);
    let ports = per_endpoint::allocate(joined, network, &request.ports, is_reserved).await?;
    let claim = Claim { network: network.id, name: request.name.as_deref(), wanted: &request.ips };
    let container = last_addresses::plugin_key(&request.labels);
    let addresses = last_addresses::take(agent, joined, network, &claim, None, container).await?;
    let derived =
        || macs::of_endpoint(&network.body, addresses.ipv4, addresses.ipv6, rand::random());
    let body = EndpointBody {
        id,
        network: network.id,
        name: request.name.clone(),
        aliases: request.aliases.clone(),
        mac: wanted_mac.unwrap_or_else(derived),
        ipv4: addresses.ipv4,
        ipv6: addresses.ipv6,
        labels: request.labels.clone(),
        service: request.service.clone(),
        ports: ports.clone(),
    };
    let stands = async {
        if !request.dns.is_empty() {
            let (sandbox, dns) = (sandbox.to_owned(), request.dns.clone());
            let given = agent.local.update(|kept| _ = kept.name_servers.insert(sandbox, dns));
            given.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
        }
        write(agent, joined, network, body, local).await?;
        if let Some(path) = &request.netns {
            let given = agent.local.update(|kept| _ = kept.given.insert(id, path.clone()));
            given.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
        }
        wait_until_ready(agent, id, Some(sandbox), STAND).await?;
        if let Some(old) = replaced {
            take_over(joined, old, id).await?;
        }
        per_endpoint::wait_until_published(agent, joined, network, &ports).await
    };
    if let Err(refusal) = stands.await {
        // undo in the order of detach; what cannot be undone now is withdrawn at the next start
        let state = joined.state();
        if let Some(endpoint) = state.endpoints.get(&id)
            && let Err(error) = joined.write(end_of(&state, endpoint)).await
        {
            warn!(endpoint = %id.short(), %error, "cannot delete the record of a failed attach yet");
        }
        if let Err(error) = forget_locally(agent, joined, &[id]).await {
            warn!(endpoint = %id.short(), %error, "cannot delete the local state of a failed attach yet");
        }
        agent.dataplane.reconcile.settled(SETTLE).await;
        addresses.release();
        return Err(refusal);
    }
    let state = joined.state();
    let endpoint = state.endpoints.get(&id).ok_or_else(|| {
        Failure::conflict(ErrorCode::Refused, "the endpoint's record was rejected")
            .hint("overlayd status")
    })?;
    Ok(shown(endpoint, &state, &claim_state(&state, endpoint), agent, joined))
}

/// The sandbox's existing endpoint on the network, if it satisfies the request. A request with an interface name always asks
/// for a new one.
fn existing_endpoint(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    request: &AttachRequest,
    sandbox: &str,
) -> Option<Endpoint> {
    let (state, kept) = (joined.state(), agent.local.kept());
    let mut in_it = kept.endpoints.inside(sandbox).filter_map(|(id, _)| state.endpoints.get(id));
    let endpoint = in_it.find(|e| e.node == joined.id && e.body.network == network.id)?;
    let is_same = request.ifname.is_none() && idempotency::is_all(&endpoint.body, request);
    is_same.then(|| shown(endpoint, &state, &claim_state(&state, endpoint), agent, joined))
}

/// The namespace at a path.
async fn open(source: PathBuf) -> Result<Netns, Failure> {
    let refusal = Failure::not_found(
        ErrorCode::NoNetns,
        format!("{} is not a network namespace", source.display()),
    );
    // what is mounted there may not answer
    let opened = tokio::task::spawn_blocking(move || Netns::open(&source));
    match timeout(OPEN, opened).await {
        Ok(Ok(Ok(netns))) => Ok(netns),
        Ok(Ok(Err(error))) => Err(refusal.because(&error)),
        Ok(Err(error)) => Err(refusal.because(&error)),
        Err(late) => Err(refusal.because(&late)),
    }
}

/// Mounts the namespace under the run directory, unless it is there already. Says whether it was mounted now.
fn pin(agent: &Agent, netns: &Netns, id: EndpointId) -> Result<(String, bool), Failure> {
    let failed = |error: &(dyn std::error::Error + 'static)| {
        Failure::not_found(ErrorCode::NoNetns, "cannot mount the network namespace").because(error)
    };
    let source = &netns.place();
    let wanted = FileId::of(source).map_err(|error| failed(&error))?;
    let own = FileId::of(Path::new("/proc/self/ns/net")).map_err(|error| failed(&error))?;
    if wanted == own {
        return Err(Failure::bad_request(
            ErrorCode::HostNetns,
            "cannot attach the host's own network namespace",
        )
        .hint("overlayd run creates a new namespace"));
    }
    let kept = agent.local.kept();
    let known =
        agent.dataplane.kernel.sandbox_of(netns, kept.endpoints.values().map(|e| &e.sandbox));
    if let Some(sandbox) = known.map_err(|error| failed(&error))? {
        return Ok((sandbox.clone(), false));
    }
    let sandbox = id.short();
    agent.dataplane.kernel.mount_sandbox(&sandbox, source).map_err(|error| failed(&error))?;
    Ok((sandbox, true))
}

/// Unmounts a sandbox's namespace once no endpoint of this node is in it.
pub(crate) fn release_sandbox(kernel: &Kernel, local: &LocalStore, sandbox: &str) {
    let kept = local.kept();
    if kept.endpoints.inside(sandbox).next().is_some() {
        return;
    }
    if let Err(error) = kernel.unmount_sandbox(sandbox) {
        warn!(%sandbox, error = %Chain(&error), "cannot unmount the sandbox's namespace");
    }
}

/// Chooses the interface name, and whether the endpoint gets the sandbox's default route.
async fn place_in_sandbox(
    agent: &Agent,
    network: &Network,
    request: &AttachRequest,
    sandbox: &str,
    process: Option<Process>,
    state: &ClusterState,
) -> Result<LocalEndpoint, Failure> {
    let kept = agent.local.kept();
    let mut taken = BTreeSet::new();
    let mut has_default = false;
    for (id, other) in kept.endpoints.inside(sandbox) {
        taken.insert(other.ifname.clone());
        has_default |= other.default_route;
        if state.endpoints.get(id).is_some_and(|e| e.body.network == network.id) {
            return Err(Failure::conflict(
                ErrorCode::AlreadyAttached,
                format!("the sandbox is already attached to network {}", network.settings.name),
            )
            .hint("overlayd endpoint ls"));
        }
    }
    let foreign = agent.dataplane.kernel.interfaces(sandbox).await;
    let foreign = foreign.map_err(|error| Failure::internal(ErrorCode::Netns, &error))?;
    taken.extend(foreign.into_iter().map(|interface| interface.name));
    let ifname = match &request.ifname {
        Some(ifname) if taken.contains(ifname) => {
            return Err(Failure::conflict(
                ErrorCode::IfnameTaken,
                format!("the sandbox already has an interface {ifname}"),
            ));
        }
        Some(ifname) => ifname.clone(),
        None => (0..).map(|n| format!("eth{n}")).find(|n| !taken.contains(n)).unwrap_or_default(),
    };
    // one that others made stays theirs
    let foreign = netns::has_default_route(&agent.dataplane.kernel, sandbox).await;
    has_default |= foreign.map_err(|error| Failure::internal(ErrorCode::Netns, &error))?;
    let default_route = !has_default && !network.body.internal;
    Ok(LocalEndpoint { sandbox: sandbox.to_owned(), ifname, default_route, process })
}

/// Stores an endpoint locally and writes its record, together with this node's participation in its network.
///
/// # Errors
/// A write fails, the quota is used up, or this host has no free uplink slot.
pub(crate) async fn write(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    body: EndpointBody,
    local: LocalEndpoint,
) -> Result<(), Failure> {
    let _participating = joined.locks.participation.lock().await;
    let state = joined.state();
    if state.endpoints.parts_of(joined.id) + body.parts() > MAX_PARTS {
        let message = format!(
            "this host's endpoints would exceed the quota of {MAX_PARTS} names, labels and ports"
        );
        return Err(
            Failure::conflict(ErrorCode::ShareUsed, message).hint("use fewer aliases or labels")
        );
    }
    let mut has_way = network.body.is_physical();
    agent
        .local
        .update(|kept| {
            has_way = has_way || kept.take_uplink(network.body.vni).is_some();
            kept.endpoints.insert(body.id, local);
        })
        .map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    if !has_way {
        return Err(Failure::conflict(
            ErrorCode::TooManyNetworks,
            "this host has no free uplink slot for another network",
        ));
    }
    let mut drafts: Vec<Draft> = Vec::new();
    let node = state.nodes.get(&joined.id);
    if !node.is_some_and(|node| node.participations.contains(&network.id)) {
        drafts.push(Participation { network: network.id }.draft());
    }
    drafts.push(body.draft());
    joined.write(drafts).await.map(|_| ())
}

/// Deletes endpoints' local state, and leaves networks that nothing else on this node needs.
async fn forget_locally(agent: &Agent, joined: &Joined, ids: &[EndpointId]) -> Result<(), Failure> {
    let state = joined.state();
    let leads_out = |id: &EndpointId| {
        let network = state.endpoints.get(id).map(|endpoint| endpoint.body.network);
        network.and_then(|id| state.networks.get(&id)).is_some_and(|network| !network.body.internal)
    };
    let forgotten = agent.local.update(|kept| {
        let mut left = Vec::new();
        for id in ids {
            let gone = kept.endpoints.remove(id);
            let is_engines = kept.engines.remove(id).is_some();
            kept.given.remove(id);
            left.extend(gone.filter(|gone| gone.default_route && !is_engines));
        }
        for sandbox in kept.name_servers.clone().keys() {
            if kept.endpoints.inside(sandbox).next().is_none() {
                kept.name_servers.remove(sandbox);
            }
        }
        for gone in left {
            pass_on_default_route(kept, &gone.sandbox, leads_out);
        }
    });
    forgotten.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    participation::follow(joined, &agent.local, &agent.dataplane.reconcile).await
}

/// Moves a sandbox's default route to its next non-internal network. Container engines choose for their own sandboxes.
fn pass_on_default_route(
    kept: &mut PersistentState,
    sandbox: &str,
    leads_out: impl Fn(&EndpointId) -> bool,
) {
    let PersistentState { endpoints, engines, .. } = kept;
    let others =
        endpoints.inside(sandbox).filter(|(id, _)| !engines.contains_key(*id) && leads_out(id));
    if let Some((&next, _)) = others.min_by_key(|(_, place)| &place.ifname) {
        endpoints.change(next, |place| place.default_route = true);
    }
}

/// The tombstones for all records of an endpoint.
fn end_of(state: &ClusterState, endpoint: &gossip::Endpoint) -> Vec<Draft> {
    let health = state.health.get(&endpoint.body.id).map(gossip::Body::tombstone);
    [endpoint.body.tombstone()].into_iter().chain(health).collect()
}

/// Waits until a manager has given `new` the name of `old`, whose host is down.
///
/// # Errors
/// No manager does so in time.
async fn take_over(joined: &Joined, old: EndpointId, new: EndpointId) -> Result<(), Failure> {
    let has_it = |state: &ClusterState| {
        state.endpoints.get(&new).is_none_or(|endpoint| endpoint.conflict != Some(old))
    };
    let mut states = joined.gossip.state();
    if matches!(timeout(TAKE_OVER, states.wait_for(|state| has_it(state))).await, Ok(Ok(_))) {
        return Ok(());
    }
    let state = joined.state();
    let old = state.endpoints.get(&old).map(|old| (place(old, &state), state.node_name(old.node)));
    let (of, node) = old.unwrap_or_default();
    let message = format!(
        "the name belongs to {of}, which is unreachable from here, and no manager has confirmed that and released the name"
    );
    Err(Failure::conflict(ErrorCode::NameTaken, message)
        .hint(format!("if {node} is permanently gone, run overlayd node rm {node} on a manager")))
}

/// How long it may take to open a file.
const OPEN: Duration = Duration::from_secs(5);
/// How long a new endpoint may take to become ready.
const STAND: Duration = Duration::from_secs(10);
/// How long managers may take to see that a host is lost.
const TAKE_OVER: Duration = Duration::from_secs(10);
/// How long to wait for the reconciler to remove an endpoint. A later pass finishes the rest.
const SETTLE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_moves_to_the_next_non_internal_network() {
        let place = |sandbox: &str, ifname: &str| LocalEndpoint {
            sandbox: sandbox.into(),
            ifname: ifname.into(),
            default_route: false,
            process: None,
        };
        let id = |n| EndpointId::from_bytes([n; 16]);
        let places = [("a", "eth3"), ("a", "eth2"), ("a", "eth1"), ("b", "eth0")];
        let places =
            (1..).zip(places).map(|(n, (sandbox, ifname))| (id(n), place(sandbox, ifname)));
        let mut kept = PersistentState {
            endpoints: imbl::OrdMap::from_iter(places).into(),
            ..PersistentState::default()
        };
        pass_on_default_route(&mut kept, "a", |of| *of != id(3));
        let has = kept.endpoints.iter().filter(|(_, place)| place.default_route);
        assert_eq!(has.map(|(id, _)| *id).collect::<Vec<_>>(), [id(2)]);
    }
}
