//! The external names that a restricted sandbox may resolve, and the addresses that an answer admits.

use std::net::{IpAddr, Ipv6Addr};

use hickory_proto::rr::{Name, RData, Record};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use types::MacAddr;
use types::spec::{Destination, External};

/// The names in a sandbox's `allow_to` lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameFilter {
    /// The entries, each with the conntrack mark of its connections.
    pub entries: Vec<(Destination, u32)>,
    /// The VNI and MAC of each endpoint through which the sandbox can connect.
    pub endpoints: Vec<(u32, MacAddr)>,
    /// The cluster's own ranges, which no name admits.
    pub reserved: Vec<IpNet>,
    /// Whether the sandbox's lists are not known yet. Its queries for external names then wait.
    pub is_pending: bool,
}

impl NameFilter {
    /// The entries that match a name, which must be in lower case and without the final dot.
    pub fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a (Destination, u32)> {
        self.entries.iter().filter(move |(entry, _)| entry.host.matches_name(name))
    }

    /// Whether a name may admit this address. A domain's owner could otherwise point it at the host
    /// or at a cloud's metadata service.
    pub fn may_admit(&self, address: IpAddr) -> bool {
        External::may_be_at(address)
            && address != EC2_METADATA
            && !self.reserved.iter().any(|range| range.contains(&address))
    }
}

/// The last name of the CNAME chain that starts at `name`. `None` if the chain is too long or loops.
pub(crate) fn chain_end<'a>(mut name: &'a Name, answers: &'a [Record]) -> Option<&'a Name> {
    for _ in 0..=MAX_CHAIN {
        let mut owned = answers.iter().filter(|record| record.name == *name);
        let alias = owned.find_map(|record| match &record.data {
            RData::CNAME(target) => Some(&target.0),
            _ => None,
        });
        match alias {
            Some(target) => name = target,
            None => return Some(name),
        }
    }
    None
}

/// The addresses at the end of the CNAME chain that starts at `name`.
pub fn final_addresses(name: &Name, answers: &[Record]) -> Vec<IpAddr> {
    let end = chain_end(name, answers);
    let owned = answers.iter().filter(|record| Some(&record.name) == end);
    owned.filter_map(|record| Some(record.data.ip_addr()?.to_canonical())).collect()
}

/// The most CNAME records in a chain.
const MAX_CHAIN: usize = 16;
/// The IPv4 address of this service is link-local.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::CNAME;

    use super::*;

    fn addresses(records: &[(&str, &str)]) -> String {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let record = |(owner, data): &(&str, &str)| {
            let data = data
                .parse::<IpAddr>()
                .map_or_else(|_| RData::CNAME(CNAME(name(data))), RData::from);
            Record::from_rdata(name(owner), 1, data)
        };
        format!("{:?}", final_addresses(&name("a."), &Vec::from_iter(records.iter().map(record))))
    }

    #[test]
    fn only_the_end_of_a_chain_is_admitted() {
        let chain = [
            ("c.", "192.0.2.1"),
            ("A.", "b."),
            ("b.", "C."),
            ("b.", "192.0.2.2"),
            ("x.", "192.0.2.3"),
        ];
        assert_eq!(addresses(&chain), "[192.0.2.1]");
        assert_eq!(addresses(&[("a.", "b."), ("b.", "a."), ("a.", "192.0.2.1")]), "[]");
        assert_eq!(addresses(&[("a.", "::ffff:192.0.2.1")]), "[192.0.2.1]");
    }

    #[test]
    fn a_name_admits_no_local_or_cluster_address() {
        let reserved = vec!["10.128.0.0/24".parse().unwrap()];
        let filter = NameFilter { reserved, ..NameFilter::default() };
        for address in ["127.0.0.1", "169.254.240.0", "fe80::1", "fd00:ec2::254", "10.128.0.2"] {
            assert!(!filter.may_admit(address.parse().unwrap()), "{address}");
        }
        assert!(filter.may_admit("10.0.0.2".parse().unwrap()));
    }
}
