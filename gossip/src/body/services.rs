//! The records of services: definition, removal, node drain, pinned node and endpoint health.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use types::spec::check::{MAX_LEN, name_error, result, spec_errors};
use types::spec::{EndpointMode, ServiceSpec, SpecError};
use types::{EndpointId, NetworkId, NodeId, ServiceId};

use super::codec::{body, on_unsupported, revision};
use super::{Body, Kind, OnUnsupported};
use crate::extension::extension;
use crate::hlc::Hlc;
use crate::level::Level;
use crate::record::Record;
use crate::wire;

/// When and by which node a name or port was claimed. The lowest claim wins.
pub type Claim = (Hlc, NodeId);

/// A service. Key: its id. Among the records for one id, the highest (revision, HLC, NodeId) wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceBody {
    /// Random, chosen by the creator, so that a retry with the same id is harmless.
    pub id: ServiceId,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// The node that requested the service. Only a manager that takes it over changes this field.
    pub requested_by: NodeId,
    /// The requested specification.
    pub spec: ServiceSpec,
    /// Its networks.
    pub networks: BTreeMap<NetworkId, ServiceNetwork>,
    /// The nodes whose endpoints serve it; all if empty.
    pub nodes: BTreeSet<NodeId>,
    /// The claims of the previous revision, so that an update keeps their dates.
    pub since: PriorClaims,
    /// Whether this is no service, but the restrictions that one has left on its containers. See
    /// [`ClusterState::retained`](crate::ClusterState::retained).
    #[serde(skip)]
    pub is_retained: bool,
}

/// A service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceNetwork {
    /// Its virtual IPv4 address, which a manager allocates from the network's ring.
    pub vip4: Option<Ipv4Addr>,
    /// Its virtual IPv6 address, which a manager allocates from the network's ring.
    pub vip6: Option<Ipv6Addr>,
    /// Additional names, which need not be unique.
    pub aliases: BTreeSet<String>,
}

/// The claims that a service carries over from its earlier revisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PriorClaims {
    /// The claim to its full name.
    pub name: Option<Claim>,
    /// The claim to its name on each network.
    pub networks: BTreeMap<NetworkId, Claim>,
    /// The claim to each published port, in the order of the specification.
    pub ports: Vec<Option<Claim>>,
    /// The timestamp and origin of each record of this service that the writer had. Another
    /// manager's record that is not listed is concurrent with this one. `None` in the first
    /// revision and in older formats.
    #[serde(skip)]
    pub knew: Option<Vec<Claim>>,
    /// When the service got a health check. Changing the check preserves this.
    #[serde(skip)]
    pub checked: Option<Claim>,
}

/// Removes a service permanently. Key: the service's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRemoval {
    /// The service.
    pub service: ServiceId,
}

/// Whether a node is drained: no new flows go to its endpoints. Key: the node's id. The highest
/// (revision, HLC, NodeId) prevails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The node.
    pub node: NodeId,
    /// The revision its writer saw, plus one.
    pub revision: u64,
    /// Whether it is drained.
    pub draining: bool,
    /// The node that requested this change.
    pub requested_by: NodeId,
}

/// The pinned node of a single-replica service. Key: the service's full name, so that a recreated
/// service stays on its node. The highest (revision, node) wins; the other nodes that records of
/// that revision name become [`others`](Self::others).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedNode {
    /// The service's full name.
    pub service: String,
    /// The revision its writer saw, plus one if this record changes the node.
    pub revision: u64,
    /// The pinned node; `None` while the service is not pinned.
    pub node: Option<NodeId>,
    /// Nodes that ran a replica earlier or concurrently. Their data is not the service's current
    /// data.
    pub others: BTreeSet<NodeId>,
}

impl PinnedNode {
    /// The maximum length of [`others`](Self::others).
    pub const MOST: usize = 1_000;
}

/// An endpoint's health, as reported by its own node. Key: the endpoint's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointHealth {
    /// The endpoint.
    pub endpoint: EndpointId,
    /// Whether its check passes.
    pub health: Health,
    /// Whether it is about to leave, or was asked to take no new flows.
    pub draining: bool,
    /// When it entered this health state, in Unix milliseconds.
    pub since_unix_ms: u64,
    /// The output of the last probe; see [`cut`](Self::cut).
    pub output: String,
    /// Whether it is unhealthy and has never been healthy. It may still be waiting for a setup step
    /// or for its peers.
    #[serde(skip)]
    pub never_passed: bool,
}

/// Whether an endpoint's check passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// The check passes, or there is no check.
    Healthy,
    /// The check has neither passed nor reached its failure limit yet.
    Starting,
    /// The check has reached its failure limit.
    Unhealthy,
}

impl ServiceBody {
    /// Runs all validation that needs no cluster state.
    ///
    /// # Errors
    /// Returns every validation error.
    pub fn check(&self) -> Result<(), Vec<SpecError>> {
        let mut errors = spec_errors(&self.spec);
        if self.networks.is_empty() {
            errors.push(SpecError::NoNetwork);
        }
        for alias in self.networks.values().flat_map(|on| &on.aliases) {
            errors.extend(name_error("networks.aliases", "an alias", alias));
        }
        if !self.wants_vips() && self.vips().next().is_some() {
            errors.push(SpecError::DnsrrVip);
        }
        errors.extend(size_error(wire::encode(self).len(), &self.spec));
        result(errors)
    }

    /// The error for a specification that is too long even without its networks.
    pub fn oversized(spec: &ServiceSpec) -> Option<SpecError> {
        size_error(wire::encode(spec).len(), spec)
    }

    /// The service's virtual addresses, each with its network.
    pub fn vips(&self) -> impl Iterator<Item = (NetworkId, IpAddr)> {
        self.networks.iter().flat_map(|(network, on)| on.vips().map(|vip| (*network, vip)))
    }

    /// Its name, its full name and its aliases on a network, in lower case.
    pub fn names_on(&self, network: NetworkId) -> Vec<String> {
        let Some(on) = self.networks.get(&network) else { return Vec::new() };
        let aliases = on.aliases.iter().map(|alias| alias.to_lowercase());
        aliases.chain([self.spec.name.clone(), self.spec.full_name()]).collect()
    }

    /// Whether its name should resolve to a virtual IP.
    pub fn wants_vips(&self) -> bool {
        self.spec.mode == EndpointMode::Vip
    }
}

extension!(
    ServiceBody,
    positional: [
        since.knew as present, since.checked as plain,
        spec.allow_from as plain, spec.one_replica as plain, spec.external as optional
    ],
    tagged: [
        2 => spec.port_names,
        4 => spec.links,
        6 => spec.host_data,
        8 => spec.static_addresses,
        9 => spec.allow_to,
        11 => spec.sources,
        13 => spec.port_sources,
        15 => is_retained,
        16 => spec.swarm,
        17 => spec.allow_from_ports since Level::PATHS,
        18 => spec.prefer_same
    ]
);

impl Body for ServiceBody {
    const KIND: Kind = Kind::Service;

    fn key(&self) -> Vec<u8> {
        self.id.as_bytes().to_vec()
    }

    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }

    fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
        OnUnsupported::Suspend(self.networks.keys().copied().collect())
    }
}

impl ServiceNetwork {
    /// The virtual addresses, IPv4 first.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.vip4.map(IpAddr::from).into_iter().chain(self.vip6.map(IpAddr::from))
    }
}

impl EndpointHealth {
    /// Longest output, in bytes.
    pub const MAX_OUTPUT: usize = 200;
    /// The output that marks an unhealthy endpoint as having lost its interface. The text is part of
    /// the protocol, and must not change.
    pub const LOST_INTERFACE: &'static str = "its network interface is missing or down";

    /// Whether the endpoint has lost its interface, and so can receive no traffic at all.
    pub fn has_lost_interface(&self) -> bool {
        self.health == Health::Unhealthy && self.output == Self::LOST_INTERFACE
    }

    /// Truncates a probe's output at a character boundary, and replaces control characters with
    /// spaces.
    pub fn cut(output: &str) -> String {
        let clean = |c: char| if c.is_control() { ' ' } else { c };
        let mut cut = String::new();
        for c in output.trim().chars().map(clean) {
            if cut.len() + c.len_utf8() > Self::MAX_OUTPUT {
                break;
            }
            cut.push(c);
        }
        cut
    }
}

const _: () = assert!(MAX_LEN + 16 * 1024 <= Record::MAX_VALUE);

extension!(EndpointHealth, tagged: [2 => never_passed]);

impl Body for EndpointHealth {
    const KIND: Kind = Kind::EndpointHealth;

    fn key(&self) -> Vec<u8> {
        self.endpoint.as_bytes().to_vec()
    }
}

body!(
    ServiceRemoval, ServiceRemoval, |removal| removal.service.as_bytes().to_vec(),
    on_unsupported!(Apply);
);
body!(Drain, Drain, |this| this.node.as_bytes().to_vec(), revision!(););
body!(PinnedNode, PinnedNode, |this| this.service.clone().into_bytes(), revision!(););

/// Checks the length of an encoding, together with the extension fields that it omits.
fn size_error(encoded_len: usize, spec: &ServiceSpec) -> Option<SpecError> {
    let links = spec.links.iter().map(|link| wire::encode(&link).len());
    let lists = (&spec.allow_to, &spec.sources, &spec.port_sources);
    let lists = if spec.has_lists() { wire::encode(&lists).len() } else { 0 };
    let swarm = spec.swarm.as_ref().map_or(0, |swarm| wire::encode(swarm).len());
    let len = encoded_len + links.sum::<usize>() + lists + swarm;
    (len > MAX_LEN).then_some(SpecError::TooLong { len })
}

#[cfg(test)]
mod tests {
    use types::spec::{AllowList, ClientList, SourceList};

    use super::*;
    use crate::extension::Extension as _;

    #[test]
    fn output_is_cut_between_characters_and_harmless_to_a_terminal() {
        assert_eq!(EndpointHealth::cut(" \x1b[31mno\nway\n"), " [31mno way");
        let long = "ä".repeat(150);
        assert_eq!(EndpointHealth::cut(&long), "ä".repeat(100));
        assert_eq!(EndpointHealth::cut(&format!("x{long}")).len(), 199);
    }

    fn web() -> ServiceBody {
        ServiceBody {
            id: ServiceId::from_bytes([1; 16]),
            revision: 1,
            requested_by: NodeId::from_bytes([2; 16]),
            spec: ServiceSpec::new("web"),
            networks: Default::default(),
            nodes: Default::default(),
            since: Default::default(),
            is_retained: false,
        }
    }

    #[test]
    fn ports_of_allow_from_need_level_7_and_are_never_omitted() {
        let mut body = web();
        for (entry, level) in [("image=redis:7", Level::LOWEST), ("app:80", Level::PATHS)] {
            body.spec.set_allowed_clients(ClientList::parse([entry]).ok());
            body.omit_fields_above(Level::LOWEST);
            assert_eq!(body.extension_level(), level);
            let value = body.draft().value.unwrap();
            assert_eq!(crate::extension::decode::<ServiceBody>(&value).unwrap().0.spec, body.spec);
        }
    }

    #[test]
    fn a_body_needs_a_network_and_fits_in_a_record() {
        let mut body = web();
        assert_eq!(body.check(), Err(vec![SpecError::NoNetwork]));
        let vip = ServiceNetwork { vip4: Some([10, 0, 0, 9].into()), ..Default::default() };
        body.networks.insert(NetworkId::from_bytes([3; 16]), vip);
        assert_eq!(body.check(), Ok(()));
        body.spec.mode = EndpointMode::Dnsrr;
        assert_eq!(body.check(), Err(vec![SpecError::DnsrrVip]));
        body.spec.mode = EndpointMode::Vip;
        let names = (0..1024).map(|n| format!("h{n:034}.test"));
        let ranges = |block| SourceList::parse((0..1024).map(|n| format!("{block}::{n}"))).unwrap();
        let [mut outbound, mut inbound] = [body.clone(), body.clone()];
        outbound.spec.allow_to = Some(AllowList::parse(names).unwrap());
        inbound.spec.port_sources = [1, 2].map(|block| (ranges(block), [block].into())).into();
        for mut largest in [outbound, inbound] {
            assert_eq!(largest.check(), Ok(()));
            let value = largest.draft().value.unwrap();
            assert_eq!(
                crate::extension::decode::<ServiceBody>(&value).unwrap().0.spec,
                largest.spec
            );
            largest.spec.sources = Some(ranges(3));
            assert!(matches!(largest.check().unwrap_err()[..], [SpecError::TooLong { .. }]));
        }
        body.spec.labels.insert("big".into(), "x".repeat(MAX_LEN));
        let errors = body.check().expect_err("too long");
        assert!(matches!(errors.as_slice(), [SpecError::TooLong { len }] if *len > MAX_LEN));
    }
}
