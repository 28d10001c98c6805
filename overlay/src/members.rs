//! The other hosts of the cluster, as the rules for incoming VXLAN need them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};
use types::Diff;

/// The underlay addresses from which the other members may send plain VXLAN. A member is identified
/// by the address that this host sends to, its VTEP. When lists are collected, that is the first
/// address of each. Clones share their memory, so comparing them is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// All addresses. Two members may have one in common.
    pub(crate) sources: OrdSet<IpAddr>,
    /// The members, by VTEP.
    pub(crate) hosts: OrdMap<IpAddr, Host>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) id: u32,
    pub(crate) sources: Vec<IpAddr>,
}

impl Members {
    /// Collects the source addresses of each member, with its VTEP.
    pub fn from_vteps(members: impl IntoIterator<Item = (IpAddr, Vec<IpAddr>)>) -> Self {
        let members: BTreeSet<_> = members.into_iter().collect();
        let sources = members.iter().flat_map(|(_, sources)| sources).copied().collect();
        let by_vtep: BTreeMap<_, _> = members.into_iter().collect();
        let ids = host_ids(by_vtep.keys().copied());
        let host = |(vtep, sources)| (vtep, Host { id: ids[&vtep], sources });
        Self { sources, hosts: by_vtep.into_iter().map(host).collect() }
    }

    /// The source and VTEP addresses whose entries differ between `self` and `current`.
    pub(crate) fn changed(&self, current: &Self) -> BTreeSet<IpAddr> {
        let sources = self.sources.diff(&current.sources);
        let sources = sources.map(|(DiffItem::Add(address) | DiffItem::Remove(address))| address);
        sources.chain(self.hosts.changed(&current.hosts).map(|(vtep, _)| vtep)).copied().collect()
    }

    /// A copy with only the sources and VTEPs in `addresses`. The hosts keep their IDs.
    pub(crate) fn only(&self, addresses: &BTreeSet<IpAddr>) -> Self {
        let host = |vtep: &IpAddr| Some((*vtep, self.hosts.get(vtep)?.clone()));
        Self {
            sources: addresses.iter().copied().filter(|at| self.sources.contains(at)).collect(),
            hosts: addresses.iter().filter_map(host).collect(),
        }
    }
}

impl FromIterator<Vec<IpAddr>> for Members {
    fn from_iter<I: IntoIterator<Item = Vec<IpAddr>>>(members: I) -> Self {
        Self::from_vteps(members.into_iter().filter_map(|all| Some((*all.first()?, all))))
    }
}

impl<const N: usize> From<[Vec<IpAddr>; N]> for Members {
    fn from(members: [Vec<IpAddr>; N]) -> Self {
        members.into_iter().collect()
    }
}

/// A unique ID for each VTEP: its 31-bit FNV-1a hash, or the next free number. It is a hash so that
/// a host that joins or leaves does not renumber the others.
fn host_ids(vteps: impl Iterator<Item = IpAddr>) -> BTreeMap<IpAddr, u32> {
    let hash = |vtep| {
        let address = match vtep {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        address.octets().into_iter().fold(0x811c_9dc5, step) >> 1
    };
    let mut hashed: Vec<_> = vteps.map(|vtep| (hash(vtep), vtep)).collect();
    hashed.sort_unstable();
    let mut last = 0;
    let assign = |(hash, vtep): (u32, IpAddr)| {
        last = hash.max(last + 1);
        (vtep, last)
    };
    hashed.into_iter().map(assign).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_keep_their_ids_when_others_leave() {
        let hosts = || (0..1000_u32).map(|n| IpAddr::from((0x0a00_0000 + n).to_be_bytes()));
        let all = host_ids(hosts());
        assert!(host_ids(hosts().step_by(2)).iter().all(|(vtep, id)| all[vtep] == *id));
    }

    #[test]
    fn hosts_with_the_same_hash_get_different_ids() {
        let colliding = COLLIDING.map(|text| text.parse::<IpAddr>().expect("an address"));
        let alone = colliding.map(|vtep| host_ids([vtep].into_iter())[&vtep]);
        assert_eq!(alone[0], alone[1]);
        assert_eq!(BTreeSet::from_iter(host_ids(colliding.into_iter()).into_values()).len(), 2);
    }

    const COLLIDING: [&str; 2] = ["2001:db8::e8ce:f7a7:972e", "2001:db8::a94a:2d0:e1d0"];
}
