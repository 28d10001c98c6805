//! Builds the allocation rings for VNIs, subnets and addresses from the range grants, and computes
//! what is in use in each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gossip::{ClusterState, Hash, Network, NetworkId, NodeId, RangeGrantBody, RingId, Tag};
use ipam::{Base, FreeList, Grant, GrantId, History, Holder, Ring, Span, subnet};
use ipnet::IpNet;

use super::plan;
use super::removed_donors::ValidGrants;
use super::vip_claims::stated_vips;

/// The address rings of each network.
pub(crate) type Spaces = BTreeMap<NetworkId, Vec<Space>>;

/// The allocation rings of one cluster state.
#[derive(Debug)]
pub struct Rings<'a> {
    state: &'a ClusterState,
    grants: BTreeMap<RingId, Vec<Grant>>,
}

/// One ring with its reserved indices and allocation range.
#[derive(Debug)]
pub struct Space {
    /// Which ring this is.
    pub id: RingId,
    /// The owner of each range.
    pub ring: Ring,
    /// Indices that may never be used.
    pub reserved: BTreeSet<u128>,
    /// `reserved`, plus indices that are not allocated but that an existing user may keep.
    pub unallocatable: BTreeSet<u128>,
    /// The range for automatic allocation.
    pub range: Span,
    /// The subnet of an address ring; `None` for VNI and subnet rings.
    pub subnet: Option<IpNet>,
}

impl<'a> Rings<'a> {
    /// Groups the valid range grants of a cluster state by ring.
    pub fn new(state: &'a ClusterState) -> Self {
        Self::with_grant_filter(state, |_| true)
    }

    /// The rings that `node` may allocate from. A grant to `node` is omitted until `node` has
    /// copied it to its own log, because until then the grant can be reclaimed.
    pub fn usable(state: &'a ClusterState, node: NodeId) -> Self {
        Self::with_grant_filter(state, |grant| {
            grant.signed.grant.to != node || grant.logs.contains(&node)
        })
    }

    fn with_grant_filter(
        state: &'a ClusterState,
        is_valid: impl Fn(&gossip::RangeGrant) -> bool,
    ) -> Self {
        let mut grants: BTreeMap<RingId, Vec<Grant>> = BTreeMap::new();
        let relied_on = ValidGrants::new(state);
        let signed = state
            .range_grants
            .iter()
            .filter(|(id, grant)| is_valid(grant) && relied_on.is_valid(id, grant));
        let signed = signed.map(|(id, known)| {
            let grant = &known.signed.grant;
            (id, grant, grant.epoch.max(RECLAIMED + 1))
        });
        let reclaimed = state.reclaimed.iter().map(|(id, grant)| (id, grant, RECLAIMED));
        for (id, grant, epoch) in signed.chain(reclaimed) {
            grants.entry(grant.ring).or_default().extend(to_ipam(id, grant, epoch));
        }
        Self { state, grants }
    }

    /// One ring; `None` if it is not in use, or its network has no such family.
    pub fn space(&self, id: RingId) -> Option<Space> {
        if !self.state.has_ring(id) {
            return None;
        }
        let genesis = &self.state.genesis;
        let root = match (id, self.state.settings.pool) {
            (RingId::LaterPool(_), Some(pool)) => pool.owner,
            _ => genesis.manager.id(),
        };
        let grants = self.grants.get(&id).into_iter().flatten().copied();
        let bases = || {
            let of_ring = self.state.retired.bases.iter().filter(|(_, base)| base.ring == id);
            of_ring.map(|(id, base)| Base {
                id: GrantId(*id.as_bytes()),
                generation: base.generation,
                holder: to_holder(base.holder),
                spans: base
                    .ranges
                    .iter()
                    .filter_map(|(first, last)| Span::new(*first, *last))
                    .collect(),
            })
        };
        let numbers = |space: Span, reserved: BTreeSet<u128>| {
            let ring = Ring::with_bases(space, to_holder(root), bases(), grants.clone());
            Space {
                id,
                ring,
                unallocatable: reserved.clone(),
                reserved,
                range: space,
                subnet: None,
            }
        };
        Some(match id {
            RingId::Vnis => numbers(Span::new(FIRST_VNI, LAST_VNI)?, BTreeSet::new()),
            RingId::Subnets4 | RingId::LaterPool(_) => {
                let pool = self.state.pool();
                numbers(subnet::pool_space(pool.net.into(), pool.prefix)?, BTreeSet::new())
            }
            RingId::Subnets6 => numbers(
                subnet::pool_space(genesis.ula.into(), ULA_PREFIX)?,
                BTreeSet::from([UPLINK_SUBNET]),
            ),
            RingId::Addresses4(network) | RingId::Addresses6(network) => {
                let network = self.state.networks.get(&network)?;
                let (_, net) = families(network).find(|(ring, _)| *ring == id)?;
                let root = to_holder(network.body.creator);
                let reserved = plan::reserved(&network.body, net);
                let others = plan::host_and_dns_addresses(self.state, &network.body, net);
                Space {
                    id,
                    ring: Ring::with_bases(subnet::space(net), root, bases(), grants),
                    unallocatable: reserved.union(&others).copied().collect(),
                    reserved,
                    range: plan::range(&network.body, net),
                    subnet: Some(net),
                }
            }
        })
    }

    /// The rings of a network's addresses: one per family it has.
    pub fn of_network(&self, network: &Network) -> Vec<Space> {
        families(network).filter_map(|(id, _)| self.space(id)).collect()
    }

    /// Every ring: VNIs, subnets, and the addresses of each network, by name of the network.
    pub fn all(&self) -> Vec<Space> {
        let mut networks: Vec<_> = self.state.networks.values().collect();
        networks.sort_by_key(|network| (&network.settings.name, network.id));
        let numbers = manager_rings(self.state).into_iter().filter_map(|id| self.space(id));
        numbers.chain(networks.into_iter().flat_map(|n| self.of_network(n))).collect()
    }
}

impl Space {
    /// The indices in use. In an address ring, these are the addresses of `node`'s endpoints and
    /// the VIPs in its ranges. The other rings count use by any node: every VNI that was ever
    /// assigned, and every subnet that overlaps a network.
    pub fn used(&self, state: &ClusterState, node: NodeId) -> BTreeSet<u128> {
        let pool = match self.id {
            RingId::Vnis => {
                return state.vnis.union(&state.retired.vnis).map(|vni| u128::from(*vni)).collect();
            }
            RingId::Subnets4 | RingId::LaterPool(_) => {
                (IpNet::from(state.pool().net), state.pool().prefix)
            }
            RingId::Subnets6 => (IpNet::from(state.genesis.ula), ULA_PREFIX),
            RingId::Addresses4(network) | RingId::Addresses6(network) => {
                let own = state.endpoints.with(Tag::Node(network, node));
                let own = own.filter_map(|e| self.index(address_of(e, self.id)?));
                let vips = stated_vips(state, network).filter_map(|(_, vip)| self.index(vip));
                let vips = vips.filter(|index| self.owner(*index) == Some(node));
                return vips.chain(own).collect();
            }
        };
        let nets = state.networks.values().flat_map(families);
        let covered = nets.filter_map(|(_, net)| subnet::covered(pool.0, pool.1, net));
        covered.flat_map(|span| span.first()..=span.last()).collect()
    }

    /// The indices that services reserve for containers with a static address. Automatic allocation
    /// skips them.
    ///
    /// A worker's service reserves addresses only on a network that the same worker created. One
    /// such service could otherwise exhaust any /24.
    pub fn static_addresses(&self, state: &ClusterState) -> Vec<u128> {
        let (RingId::Addresses4(network) | RingId::Addresses6(network)) = self.id else {
            return Vec::new();
        };
        let creator = state.networks.get(&network).map(|network| network.settings.requested_by);
        let trusted = state
            .services_on(network)
            .filter(|service| service.by_manager || Some(service.body.requested_by) == creator);
        let reserved = trusted.flat_map(|service| &service.body.spec.static_addresses);
        reserved.filter_map(|address| self.index(*address)).collect()
    }

    /// The index of an address; `None` if it is outside the ring, or this is not an address ring.
    pub fn index(&self, address: IpAddr) -> Option<u128> {
        subnet::index(self.subnet?, address)
    }

    /// Formats an index for display: as an IP address in an address ring.
    pub fn show(&self, index: u128) -> String {
        let address = self.subnet.and_then(|net| subnet::address(net, index));
        address.map_or_else(|| index.to_string(), |address| address.to_string())
    }

    /// The node that owns `index`.
    pub fn owner(&self, index: u128) -> Option<NodeId> {
        self.ring.owner(index).map(|owner| to_node(owner.holder))
    }

    /// The number of indices that automatic allocation can assign.
    pub fn capacity(&self) -> u128 {
        let reserved = self.unallocatable.iter().filter(|index| self.range.contains(**index));
        self.range.count().saturating_sub(reserved.count() as u128)
    }

    /// The owners of the ring's ranges, each with its number of free indices in `state`, highest
    /// first.
    pub fn owners(&self, state: &ClusterState) -> Vec<(NodeId, u128)> {
        let holders: BTreeSet<_> = self.ring.segments().map(|segment| segment.holder).collect();
        let static_addresses = self.static_addresses(state);
        let nodes = holders.into_iter().map(to_node);
        let mut owners: Vec<_> =
            nodes.map(|node| (node, self.count_free(state, node, &static_addresses))).collect();
        owners.sort_by_key(|(node, free)| (std::cmp::Reverse(*free), *node));
        owners
    }

    /// The number of free indices that `node` owns in `state`.
    pub fn free(&self, state: &ClusterState, node: NodeId) -> u128 {
        self.count_free(state, node, &self.static_addresses(state))
    }

    fn count_free(&self, state: &ClusterState, node: NodeId, static_addresses: &[u128]) -> u128 {
        let mut used = self.used(state, node);
        used.extend(static_addresses);
        self.free_list(to_holder(node), &used, &History::new(0), 0).free()
    }

    /// The free list of `holder`.
    pub fn free_list<'a>(
        &'a self,
        holder: Holder,
        used: &'a BTreeSet<u128>,
        history: &'a History,
        now_ms: u64,
    ) -> FreeList<'a> {
        let ring = &self.ring;
        let reserved = &self.unallocatable;
        let range = self.range;
        FreeList { ring, holder, used, reserved, range, history, now_ms }
    }
}

/// The rings that only managers allocate from.
pub fn manager_rings(state: &ClusterState) -> [RingId; 3] {
    [RingId::Vnis, state.pool().ring, RingId::Subnets6]
}

/// The address rings of a network with their subnets, IPv4 first.
pub fn families(network: &Network) -> impl Iterator<Item = (RingId, IpNet)> {
    let v4 = network.body.subnet4.map(|net| (RingId::Addresses4(network.id), net.into()));
    let v6 = network.body.subnet6.map(|net| (RingId::Addresses6(network.id), net.into()));
    v4.into_iter().chain(v6)
}

/// A ring's display name: `vnis`, `subnets4`, or a network's name with `/4` or `/6`.
pub fn label(state: &ClusterState, ring: RingId) -> String {
    let name = |network| {
        let known = state.networks.get(&network);
        known.map_or_else(|| network.to_string(), |known| known.settings.name.clone())
    };
    match ring {
        RingId::Vnis => "vnis".into(),
        RingId::Subnets4 | RingId::LaterPool(_) => "subnets4".into(),
        RingId::Subnets6 => "subnets6".into(),
        RingId::Addresses4(network) => format!("{}/4", name(network)),
        RingId::Addresses6(network) => format!("{}/6", name(network)),
    }
}

/// The address of an endpoint in the family of a ring.
pub fn address_of(endpoint: &gossip::Endpoint, ring: RingId) -> Option<IpAddr> {
    match ring {
        RingId::Addresses4(_) => endpoint.body.ipv4.map(IpAddr::from),
        RingId::Addresses6(_) => endpoint.body.ipv6.map(IpAddr::from),
        RingId::Vnis | RingId::Subnets4 | RingId::Subnets6 | RingId::LaterPool(_) => None,
    }
}

/// Converts a node id to an `ipam` holder.
pub fn to_holder(node: NodeId) -> Holder {
    Holder(*node.as_bytes())
}

/// Converts an `ipam` holder to a node id.
pub fn to_node(holder: Holder) -> NodeId {
    NodeId::from_bytes(holder.0)
}

/// Converts a range grant to its `ipam` form; `None` if its range is empty.
fn to_ipam(id: &Hash, grant: &RangeGrantBody, epoch: u64) -> Option<Grant> {
    Some(Grant {
        id: GrantId(*id.as_bytes()),
        parent: grant.parent.map(|parent| GrantId(*parent.as_bytes())),
        span: Span::new(grant.first, grant.last)?,
        from: to_holder(grant.from),
        to: to_holder(grant.to),
        order: (epoch, grant.serial),
    })
}

/// The epoch of reclaimed grants. No node signs grants in it, and the lowest epoch wins a conflict.
pub const RECLAIMED: u64 = 0;
/// Prefix length of a network's IPv6 subnet.
pub const ULA_PREFIX: u8 = 64;
/// The index of the /64 that uplink addresses are taken from.
const UPLINK_SUBNET: u128 = 0xffff;
/// Swarm allocates VNIs upwards from 4096, so this leaves about a million for it.
const FIRST_VNI: u128 = 1 << 20;
/// A VNI has 24 bits (RFC 7348, section 5).
const LAST_VNI: u128 = (1 << 24) - 1;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn network_creator_owns_addresses_until_it_grants_them() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/29,fd00::/64");
        cluster.grant(0, 1, app, (4, 6));
        cluster.endpoint(1, app, "web", "10.0.0.5,fd00::2");

        let rings = Rings::new(&cluster.state);
        let spaces = rings.of_network(&cluster.state.networks[&app]);

        let [v4, v6] = spaces.as_slice() else { panic!("two families") };
        assert_eq!(v4.capacity(), 5);
        assert_eq!((v4.owner(3), v4.owner(5)), (Some(cluster.node(0)), Some(cluster.node(1))));
        assert_eq!(v4.owners(&cluster.state).iter().map(|o| o.1).collect::<Vec<_>>(), [2, 2]);
        let used = v4.used(&cluster.state, cluster.node(1));
        assert_eq!(used, [5].into());
        assert_eq!(v4.used(&cluster.state, cluster.node(0)), BTreeSet::new());
        assert_eq!(v6.owner(1 << 63), Some(cluster.node(0)));
        assert_eq!(v6.show(0x10), "fd00::10");
    }

    #[test]
    fn a_worker_reserves_static_addresses_only_on_its_own_network() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/29");
        let db = cluster.service(0, app, "db", "10.0.0.6");
        let (manager, worker) = (cluster.node(0), cluster.node(1));
        let mut free = |applier, creator| {
            let state = &mut cluster.state;
            state.networks.get_mut(&app).expect("created").settings.requested_by = creator;
            let service = state.services.get_mut(&db).expect("created");
            (service.body.requested_by, service.by_manager) = (applier, applier == manager);
            service.body.spec.static_addresses = [[10, 0, 0, 2].into()].into();
            let space = Rings::new(state).space(RingId::Addresses4(app)).expect("a ring");
            space.owners(state)[0].1
        };
        assert_eq!(free(worker, manager), 4);
        assert_eq!([free(worker, worker), free(manager, worker), free(manager, manager)], [3; 3]);
    }

    #[test]
    fn the_first_manager_owns_all_numbers_and_networks_use_them_up() {
        let mut cluster = Cluster::new(1);
        cluster.network(0, "app", "10.128.2.0/23,fd12:3456:789a:7::/64");
        cluster.network(0, "own", "192.168.0.0/24");
        let rings = Rings::new(&cluster.state);
        let node = cluster.node(0);
        let used = |id| {
            let space = rings.space(id).expect("a ring of numbers");
            assert_eq!(space.owner(space.ring.space().first()), Some(node));
            space.used(&cluster.state, node).into_iter().collect::<Vec<_>>()
        };
        assert_eq!(used(RingId::Subnets4), [2, 3]);
        assert_eq!(used(RingId::Subnets6), [7]);
        assert_eq!(used(RingId::Vnis).len(), 2);
        assert!(rings.space(RingId::Subnets6).expect("a ring").reserved.contains(&0xffff));
    }

    #[test]
    fn a_ring_has_a_name_for_people() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        assert_eq!(label(&cluster.state, RingId::Addresses6(app)), "app/6");
        assert_eq!(label(&cluster.state, RingId::Vnis), "vnis");
    }
}
