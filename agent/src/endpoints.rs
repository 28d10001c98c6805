//! Attaches sandboxes on this host to networks, and detaches them.
//!
//! ```text
//! attach   pin the namespace -> allocate addresses -> local state -> signed record -> wait until ready
//! detach   tombstone -> local state -> wait for the reconciler -> unmount the namespace
//! ```
//!
//! A crash between two steps leaves a record without a sandbox, or a sandbox without a record.
//! [`cleanup`] removes both at startup.
//!
//! Requests run concurrently, and share disk writes and reconcile passes. One waits for another
//! only if they have one of their [`resources`] in common.

pub(crate) mod addresses;
pub(crate) mod boot;
pub(crate) mod cleanup;
pub(crate) mod connect;
mod describe;
mod idempotency;
pub(crate) mod interfaces;
pub(crate) mod last_addresses;
pub(crate) mod name_conflicts;
mod name_holders;
mod ready;
pub(crate) mod records;
pub(crate) mod replica_addresses;
pub(crate) mod resources;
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
use desired::local::LocalEndpoint;
use desired::macs;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use gossip::{ClusterState, EndpointBody, EndpointId, Network};
use keeper::FileId;
use keeper::process::{Process, ProcessExt};
use overlay::kernel::Kernel;
use overlay::kernel::netns::Netns;
use requests::allowed;
use requests::endpoints::find_own;
use requests::names::{find_network, place};
use sandbox::attachment::Attachment;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::cluster::levels;
use crate::cluster::reachability::{self, HostStatus};
use crate::host::netns;
use crate::ports::per_endpoint;
use crate::runtime::progress::POLL_INTERVAL;
use crate::state::{Agent, NewEndpoint};
use crate::storage::local::LocalStore;
use describe::shown;
use validate::{check, check_network, sandbox_source};

pub(crate) use describe::{inspect, list};
pub(crate) use ready::wait_until_ready;
pub(crate) use validate::wanted_mac;
pub(crate) use verdicts::{probed_networks, wait_for_probes};

/// Attaches a sandbox on this host to a network, and returns when it can send and receive. A
/// repeated request returns the existing endpoint.
///
/// # Errors
/// The request is invalid, the network is unknown, a name or port is taken, no address is free, or
/// the data plane fails. Nothing is left behind.
pub(crate) async fn attach(agent: &Agent, request: AttachRequest) -> Result<Endpoint, Failure> {
    agent.pass_boot_gate().await;
    let probed = probed_networks(agent);
    let endpoint = program(agent, request).await?;
    if let Ok(id) = endpoint.id.parse() {
        wait_for_probes(agent, id, &probed).await;
    }
    Ok(endpoint)
}

/// The part of [`attach`] that holds locks.
async fn program(agent: &Agent, mut request: AttachRequest) -> Result<Endpoint, Failure> {
    check(&request)?;
    let (source, process) = sandbox_source(&request)?;
    let (netns, netns_id) = open(source).await?;
    let (_member, joined) = agent.hold_membership().await?;
    joined.require_own_log()?;
    let network = find_network(&joined.state(), &request.network)?.id;
    if let Some(name) = &request.name {
        name_holders::wait_for_verdict(agent, &joined, network, name).await;
    }
    let locks = &agent.endpoint_locks;
    let _resources = locks.resources.lock(resources::of_request(netns_id, network, &request)).await;
    // Wait for any removal that is being written, because it may free the ports or the last address
    // that this request needs.
    drop(locks.records.lock().await);

    let state = joined.state();
    let network = validate::known_network(&state, network)?;
    levels::require_not_suspended(&state, network)?;
    let is_engines = Attachment::from_labels(&request.labels).is_some();
    if network.body.is_physical() && is_engines && !request.ports.is_empty() {
        // Ignore the ports instead of failing. An engine requests a container's ports on each of
        // its networks, and a later network may be an overlay.
        request.ports.clear();
        warn!(
            network = network.settings.name,
            endpoint = request.name,
            "a physical network cannot publish ports; they work only if the container is also on an overlay network"
        );
    }
    requests::host_binding::bind(&state, network, &mut request.ports);

    // Check that the process still runs. If it has exited, the pid and the opened namespace may
    // belong to another process.
    require_alive(process)?;
    let id = EndpointId::bound_to(joined.id, rand::random());
    let (sandbox, pinned) = pin(agent, &netns, id)?;
    if let Some(endpoint) = existing_endpoint(agent, &joined, network, &request, &sandbox) {
        return Ok(endpoint);
    }
    let attached = attach_pinned(agent, &joined, network, &request, id, &sandbox, process).await;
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
    let id = agent.joined().and_then(|joined| find_own(&joined.state(), joined.id, name))?;
    agent.pass_boot_gate().await;
    let (_member, joined) = agent.hold_membership().await?;
    let _resources = resources::lock(agent, &joined, id).await;
    withdraw(agent, &joined, &[id]).await
}

/// Removes endpoints of this node in one write, including partly removed ones. The caller holds
/// their resources.
///
/// # Errors
/// A write fails.
async fn withdraw(agent: &Agent, joined: &Joined, ids: &[EndpointId]) -> Result<(), Failure> {
    let places = records::forget(agent, joined, ids).await?;
    release_after_pass(agent, &places).await;
    Ok(())
}

/// Waits until the reconciler has removed deleted endpoints, and unmounts the sandboxes that have
/// no endpoint left.
pub(crate) async fn release_after_pass(agent: &Agent, places: &[LocalEndpoint]) {
    match agent.joined() {
        Ok(_) => agent.dataplane.settled().await,
        // Use a fixed timeout for the cleanup at startup: no request is served until it ends, and
        // the first pass can be slow.
        Err(_) => agent.dataplane.reconcile.settled(STARTUP_PASS).await,
    }
    let sandboxes: BTreeSet<_> = places.iter().map(|place| place.sandbox.clone()).collect();
    let release = |sandbox: String| {
        let kernel = agent.dataplane.kernel.clone();
        let local = agent.local.clone();
        tokio::task::spawn_blocking(move || release_sandbox(&kernel, &local, &sandbox)).map(drop)
    };
    stream::iter(sandboxes).for_each_concurrent(PARALLEL_UNMOUNTS, release).await;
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
    // Skip the name check for a container engine's endpoints, so that its containers still start. A
    // disallowed name then resolves only on this host.
    if Attachment::from_labels(&request.labels).is_none() {
        let mut names = request.name.iter().chain(&request.aliases);
        names.try_for_each(|name| allowed::check_name(&state, joined.id, name))?;
    }
    validate::check_parent(agent, joined, network, !request.ports.is_empty())?;
    let is_called = |name: &str| request.name.iter().chain(&request.aliases).any(|own| own == name);
    let places = &agent.local.state().endpoints;
    validate::check_other_networks(&state, places, sandbox, network, is_called)?;
    let local = place_in_sandbox(agent, network, request, sandbox, process, &state).await?;
    let wanted_mac =
        request.mac.as_ref().map(|text| wanted_mac(text, network, &request.ips, &state));
    let wanted_mac = wanted_mac.transpose()?;
    let claim = Claim { network: network.id, name: request.name.as_deref(), wanted: &request.ips };
    let container = last_addresses::plugin_key(&request.labels);
    let addresses = last_addresses::take(agent, joined, network, &claim, None, container).await?;
    // Allocate the ports after the addresses, because the port lock is host-wide and address
    // allocation can be slow.
    let is_reserved = request.labels.contains_key(RESERVED_BY);
    let (ports, choosing) =
        match per_endpoint::allocate(agent, joined, network, &request.ports, is_reserved).await {
            Ok(allocated) => allocated,
            Err(refusal) => {
                addresses.release();
                return Err(refusal);
            }
        };
    let derived =
        || macs::of_endpoint(&network.body, addresses.ipv4, addresses.ipv6, rand::random());
    let mut body = EndpointBody {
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
        container: None,
    };
    if let Some(sibling) = places.inside(sandbox).find_map(|(id, _)| state.endpoints.get(id)) {
        requests::containers::link(&mut body, &sibling.body);
    }
    let netns_path = request.netns.clone();
    let dns = request.dns.clone();
    let new = NewEndpoint { body, local, engine: None, netns_path, dns };
    let added = records::add(agent, joined, new).await;
    drop(choosing);
    let ready = async {
        added?;
        tokio::select! {
            // cancel-safe: both only wait
            ready = wait_until_ready(agent, id, Some(sandbox), MAX_STALL) => ready?,
            exited = exit_of(process) => return Err(exited),
        }
        if let Some(old) = replaced {
            take_over(joined, old, id).await?;
        }
        per_endpoint::wait_until_published(agent, joined, network, &ports).await?;
        // Roll back now if the process has exited. Otherwise a waiting request for the same name
        // would be refused.
        require_alive(process)
    };
    if let Err(refusal) = ready.await {
        records::roll_back(agent, joined, id).await;
        agent.dataplane.settled().await;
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

fn require_alive(process: Option<Process>) -> Result<(), Failure> {
    if process.is_none_or(|process| process.is_alive()) {
        Ok(())
    } else {
        Err(Failure::not_found(ErrorCode::NoProcess, "the process has exited"))
    }
}

/// Waits until the sandbox's process has exited, as it does when `overlayd run` is interrupted.
async fn exit_of(process: Option<Process>) -> Failure {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Err(exited) = require_alive(process) {
            return exited;
        }
    }
}

/// The sandbox's existing endpoint on the network, if it satisfies the request. A request with an
/// interface name always asks for a new one.
fn existing_endpoint(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    request: &AttachRequest,
    sandbox: &str,
) -> Option<Endpoint> {
    let state = joined.state();
    let persisted = agent.local.state();
    let mut in_it =
        persisted.endpoints.inside(sandbox).filter_map(|(id, _)| state.endpoints.get(id));
    let endpoint = in_it.find(|e| e.node == joined.id && e.body.network == network.id)?;
    let is_same = request.ifname.is_none() && idempotency::is_all(&endpoint.body, request);
    is_same.then(|| shown(endpoint, &state, &claim_state(&state, endpoint), agent, joined))
}

/// The namespace at a path, and its identity.
async fn open(source: PathBuf) -> Result<(Netns, FileId), Failure> {
    let refusal = Failure::not_found(
        ErrorCode::NoNetns,
        format!("{} is not a network namespace", source.display()),
    );
    // Opening a path on a hung mount can block indefinitely.
    let opened = tokio::task::spawn_blocking(move || Netns::open(&source));
    match timeout(OPEN, opened).await {
        Ok(Ok(Ok(netns))) => match FileId::of(&netns.place()) {
            Ok(id) => Ok((netns, id)),
            Err(error) => Err(refusal.because(&error)),
        },
        Ok(Ok(Err(error))) => Err(refusal.because(&error)),
        Ok(Err(error)) => Err(refusal.because(&error)),
        Err(late) => Err(refusal.because(&late)),
    }
}

/// Mounts the namespace under the run directory, unless it is already mounted. Returns the
/// sandbox's name, and whether this call mounted it.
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
    let persisted = agent.local.state();
    let known =
        agent.dataplane.kernel.sandbox_of(netns, persisted.endpoints.values().map(|e| &e.sandbox));
    if let Some(sandbox) = known.map_err(|error| failed(&error))? {
        return Ok((sandbox.clone(), false));
    }
    let sandbox = id.short();
    agent.dataplane.kernel.mount_sandbox(&sandbox, source).map_err(|error| failed(&error))?;
    Ok((sandbox, true))
}

/// Unmounts a sandbox's namespace once no endpoint of this node is in it.
fn release_sandbox(kernel: &Kernel, local: &LocalStore, sandbox: &str) {
    let persisted = local.state();
    if persisted.endpoints.inside(sandbox).next().is_some() {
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
    let persisted = agent.local.state();
    let mut taken = BTreeSet::new();
    let mut has_default = false;
    for (id, other) in persisted.endpoints.inside(sandbox) {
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
    // Do not replace a default route that other software has added.
    let foreign = netns::has_default_route(&agent.dataplane.kernel, sandbox).await;
    has_default |= foreign.map_err(|error| Failure::internal(ErrorCode::Netns, &error))?;
    let default_route = !has_default && !network.body.internal;
    Ok(LocalEndpoint { sandbox: sandbox.to_owned(), ifname, default_route, process })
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

/// Each unmount waits for an RCU grace period, and concurrent ones share it.
const PARALLEL_UNMOUNTS: usize = 32;
/// How long it may take to open a file.
const OPEN: Duration = Duration::from_secs(5);
/// How long a new endpoint may make no progress towards being ready.
const MAX_STALL: Duration = Duration::from_secs(10);
/// How long a starting agent waits for the removal of endpoints. A later pass finishes the rest.
const STARTUP_PASS: Duration = Duration::from_secs(5);
/// How long managers may take to detect that a host is down.
const TAKE_OVER: Duration = Duration::from_secs(10);
