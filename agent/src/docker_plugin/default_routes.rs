//! Reads each container's interface names and default route from its namespace, because Docker
//! chooses both.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use desired::local::EngineInterface;
use gossip::{EndpointId, MacAddr};
use overlay::kernel::{Interface, Kernel};
use tracing::{debug, warn};

use crate::cluster::joined::Joined;
use crate::host::netns;
use crate::state::Agent;

/// Records the interface names and default routes of this node's containers. Replies from published
/// ports depend on them.
pub(super) async fn refresh(agent: &Agent, joined: &Joined) {
    let persisted = agent.local.state();
    let state = joined.state();
    let mac = |id: &EndpointId| state.endpoints.get(id).map(|endpoint| endpoint.body.mac);
    let ours: BTreeSet<MacAddr> = persisted.engines.keys().filter_map(mac).collect();
    let mut seen: BTreeMap<&str, Links> = BTreeMap::new();
    let mut changed = BTreeMap::new();
    for (id, engine) in persisted.engines.iter().filter(|(_, engine)| engine.mounted) {
        let (Some(place), Some(mac)) = (persisted.endpoints.get(id), mac(id)) else { continue };
        let sandbox = place.sandbox.as_str();
        if !seen.contains_key(sandbox) {
            match links(&agent.dataplane.kernel, sandbox).await {
                Ok(links) => _ = seen.insert(sandbox, links),
                // The sandbox is probably being removed.
                Err(error) => {
                    debug!(sandbox, %error, "cannot list the sandbox's interfaces");
                    continue;
                }
            }
        }
        let Links { names, default, addressed } = &seen[sandbox];
        // Docker has not moved the interface into the sandbox yet, or has already moved it out.
        let Some(ifname) = names.get(&mac) else { continue };
        let is_default = default.as_ref().is_some_and(|link| link.ifname == *ifname);
        let is_ours = |link: &EngineInterface| {
            names.iter().any(|(mac, name)| *name == link.ifname && ours.contains(mac))
        };
        // Look for a non-overlayd interface through which replies could leave. Interfaces without
        // the default route count too, because replies to a client on their subnet use them.
        let others = addressed.iter().filter(|_| default.is_some());
        let elsewhere = default.iter().chain(others).find(|link| !is_ours(link)).cloned();
        if (ifname, is_default, &elsewhere)
            != (&place.ifname, place.default_route, &engine.elsewhere)
        {
            changed.insert(*id, (ifname.clone(), is_default, elsewhere));
        }
    }
    if changed.is_empty() {
        return;
    }
    let noted = agent.local.update(|persisted| {
        for (id, (ifname, is_default, elsewhere)) in changed {
            // Endpoints that were deleted meanwhile are not recreated.
            persisted
                .endpoints
                .change(id, |place| (place.ifname, place.default_route) = (ifname, is_default));
            if let Some(engine) = persisted.engines.get_mut(&id) {
                engine.elsewhere = elsewhere;
            }
        }
    });
    if let Err(error) = noted {
        warn!(%error, "cannot save the containers' interfaces");
    }
    agent.dataplane.reconcile.force_pass();
}

/// The interfaces in a namespace.
struct Links {
    names: BTreeMap<MacAddr, String>,
    /// The interface of the default route.
    default: Option<EngineInterface>,
    /// All interfaces with an address, except loopback.
    addressed: Vec<EngineInterface>,
}

async fn links(kernel: &Kernel, sandbox: &str) -> io::Result<Links> {
    let all = kernel.interfaces(sandbox).await?;
    let netns = netns::open(kernel, sandbox).map_err(io::Error::other)?;
    let default = netns.spawn(overlay::kernel::current_netns::default_link).await?;
    let described = |link: &Interface| {
        // An engine assigns one address per family, but the container can add any number.
        let addresses = link.addresses.iter().take(ADDRESSES).copied().collect();
        EngineInterface { ifname: link.name.clone(), addresses }
    };
    let default = all.iter().find(|link| Some(&link.name) == default.as_ref()).map(described);
    let addressed = all.iter().filter(|link| link.name != "lo" && !link.addresses.is_empty());
    let addressed = addressed.map(described).collect();
    let name = |link: Interface| Some((link.mac?, link.name));
    Ok(Links { names: all.into_iter().filter_map(name).collect(), default, addressed })
}

/// The most addresses that are read from one interface.
const ADDRESSES: usize = 16;
