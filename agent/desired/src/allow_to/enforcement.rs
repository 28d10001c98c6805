//! Adds the `allow_to` lists of local containers to the desired state: the routers' rules, the DNS
//! filters, and the rule that blocks Docker's resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use dns::NameFilter;
use gossip::{Endpoint, MacAddr};
use ipnet::IpNet;
use overlay::outbound::{self, Allowed, Ranges, learned};
use overlay::{Elements, Family, NetnsKey, Tables};
use types::spec::{Destination, HostPattern};

use super::{AllowLists, Restriction, is_host_alias};
use crate::nftables::block_engine_resolver;
use crate::zones::is_unidentified;
use crate::{Desired, Inputs};

/// Keeps the results that grow with the number of sandboxes, so that unchanged ones are compared by
/// pointer.
#[derive(Debug, Default)]
pub(crate) struct Enforcement {
    names: BTreeMap<String, Names>,
    sandbox_tables: SandboxTables,
}

/// By the address of an original table and whether the resolver is blocked: that original, which
/// keeps the address in use, and the result.
type SandboxTables = BTreeMap<(usize, bool), [Tables; 2]>;

/// A sandbox's DNS filter, and the router's elements for each endpoint in it.
#[derive(Debug)]
struct Names {
    filter: Arc<NameFilter>,
    elements: Vec<Arc<Elements>>,
}

/// A local sandbox on a network with lists.
struct Sandbox<'a> {
    restriction: Option<Restriction<'a>>,
    /// The VNIs and MACs of its overlay endpoints, except the pending ones.
    endpoints: Vec<(u32, MacAddr)>,
    /// The endpoints whose lists are not known until Docker has identified them.
    pending: Vec<(u32, MacAddr)>,
}

impl Enforcement {
    pub(crate) fn apply(&mut self, inputs: &Inputs, desired: &mut Desired) {
        let state = &*inputs.state;
        let mut previous = mem::take(self);
        let vni = |id| Some(state.networks.get(&id)?.body.vni);
        let is_here = |id| vni(id).is_some_and(|vni| desired.intent.networks.contains_key(&vni));
        let lists = AllowLists::on(state, |id| is_here(*id));
        if lists.is_empty() {
            return;
        }
        // A network with lists always has the rules, so that a container's start changes only elements.
        let mut networks = BTreeMap::<u32, (Vec<MacAddr>, Allowed)>::new();
        for (id, lists) in lists.shared.iter().chain(&lists.selective) {
            let Some(vni) = vni(*id) else { continue };
            let all = Restriction { lists: lists.clone(), networks: [*id].into() };
            networks.entry(vni).or_default().1.ranges.insert(ranges(inputs, &all), Vec::new());
        }
        // Replicas have the same lists, so their ranges are computed once.
        let mut replicas = BTreeMap::new();
        for (name, sandbox) in sandboxes(inputs, &lists, desired) {
            for (vni, mac) in &sandbox.pending {
                networks.entry(*vni).or_default().0.push(*mac);
                desired.awaiting_identity.insert(name.into());
            }
            let is_filtered = sandbox.restriction.is_some() || sandbox.endpoints.is_empty();
            if let Some(tables) = desired.intent.rules.get_mut(&NetnsKey::Sandbox(name.into())) {
                *tables = self.sandbox_table(&mut previous.sandbox_tables, tables, is_filtered);
            }
            if !is_filtered {
                continue;
            }
            let names = Names::new(inputs, name, &sandbox, desired, previous.names.remove(name));
            if let Some(restriction) = &sandbox.restriction {
                desired.restricted.insert(name.into());
                let origins = Vec::from_iter(restriction.lists.keys().copied());
                for ((vni, mac), elements) in sandbox.endpoints.iter().zip(&names.elements) {
                    let (macs, allowed) = networks.entry(*vni).or_default();
                    macs.push(*mac);
                    let group =
                        replicas.entry((*vni, origins.clone(), restriction.networks.clone()));
                    group.or_insert_with(|| (ranges(inputs, restriction), Vec::new())).1.push(*mac);
                    allowed.names.push(elements.clone());
                }
            }
            if let Some(view) = Arc::make_mut(&mut desired.zones).sandboxes.get_mut(name) {
                // A keeper that does not know the filter then forwards nothing.
                let view = Arc::make_mut(view);
                view.forward = false;
                view.engine = false;
                view.filter = Some(names.filter.clone());
            }
            self.names.insert(name.into(), names);
        }
        for ((vni, ..), (ranges, macs)) in replicas {
            networks.entry(vni).or_default().1.ranges.entry(ranges).or_default().extend(macs);
        }
        for (vni, (macs, mut allowed)) in networks {
            let Some(network) = desired.intent.networks.get_mut(&vni) else { continue };
            network.restricted = Some(macs.into_iter().collect());
            allowed.host_addresses = inputs.local.interfaces.values().flatten().copied().collect();
            let tables = desired.intent.rules.entry(NetnsKey::Network(vni)).or_default();
            outbound::restrict(Arc::make_mut(tables), network, allowed);
        }
    }

    fn sandbox_table(&mut self, previous: &mut SandboxTables, of: &Tables, blocks: bool) -> Tables {
        let key = (Arc::as_ptr(of).addr(), blocks);
        let build = || {
            let mut tables = (**of).clone();
            block_engine_resolver(tables.entry(Family::Inet).or_default(), blocks);
            [of.clone(), Arc::new(tables)]
        };
        let entry = self.sandbox_tables.entry(key);
        entry.or_insert_with(|| previous.remove(&key).unwrap_or_else(build))[1].clone()
    }
}

fn sandboxes<'a>(
    Inputs { state, local, .. }: &'a Inputs,
    lists: &AllowLists<'a>,
    desired: &Desired,
) -> BTreeMap<&'a str, Sandbox<'a>> {
    let mut all = BTreeMap::<&str, Vec<&Endpoint>>::new();
    for (id, place) in local.persisted.endpoints.iter() {
        let endpoint = state.endpoints.get(id).filter(|endpoint| endpoint.node == local.id);
        all.entry(&place.sandbox).or_default().extend(endpoint);
    }
    let is_selective = |endpoint: &&Endpoint| lists.selective.contains_key(&endpoint.body.network);
    let has_lists = |endpoint: &&Endpoint| {
        is_selective(endpoint) || lists.shared.contains_key(&endpoint.body.network)
    };
    all.retain(|_, own| own.iter().any(has_lists));
    let programmed = |Endpoint { body, .. }: &&Endpoint| {
        let vni = state.networks.get(&body.network)?.body.vni;
        let network = desired.intent.networks.get(&vni)?;
        Some((vni, network.endpoints.get(&body.id.to_string())?.mac))
    };
    let sandbox = |own: Vec<&Endpoint>| {
        // A running container keeps its other endpoints while it joins a network.
        let waits =
            own.iter().any(|endpoint| is_selective(endpoint) && is_unidentified(local, endpoint));
        let (pending, known): (Vec<_>, Vec<_>) =
            own.iter().copied().partition(|endpoint| waits && is_unidentified(local, endpoint));
        let [pending, endpoints] =
            [pending, known].map(|of| of.iter().filter_map(programmed).collect());
        Sandbox { restriction: lists.restriction(&own), endpoints, pending }
    };
    all.into_iter().map(|(name, own)| (name, sandbox(own))).collect()
}

impl Names {
    fn new(
        inputs: &Inputs,
        name: &str,
        sandbox: &Sandbox<'_>,
        desired: &Desired,
        previous: Option<Self>,
    ) -> Self {
        let endpoints = sandbox.endpoints.clone();
        let networks = || endpoints.iter().map(|(vni, _)| &desired.intent.networks[vni]);
        let lists =
            sandbox.restriction.iter().filter(|_| networks().any(|network| !network.internal));
        let listed = lists.flat_map(Restriction::entries).map(|(_, entry)| entry);
        let listed: BTreeSet<_> =
            listed.filter(|entry| !matches!(entry.host, HostPattern::Range(_))).collect();
        let subnets = networks().flat_map(|network| &network.gateways).map(IpNet::trunc);
        let reserved: Vec<_> = subnets.chain([inputs.state.genesis.ula.into()]).collect();
        if let Some(previous) = previous
            && (&previous.filter.endpoints, &previous.filter.reserved) == (&endpoints, &reserved)
            && previous.filter.entries.iter().map(|entry| &entry.0).eq(listed.iter().copied())
        {
            return previous;
        }
        let marked = |entry: &Destination| (entry.clone(), learned::mark(name, &entry.to_string()));
        let entries: Vec<_> = listed.into_iter().map(marked).collect();
        let marks = || entries.iter().map(|(_, mark)| *mark);
        let elements =
            endpoints.iter().map(|endpoint| outbound::name_elements(endpoint.1, marks()).into());
        let elements = elements.collect();
        let is_pending = endpoints.is_empty();
        Self { filter: Arc::new(NameFilter { entries, endpoints, reserved, is_pending }), elements }
    }
}

/// The entries whose addresses the agent knows: ranges, the host and external services.
fn ranges(Inputs { state, unreachable, .. }: &Inputs, restriction: &Restriction<'_>) -> Ranges {
    let external = restriction.external_services(state);
    let mut ranges = Ranges::new();
    let servers = |name: &String| -> BTreeSet<IpAddr> {
        let services = external.iter().filter(|(_, names)| names.contains(name));
        let addresses = services.flat_map(|(service, _)| {
            let literal = service.external().filter_map(|backend| backend.address());
            literal.chain(unreachable.outside(service).map(|(_, address, _)| address))
        });
        addresses.collect()
    };
    for (_, entry) in restriction.entries() {
        let found = match &entry.host {
            HostPattern::Range(range) => vec![*range],
            HostPattern::Name(name) if is_host_alias(name) => crate::uplinks(state),
            HostPattern::Name(name) => servers(name).into_iter().map(IpNet::from).collect(),
            HostPattern::Below(_) => continue,
        };
        for port in entry.each_port().filter(|_| !found.is_empty()) {
            ranges.entry(port).or_default().extend(&found);
        }
    }
    ranges
}
