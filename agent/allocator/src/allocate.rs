//! Allocates addresses for endpoints, and VNIs and subnets for networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use desired::addresses::{
    Rings, Space, ULA_PREFIX, address_of, families, purpose, to_node, vip_label, vip_user,
};
use gossip::{ClusterState, Network, NetworkId, RingId, Tag};
use ipam::{AllocateError, Span, subnet};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::owners::MAX_WAIT;
use super::reservations::{IndexRequest, Reservation, Reservations};
use super::{AddressError, Allocator, Quarantine};

/// An endpoint's request for addresses.
#[derive(Clone, Copy, Debug)]
pub struct Claim<'a> {
    /// The network.
    pub network: NetworkId,
    /// The endpoint's name. A name gets its previous address back if that address is free.
    pub name: Option<&'a str>,
    /// Specific addresses that it requires, at most one per IP family.
    pub wanted: &'a [IpAddr],
}

/// An endpoint's reserved addresses. Keep this until the endpoint's record is written: dropping it
/// ends the reservation.
#[derive(Debug)]
pub struct Addresses {
    /// IPv4, if the network has it.
    pub ipv4: Option<Ipv4Addr>,
    /// IPv6, if the network has it.
    pub ipv6: Option<Ipv6Addr>,
    reserved: Vec<Reservation>,
}

impl Addresses {
    /// The IPv4 address, or else the IPv6 address.
    pub fn first(&self) -> Option<IpAddr> {
        self.ipv4.map(IpAddr::from).or(self.ipv6.map(IpAddr::from))
    }

    /// Frees the addresses immediately. Call this only if no record uses them. If that is
    /// uncertain, drop them instead, which quarantines them.
    pub fn release(self) {
        self.reserved.into_iter().for_each(Reservation::release);
    }
}

/// A network's request for subnets.
#[derive(Clone, Copy, Debug, Default)]
pub struct SubnetRequest<'a> {
    /// An IPv4 subnet from the pool.
    pub subnet4: bool,
    /// An IPv6 subnet from the cluster's prefix.
    pub subnet6: bool,
    /// Subnets that the user chose. The parts that lie in a pool are allocated from it.
    pub given: &'a [IpNet],
    /// Ranges that subnets from a pool should not overlap.
    pub avoid: Option<&'a SubnetExclusions>,
}

/// Ranges that subnets from a pool should not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubnetExclusions {
    /// These are never overlapped.
    pub never: Vec<IpNet>,
    /// These are avoided while other subnets are available.
    pub discouraged: Vec<IpNet>,
}

impl SubnetExclusions {
    /// The indices of a pool's subnets that allocation should skip.
    pub(super) fn indices(&self, pool: IpNet, prefix: u8) -> BTreeSet<u128> {
        subnet::avoided(pool, prefix, &self.never, &self.discouraged)
    }
}

/// A network's reserved VNI and subnets. Keep this until the network's record is written: dropping
/// it ends the reservation.
#[derive(Debug)]
pub struct NetworkAllocation {
    /// The VNI.
    pub vni: u32,
    /// The IPv4 subnet, if one was wanted from the pool.
    pub subnet4: Option<Ipv4Net>,
    /// The IPv6 subnet, if one was wanted from the pool.
    pub subnet6: Option<Ipv6Net>,
    _reserved: Vec<Reservation>,
}

/// The reason why a local allocation failed.
#[derive(Debug)]
pub(super) enum AllocationFailure {
    /// Another owner may have a free index.
    Short { ring: RingId, want: Option<Span>, here: AllocateError },
    /// No other owner can help.
    Failed(AddressError),
}

impl Allocator {
    /// Allocates a local endpoint's address in each IP family of its network. Requests ranges from
    /// other owners if necessary.
    ///
    /// # Errors
    /// A wanted address is not available, the network is full, or the owners of free addresses are
    /// unreachable.
    pub async fn take_addresses(&self, claim: &Claim<'_>) -> Result<Addresses, AddressError> {
        self.replicas.check(&self.state(), claim)?;
        let all = |_: &Space| true;
        self.take_for_endpoint(|state, reservations, now_ms| {
            choose_addresses(state, reservations, claim, all, now_ms)
        })
        .await
    }

    /// Allocates an address in one IP family, as Docker requests it. Requests ranges from other
    /// owners if necessary. The wanted address may be that of a replica.
    ///
    /// # Errors
    /// As [`take_addresses`](Self::take_addresses).
    pub async fn take_address(
        &self,
        claim: &Claim<'_>,
        is_v6: bool,
    ) -> Result<Addresses, AddressError> {
        let is_in_family =
            move |space: &Space| space.subnet.is_some_and(|net| net.addr().is_ipv6() == is_v6);
        self.take_for_endpoint(|state, reservations, now_ms| {
            choose_addresses(state, reservations, claim, is_in_family, now_ms)
        })
        .await
    }

    /// Allocates the VNI and subnets of a network that this manager is about to create. Requests
    /// ranges if necessary.
    ///
    /// # Errors
    /// A pool is exhausted, or the owners of free ranges are unreachable.
    pub async fn take_numbers(
        &self,
        wanted: &SubnetRequest<'_>,
    ) -> Result<NetworkAllocation, AddressError> {
        let taken = self
            .take(|state, reservations, now| choose_numbers(state, reservations, wanted, now))
            .await;
        let Some(avoid) = wanted.avoid.filter(|a| taken.is_err() && !a.discouraged.is_empty())
        else {
            return taken;
        };
        let avoid = SubnetExclusions { never: avoid.never.clone(), discouraged: Vec::new() };
        let wanted = SubnetRequest { avoid: Some(&avoid), ..*wanted };
        self.take(|state, reservations, now| choose_numbers(state, reservations, &wanted, now))
            .await
    }

    /// As [`take`](Self::take), and also serves provisional endpoints. These get only addresses
    /// that this node owns according to its disk, because a new range needs a signed record.
    async fn take_for_endpoint(
        &self,
        choose: impl Fn(&ClusterState, &Reservations, u64) -> Result<Addresses, AllocationFailure>,
    ) -> Result<Addresses, AddressError> {
        let is_waiting = matches!(self.require_own_log(), Err(AddressError::WaitingForPeer));
        if !(is_waiting && self.gossip.is_provisional()) {
            return self.take(choose).await;
        }
        let mut reservations = self.reservations.lock().await;
        let state = self.state();
        reservations.observe(&state, self.now_ms());
        // The second attempt reuses a quarantined address, such as one from before the boot.
        choose(&state, &reservations, self.now_ms())
            .or_else(|_| choose(&state, &reservations, u64::MAX))
            .map_err(|failure| match failure {
                AllocationFailure::Failed(error) => error,
                AllocationFailure::Short { .. } => AddressError::WaitingForPeer,
            })
    }

    /// Runs `choose` until it succeeds, and requests ranges between attempts. If no owner provides
    /// a range, it ends the quarantine of a local index early.
    pub(super) async fn take<T>(
        &self,
        choose: impl Fn(&ClusterState, &Reservations, u64) -> Result<T, AllocationFailure>,
    ) -> Result<T, AddressError> {
        self.require_own_log()?;
        let mut tries = TRIES;
        let deadline = self.gossip.now() + MAX_WAIT;
        let mut recorded = None;
        let mut most_owned = BTreeMap::new();
        loop {
            let (state, ring, want, here) = {
                let mut reservations = self.reservations.lock().await;
                let state = self.state();
                reservations.observe(&state, self.now_ms());
                match choose(&state, &reservations, self.now_ms()) {
                    Ok(taken) => return Ok(taken),
                    Err(AllocationFailure::Failed(error)) => return Err(error),
                    Err(AllocationFailure::Short { ring, want, mut here }) => {
                        reservations.count_dropped(ring, &mut here);
                        (state, ring, want, here)
                    }
                }
            };
            // A batch can need more grants than `TRIES`, so a gain restores the tries. Only a new
            // maximum is a gain, or two nodes could take ranges from each other indefinitely.
            let space = Rings::new(&state).space(ring);
            let owned = space.map_or(0, |space| self.owned(&space, None));
            let most = most_owned.entry(ring).or_insert(owned);
            if owned > *most {
                *most = owned;
                tries = TRIES;
            }
            let quarantine = || Quarantine::from_local_error(Some(&here), self.now_ms());
            let error = if tries == 0 {
                self.full(ring, quarantine())
            } else if self.gossip.now() >= deadline {
                self.too_slow(ring, quarantine())
            } else {
                tries -= 1;
                // After a successful request, try again. That attempt can fail too, because a
                // concurrent allocation may use up the new range first.
                let Err(error) = self.ask(&state, ring, want, Some(&here), deadline).await else {
                    continue;
                };
                if let AddressError::Full { .. } = error
                    && let Some(used) = self.wait_for_records(ring, &here).await
                    && recorded.replace(used) != Some(used)
                {
                    continue;
                }
                error
            };
            if error.quarantine().is_none_or(|quarantine| quarantine.count == 0) {
                return Err(error);
            }
            // Reuse a quarantined address rather than fail. Clients with stale state may briefly
            // reach the new endpoint.
            let mut reservations = self.reservations.lock().await;
            let state = self.state();
            reservations.observe(&state, self.now_ms());
            return choose(&state, &reservations, u64::MAX).map_err(|_| error);
        }
    }
}

fn choose_addresses(
    state: &ClusterState,
    reservations: &Reservations,
    claim: &Claim<'_>,
    wants: impl Fn(&Space) -> bool,
    now_ms: u64,
) -> Result<Addresses, AllocationFailure> {
    let chosen = choose_all(
        state,
        reservations,
        std::slice::from_ref(claim),
        &BTreeSet::new(),
        wants,
        now_ms,
    );
    let mut chosen = chosen.map_err(|failed| failed.1)?;
    Ok(chosen.pop().expect("one for each claim"))
}

/// Reserves addresses for claims on one network, in the order of `claims`. If one fails, returns
/// its position and reserves nothing.
pub(super) fn choose_all(
    state: &ClusterState,
    reservations: &Reservations,
    claims: &[Claim<'_>],
    avoid: &BTreeSet<IpAddr>,
    wants: impl Fn(&Space) -> bool,
    now_ms: u64,
) -> Result<Vec<Addresses>, Box<(usize, AllocationFailure)>> {
    let failed = |n, choice| Box::new((n, choice));
    let unknown = || failed(0, AllocationFailure::Failed(AddressError::UnknownNetwork));
    let Some(first) = claims.first() else { return Ok(Vec::new()) };
    let network = state.networks.get(&first.network).ok_or_else(unknown)?;
    let mut spaces = Rings::usable(state, reservations.node()).of_network(network);
    spaces.retain(wants);
    for (n, claim) in claims.iter().enumerate() {
        for address in claim.wanted {
            if spaces.iter().all(|space| space.index(*address).is_none()) {
                return Err(failed(n, AllocationFailure::Failed(not_in_subnet(network, *address))));
            }
        }
    }
    let mut chosen = Vec::new();
    for space in &spaces {
        let mut wishes = Vec::new();
        for claim in claims {
            let index = claim.wanted.iter().find_map(|address| space.index(*address));
            wishes.push(IndexRequest { index, name: claim.name, ..IndexRequest::default() });
        }
        let picked =
            reservations.pick_all(state, space, &wishes, avoid, now_ms).map_err(|(n, error)| {
                failed(n, explain(state, network, space, wishes[n].index, error))
            })?;
        chosen.push((space, picked));
    }
    let addresses = |n: usize| {
        let mut addresses = Addresses { ipv4: None, ipv6: None, reserved: Vec::new() };
        for (space, picked) in &chosen {
            match space.subnet.and_then(|net| subnet::address(net, picked[n])) {
                Some(IpAddr::V4(address)) => addresses.ipv4 = Some(address),
                Some(IpAddr::V6(address)) => addresses.ipv6 = Some(address),
                None => return Err(unknown()),
            }
            addresses.reserved.push(reservations.hold(space.id, picked[n]));
        }
        Ok(addresses)
    };
    (0..claims.len()).map(addresses).collect()
}

/// Reserves the chosen indices. Call it only after all are chosen, because a dropped reservation is
/// quarantined.
fn hold(reservations: &Reservations, chosen: Vec<(RingId, u128)>) -> Vec<Reservation> {
    chosen.into_iter().map(|(ring, index)| reservations.hold(ring, index)).collect()
}

fn explain(
    state: &ClusterState,
    network: &Network,
    space: &Space,
    index: Option<u128>,
    error: AllocateError,
) -> AllocationFailure {
    let ring = space.id;
    let address = index.and_then(|i| subnet::address(space.subnet?, i));
    let (Some(index), Some(address)) = (index, address) else {
        return AllocationFailure::Short { ring, want: None, here: error };
    };
    let name = network.settings.name.clone();
    let user = state
        .endpoints
        .with(Tag::Address(network.id, address))
        .find(|e| address_of(e, ring) == Some(address) && space.owner(index) == Some(e.node))
        .map(|user| {
            let own = user.body.name.clone().unwrap_or_else(|| user.body.id.short());
            format!("{own} on {}", state.node_name(user.node))
        })
        .or_else(|| {
            let service = vip_user(state, space, address)?;
            Some(vip_label(&service.body.spec.full_name()))
        });
    match (&error, user) {
        (AllocateError::Reserved { .. }, _) => {
            let net = space.subnet.unwrap_or(address.into());
            let what = purpose(&network.body, net, address);
            AllocationFailure::Failed(AddressError::Reserved { network: name, address, what })
        }
        (_, Some(by)) => {
            AllocationFailure::Failed(AddressError::InUse { network: name, address, by })
        }
        (AllocateError::Taken { .. }, None) => {
            let by = "an endpoint that is being attached".into();
            AllocationFailure::Failed(AddressError::InUse { network: name, address, by })
        }
        (AllocateError::Outside { .. }, None) => {
            AllocationFailure::Failed(not_in_subnet(network, address))
        }
        (AllocateError::Elsewhere { .. } | AllocateError::Full { .. }, None) => {
            AllocationFailure::Short { ring, want: Some(Span::one(index)), here: error }
        }
    }
}

fn not_in_subnet(network: &Network, address: IpAddr) -> AddressError {
    let subnets: Vec<_> = families(network).map(|(_, net)| net.to_string()).collect();
    let name = network.settings.name.clone();
    AddressError::NotInSubnet { network: name, address, subnets: subnets.join(", ") }
}

fn choose_numbers(
    state: &ClusterState,
    reservations: &Reservations,
    wanted: &SubnetRequest<'_>,
    now_ms: u64,
) -> Result<NetworkAllocation, AllocationFailure> {
    let rings = Rings::usable(state, reservations.node());
    let mut chosen = Vec::new();
    let mut pick = |ring: RingId, start: u128, avoid: BTreeSet<u128>| {
        let space =
            rings.space(ring).ok_or(AllocationFailure::Failed(AddressError::UnknownNetwork))?;
        let wish = IndexRequest { start, avoid: Some(&avoid), ..IndexRequest::default() };
        let index = reservations.pick(state, &space, wish, now_ms);
        let index = index.map_err(|here| shortage(state, reservations, &space, &avoid, here))?;
        chosen.push((ring, index));
        Ok(index)
    };
    let genesis = &state.genesis;
    let pool4 = state.pool();
    let pools = [
        (pool4.ring, IpNet::from(pool4.net), pool4.prefix),
        (RingId::Subnets6, IpNet::from(genesis.ula), ULA_PREFIX),
    ];
    let vni = pick(RingId::Vnis, genesis.vni_offset.into(), BTreeSet::new())?;
    let mut avoid = wanted.avoid.cloned().unwrap_or_default();
    avoid.never.extend(wanted.given);
    let mut subnets = Vec::new();
    for ((ring, pool, prefix), from_pool) in pools.into_iter().zip([wanted.subnet4, wanted.subnet6])
    {
        if from_pool {
            let index = pick(ring, 0, avoid.indices(pool, prefix))?;
            subnets.extend(subnet::of_pool(pool, prefix, index));
        }
    }
    for (ring, pool, prefix) in pools {
        let space =
            rings.space(ring).ok_or(AllocationFailure::Failed(AddressError::UnknownNetwork))?;
        for given in wanted.given {
            let Some(span) = subnet::covered(pool, prefix, *given) else { continue };
            if space.reserved.iter().any(|index| span.contains(*index)) {
                return Err(AllocationFailure::Failed(AddressError::SubnetReserved {
                    subnet: *given,
                }));
            }
            let foreign =
                space.ring.within(span).find(|s| to_node(s.holder) != reservations.node());
            if let Some(foreign) = foreign {
                let index = foreign.span.first();
                let here = AllocateError::Elsewhere { index, holder: foreign.holder };
                return Err(AllocationFailure::Short { ring, want: Some(span), here });
            }
            chosen.extend((span.first()..=span.last()).map(|index| (ring, index)));
        }
    }
    let v4 = |net: &IpNet| if let IpNet::V4(net) = net { Some(*net) } else { None };
    let v6 = |net: &IpNet| if let IpNet::V6(net) = net { Some(*net) } else { None };
    Ok(NetworkAllocation {
        vni: u32::try_from(vni).expect("a VNI has 24 bits"),
        subnet4: subnets.iter().find_map(v4),
        subnet6: subnets.iter().find_map(v6),
        _reserved: hold(reservations, chosen),
    })
}

/// Decides what to request when this node has no usable VNI or subnet. If it has ranges but must
/// avoid some indices, it requests a short run of usable ones from another owner.
fn shortage(
    state: &ClusterState,
    reservations: &Reservations,
    space: &Space,
    avoid: &BTreeSet<u128>,
    here: AllocateError,
) -> AllocationFailure {
    let ring = space.id;
    let is_own = |segment: &ipam::Segment| to_node(segment.holder) == reservations.node();
    if avoid.is_empty() || !space.ring.segments().any(|segment| is_own(&segment)) {
        return AllocationFailure::Short { ring, want: None, here };
    }
    let used = space.used(state, reservations.node());
    let is_clear = |index: &u128| {
        !used.contains(index) && !space.reserved.contains(index) && !avoid.contains(index)
    };
    let foreign = space.ring.segments().filter(|segment| !is_own(segment));
    let mut clear = foreign.filter_map(|segment| {
        let indices = segment.span.first()..=segment.span.last();
        let mut run = indices.skip_while(|index| !is_clear(index)).take_while(is_clear).take(FEW);
        let first = run.next()?;
        Span::new(first, run.last().unwrap_or(first))
    });
    match (clear.next(), ring) {
        (None, RingId::Subnets4 | RingId::LaterPool(_)) => {
            AllocationFailure::Failed(AddressError::NoSubnet { pool: state.pool().net.into() })
        }
        (want, _) => AllocationFailure::Short { ring, want, here },
    }
}

/// How many subnets to ask another manager for.
const FEW: usize = 16;
/// How many times one allocation may request a range while this node's ranges do not grow. Each of
/// many concurrent requesters may lose several races.
const TRIES: u32 = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    fn choose(
        cluster: &Cluster,
        n: usize,
        network: NetworkId,
        wanted: &[&str],
    ) -> Result<Addresses, AllocationFailure> {
        let wanted: Vec<IpAddr> = wanted.iter().map(|a| a.parse().expect("an address")).collect();
        let claim = Claim { network, name: None, wanted: &wanted };
        choose_addresses(
            &cluster.state,
            &Reservations::new(cluster.node(n)),
            &claim,
            |_: &Space| true,
            0,
        )
    }

    fn failure(result: Result<Addresses, AllocationFailure>) -> String {
        match result {
            Err(AllocationFailure::Failed(error)) => error.to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_endpoint_gets_an_address_of_each_family() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let taken = choose(&cluster, 0, app, &[]).expect("free");
        assert_eq!(taken.ipv4, Some([10, 0, 0, 2].into()));
        assert_eq!(taken.ipv6, Some("fd00::2".parse().expect("an address")));
        let taken = choose(&cluster, 0, app, &["10.0.0.77"]).expect("free");
        assert_eq!(taken.ipv4, Some([10, 0, 0, 77].into()));
    }

    #[test]
    fn nothing_is_reserved_while_one_family_is_full() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        cluster.grant(0, 1, app, (9, 9));
        let (reservations, wanted) =
            (Reservations::new(cluster.node(1)), [IpAddr::from([10, 0, 0, 9])]);
        let claim = Claim { network: app, name: None, wanted: &wanted };
        let choose = |state: &ClusterState| {
            choose_addresses(state, &reservations, &claim, |_: &Space| true, 0)
        };
        let (ring6, short) = (RingId::Addresses6(app), choose(&cluster.state));
        assert!(
            matches!(short, Err(AllocationFailure::Short { ring, .. }) if ring == ring6),
            "{short:?}"
        );
        cluster.grant_in_ring(ring6, 0, 1, (1 << 63, u64::MAX.into()), None);
        let taken = choose(&cluster.state).expect("both are there now");
        assert_eq!(taken.ipv4, Some([10, 0, 0, 9].into()));
        assert!(choose(&cluster.state).is_err());
        taken.release();
        assert!(choose(&cluster.state).is_ok(), "an attach that failed is tried again");
    }

    #[test]
    fn unavailable_address_is_refused_with_the_reason() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.grant(0, 1, app, (128, 254));
        cluster.endpoint(1, app, "web", "10.0.0.200");
        let why = |address| failure(choose(&cluster, 0, app, &[address]));
        assert_eq!(why("10.0.0.1"), "10.0.0.1 is reserved in network app: it is its gateway");
        assert_eq!(
            why("10.0.0.255"),
            "10.0.0.255 is reserved in network app: it is its broadcast address"
        );
        assert_eq!(why("10.0.1.2"), "10.0.1.2 is not in network app (10.0.0.0/24)");
        assert_eq!(why("10.0.0.200"), "10.0.0.200 is in use on network app by web on host1");
    }

    #[test]
    fn vips_and_endpoint_addresses_exclude_each_other() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.service(0, app, "db", "10.0.0.3");
        let taken = choose(&cluster, 0, app, &[]).expect("free");
        assert_eq!(taken.ipv4, Some([10, 0, 0, 4].into()));
        for node in [0, 1] {
            let why = failure(choose(&cluster, node, app, &["10.0.0.3"]));
            assert_eq!(why, "10.0.0.3 is in use on network app by service db");
        }
        // Another manager claims the address as a VIP. It is not allocated while that claim is
        // pending.
        cluster.service(1, app, "odd", "10.0.0.4");
        let taken = choose(&cluster, 0, app, &[]).expect("free");
        assert_eq!(taken.ipv4, Some([10, 0, 0, 5].into()));
        let why = failure(choose(&cluster, 0, app, &["10.0.0.4"]));
        assert_eq!(why, "10.0.0.4 is in use on network app by service odd");
    }

    #[test]
    fn address_of_another_owner_is_requested() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ring4 = RingId::Addresses4(app);
        assert!(matches!(
            choose(&cluster, 1, app, &[]),
            Err(AllocationFailure::Short { ring, want: None, .. }) if ring == ring4
        ));
        assert!(matches!(
            choose(&cluster, 1, app, &["10.0.0.9"]),
            Err(AllocationFailure::Short { want: Some(want), .. }) if want == Span::one(9)
        ));
    }

    fn numbers(
        cluster: &Cluster,
        wanted: &SubnetRequest<'_>,
    ) -> Result<NetworkAllocation, AllocationFailure> {
        choose_numbers(&cluster.state, &Reservations::new(cluster.node(0)), wanted, 0)
    }

    #[test]
    fn network_gets_a_vni_and_subnets_that_were_never_used() {
        let mut cluster = Cluster::new(1);
        let offset = cluster.state.genesis.vni_offset;
        cluster.state.vnis.insert(offset);
        cluster.network(0, "app", "10.128.0.0/24");
        let never = vec!["10.128.1.0/25".parse().expect("a subnet")];
        let avoid = SubnetExclusions { never, ..SubnetExclusions::default() };
        let wanted =
            SubnetRequest { subnet4: true, subnet6: true, avoid: Some(&avoid), given: &[] };

        let taken = numbers(&cluster, &wanted).expect("free");

        assert!(taken.vni > offset && !cluster.state.vnis.contains(&taken.vni));
        assert_eq!(taken.subnet4, Some("10.128.2.0/24".parse().expect("a subnet")));
        assert_eq!(taken.subnet6, Some("fd12:3456:789a::/64".parse().expect("a subnet")));
    }

    #[test]
    fn non_overlapping_subnet_is_requested_from_its_owner() {
        let mut cluster = Cluster::new(2);
        let ring = RingId::Subnets4;
        cluster.grant_in_ring(ring, 0, 1, (16_384, 32_767), None);
        let net = |text: &str| text.parse().expect("a subnet");
        let choose = |never: &[&str]| {
            let never = never.iter().map(|text| net(text)).collect();
            let avoid = SubnetExclusions { never, ..SubnetExclusions::default() };
            let wanted =
                SubnetRequest { subnet4: true, avoid: Some(&avoid), ..SubnetRequest::default() };
            numbers(&cluster, &wanted)
        };
        let short = choose(&["10.128.0.0/10", "10.192.0.0/24"]);
        assert!(
            matches!(short, Err(AllocationFailure::Short { want: Some(want), .. }) if want.first() == 16_385 && want.count() == 16),
            "{short:?}"
        );
        let none = choose(&["10.0.0.0/8"]);
        assert!(
            matches!(none, Err(AllocationFailure::Failed(AddressError::NoSubnet { .. }))),
            "{none:?}"
        );
    }

    #[test]
    fn a_given_subnet_of_the_pool_is_taken_from_its_owner() {
        let mut cluster = Cluster::new(2);
        let given = ["10.128.4.0/22".parse().expect("a subnet")];
        let wanted = SubnetRequest { given: &given, ..SubnetRequest::default() };
        assert!(numbers(&cluster, &wanted).is_ok());
        cluster.grant_in_ring(RingId::Subnets4, 0, 1, (6, 32_767), None);
        assert!(matches!(
            numbers(&cluster, &wanted),
            Err(AllocationFailure::Short { ring: RingId::Subnets4, want: Some(want), .. })
                if want.first() == 4 && want.last() == 7
        ));
    }

    #[test]
    fn a_later_pool_avoids_existing_networks_and_ignores_earlier_grants() {
        let mut cluster = Cluster::new(2);
        cluster.network(0, "app", "10.128.3.0/24");
        cluster.grant_in_ring(RingId::Subnets4, 0, 1, (0, 32_767), None);
        let net = cluster.state.genesis.pool4;
        let pool = gossip::PoolSetting { net, prefix: 20, owner: cluster.node(0), id: [1; 8] };
        cluster.state.settings.pool = Some(pool);
        let request = SubnetRequest { subnet4: true, ..SubnetRequest::default() };
        let taken = numbers(&cluster, &request).expect("free");
        assert_eq!(taken.subnet4, "10.128.16.0/20".parse().ok());

        cluster.state.settings.pool = Some(gossip::PoolSetting { owner: cluster.node(1), ..pool });
        let later = cluster.state.pool().ring;
        let short = numbers(&cluster, &request);
        assert!(matches!(short, Err(AllocationFailure::Short { ring, .. }) if ring == later));
    }

    #[test]
    fn uplink_subnet_is_reserved() {
        let cluster = Cluster::new(1);
        let given = ["fd12:3456:789a:ffff::/64".parse().expect("a subnet")];
        let wanted = SubnetRequest { given: &given, ..SubnetRequest::default() };
        assert!(matches!(
            numbers(&cluster, &wanted),
            Err(AllocationFailure::Failed(AddressError::SubnetReserved { .. }))
        ));
    }
}
