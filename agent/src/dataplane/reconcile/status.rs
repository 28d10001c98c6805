//! The result of a reconcile pass: its failures, and the endpoints that they affect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::error::{Chain, escape_untrusted};
use desired::Desired;
use gossip::EndpointId;
use imbl::OrdMap;
use overlay::kernel::StepError;
use overlay::plan::{Object, Step};
use overlay::{LocalEndpoint, MacAddr, NetnsKey, handoff_name, port_mac, uplink_name};

/// The outcome of the last pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReconcileStatus {
    /// Number of the last pass that has begun; 0 before the first.
    pub(crate) begun: u64,
    /// When that pass began.
    pub(crate) begun_at: Instant,
    /// Number of the last pass that has ended.
    pub(crate) ended: u64,
    /// Whether the kernel matched the desired state after that pass.
    pub(crate) in_sync: bool,
    /// When `in_sync` last changed.
    pub(crate) since: Instant,
    /// The failures of that pass with their causes, except those of single sandboxes.
    pub(crate) failed: Vec<String>,
    /// The sandboxes in backoff, and their failures.
    pub(crate) failing_sandboxes: BTreeMap<String, Vec<String>>,
    /// The sandboxes whose failures have lasted, whether or not they are in backoff now.
    pub(super) persistent: BTreeSet<String>,
    /// This node's endpoints that are programmed in the kernel.
    pub(crate) ready: ReadyEndpoints,
    /// Endpoints on this node's networks that were not programmed, with the reason.
    pub(crate) left_out: OrdMap<EndpointId, String>,
}

impl Default for ReconcileStatus {
    fn default() -> Self {
        Self {
            begun: 0,
            begun_at: Instant::now(),
            ended: 0,
            in_sync: false,
            since: Instant::now(),
            failed: Vec::new(),
            failing_sandboxes: BTreeMap::new(),
            persistent: BTreeSet::new(),
            ready: ReadyEndpoints::default(),
            left_out: OrdMap::new(),
        }
    }
}

/// Something that failed in a pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PassFailure {
    what: String,
    at: Location,
    /// Whether the step succeeded and was undone later. Endpoints that depend on it still count as
    /// ready.
    undone: bool,
}

/// Where a failure occurred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Location {
    Everywhere,
    Step(NetnsKey, Vec<Object>),
}

/// The endpoints that a failure affects.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Impact {
    Everything,
    Networks(BTreeSet<u32>),
    Port(u32, MacAddr),
    Sandbox(String),
}

impl PassFailure {
    pub(super) fn everything(what: String) -> Self {
        Self { what: escape_untrusted(&what), at: Location::Everywhere, undone: false }
    }

    pub(super) fn step(error: &StepError) -> Self {
        Self {
            what: escape_untrusted(&Chain(error).to_string()),
            at: Location::of(&error.step),
            undone: false,
        }
    }

    /// The failure to read a sandbox.
    pub(super) fn in_sandbox(sandbox: &str, what: String) -> Self {
        let at = Location::Step(NetnsKey::Sandbox(sandbox.to_owned()), Vec::new());
        Self { what: escape_untrusted(&what), at, undone: false }
    }

    /// A failure in a network's namespace that belongs to no step.
    pub(super) fn in_network(vni: u32, what: String) -> Self {
        let at = Location::Step(NetnsKey::Network(vni), Vec::new());
        Self { what: escape_untrusted(&what), at, undone: false }
    }

    /// The failure of a step that succeeds but is repeatedly undone.
    pub(super) fn undone(step: &Step) -> Self {
        let what = format!(
            "{}: applied, but repeatedly undone by another process",
            escape_untrusted(&step.to_string())
        );
        Self { what, at: Location::of(step), undone: true }
    }

    pub(super) fn is_undone(&self) -> bool {
        self.undone
    }

    /// The sandbox, if the failure affects only one.
    pub(super) fn sandbox(&self, desired: &Desired) -> Option<String> {
        self.at.sandbox(desired)
    }
}

impl Location {
    pub(super) fn of(step: &Step) -> Self {
        Self::Step(step.ns().clone(), [step.makes(), step.needs()].concat())
    }

    /// The sandbox, if the location belongs to only one.
    pub(super) fn sandbox(&self, desired: &Desired) -> Option<String> {
        match self.impact(desired) {
            Impact::Sandbox(sandbox) => Some(sandbox),
            Impact::Port(vni, mac) => {
                let mut endpoints = desired.intent.networks.get(&vni)?.endpoints.values();
                let endpoint = endpoints.find(|endpoint| endpoint.mac == mac);
                endpoint.map(|endpoint| endpoint.sandbox.clone())
            }
            Impact::Everything | Impact::Networks(_) => None,
        }
    }

    fn impact(&self, desired: &Desired) -> Impact {
        let (ns, objects) = match self {
            Self::Everywhere => return Impact::Everything,
            Self::Step(ns, objects) => (ns, objects),
        };
        let networks = &desired.intent.networks;
        let narrow = objects.iter().find_map(|object| match object {
            // A failed bridge port affects only its endpoint. A failed uplink affects its whole
            // network.
            Object::Link(NetnsKey::Network(vni), name) => {
                let mut endpoints = networks.get(vni)?.endpoints.values();
                let mac = port_mac(name)?;
                endpoints.any(|endpoint| endpoint.mac == mac).then_some(Impact::Port(*vni, mac))
            }
            Object::Link(NetnsKey::Host, name) => {
                let vni = networks
                    .keys()
                    .find(|vni| [uplink_name(**vni), handoff_name(**vni)].contains(name))?;
                Some(Impact::Networks([*vni].into()))
            }
            _ => None,
        });
        narrow.unwrap_or_else(|| match ns {
            NetnsKey::Host => Impact::Everything,
            NetnsKey::Tunnels => {
                let encrypted =
                    networks.iter().filter(|(_, network)| network.encrypted_port().is_some());
                Impact::Networks(encrypted.map(|(vni, _)| *vni).collect())
            }
            NetnsKey::Network(vni) => Impact::Networks([*vni].into()),
            NetnsKey::Sandbox(sandbox) => Impact::Sandbox(sandbox.clone()),
        })
    }
}

impl Impact {
    fn covers(&self, vni: u32, endpoint: &LocalEndpoint) -> bool {
        match self {
            Self::Everything => true,
            Self::Networks(affected) => affected.contains(&vni),
            Self::Port(affected, mac) => *affected == vni && *mac == endpoint.mac,
            Self::Sandbox(sandbox) => *sandbox == endpoint.sandbox,
        }
    }
}

impl ReconcileStatus {
    /// How long the current pass has been running, if there is one.
    pub(crate) fn under_way(&self) -> Option<Duration> {
        (self.begun > self.ended).then(|| self.begun_at.elapsed())
    }

    /// The sandboxes in backoff that the operator is told about, each with its first failure.
    pub(crate) fn reported_sandboxes(&self) -> BTreeMap<&str, &str> {
        let lasting =
            self.failing_sandboxes.iter().filter(|(name, _)| self.persistent.contains(*name));
        lasting.filter_map(|(name, what)| Some((name.as_str(), what.first()?.as_str()))).collect()
    }

    /// The status after a pass.
    pub(super) fn after(
        &self,
        desired: &Desired,
        failed: &[PassFailure],
        failing_sandboxes: &BTreeMap<String, Vec<PassFailure>>,
        persistent: BTreeSet<String>,
    ) -> Self {
        let summarize = |failed: &[PassFailure]| {
            let mut summaries: Vec<_> =
                failed.iter().take(MAX_REPORTED_FAILURES).map(|f| f.what.clone()).collect();
            let more = failed.len().checked_sub(MAX_REPORTED_FAILURES).filter(|more| *more > 0);
            summaries.extend(more.map(|more| format!("{more} more")));
            summaries
        };
        let in_sync = failed.is_empty();
        let same = in_sync == self.in_sync && self.ended > 0;
        Self {
            begun: self.begun,
            begun_at: self.begun_at,
            ended: self.begun,
            in_sync,
            since: if same { self.since } else { Instant::now() },
            failed: summarize(failed),
            failing_sandboxes: failing_sandboxes
                .iter()
                .map(|(name, what)| (name.clone(), summarize(what)))
                .collect(),
            persistent,
            ready: ReadyEndpoints::new(
                desired,
                failed.iter().chain(failing_sandboxes.values().flatten()),
            ),
            left_out: desired.left_out.clone(),
        }
    }
}

/// The most failures that are listed individually.
const MAX_REPORTED_FAILURES: usize = 20;

/// The endpoints of a pass, minus those that a failure affects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadyEndpoints {
    /// All endpoints, with the VNI of their network.
    wanted: Vec<(u32, OrdMap<String, LocalEndpoint>)>,
    impacts: Vec<Impact>,
}

impl ReadyEndpoints {
    fn new<'a>(desired: &Desired, failed: impl Iterator<Item = &'a PassFailure>) -> Self {
        let impacts =
            failed.filter(|failed| !failed.undone).map(|failed| failed.at.impact(desired));
        let networks = desired.intent.networks.iter().map(|(vni, of)| (*vni, of.endpoints.clone()));
        let physical = desired.intent.physical.iter().map(|(vni, of)| (*vni, of.endpoints.clone()));
        Self { wanted: networks.chain(physical).collect(), impacts: impacts.collect() }
    }

    /// Whether an endpoint is ready.
    pub(crate) fn contains(&self, id: &EndpointId) -> bool {
        let key = id.to_string();
        let mut wanted = self.wanted.iter().filter_map(|(vni, all)| Some((*vni, all.get(&key)?)));
        wanted
            .any(|(vni, endpoint)| !self.impacts.iter().any(|impact| impact.covers(vni, endpoint)))
    }

    #[cfg(test)]
    pub(super) fn all(&self) -> BTreeSet<EndpointId> {
        let ids = self.wanted.iter().flat_map(|(_, all)| all.keys()).flat_map(|key| key.parse());
        ids.filter(|id| self.contains(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use desired::local::{self, LocalNode, PersistentState};
    use desired::testing::Cluster;

    /// Two networks with one endpoint each on this host.
    fn scene() -> (Desired, [EndpointId; 2], [u32; 2]) {
        let mut cluster = Cluster::new(1);
        let networks = ["10.0.0.0/24", "10.0.1.0/24"].map(|net| cluster.network(0, net, net));
        let ends = [
            cluster.endpoint(0, networks[0], "a", "10.0.0.2"),
            cluster.endpoint(0, networks[1], "b", "10.0.1.2"),
        ];
        let place = |id: &EndpointId| local::LocalEndpoint {
            sandbox: id.short(),
            ifname: "eth0".into(),
            default_route: true,
            process: None,
        };
        let local = LocalNode {
            persisted: Arc::new(PersistentState {
                endpoints: ends.iter().map(|id| (*id, place(id))).collect::<OrdMap<_, _>>().into(),
                ..PersistentState::default()
            }),
            ..cluster.local_node()
        };
        let vnis = networks.map(|id| cluster.state.networks[&id].body.vni);
        (desired::DesiredCache::default().compute(&cluster.inputs(local)), ends, vnis)
    }

    fn failed(ns: NetnsKey, link: Option<&str>) -> PassFailure {
        let object = link.map(|name| Object::Link(ns.clone(), name.into()));
        PassFailure {
            what: "x".into(),
            at: Location::Step(ns, object.into_iter().collect()),
            undone: false,
        }
    }

    #[test]
    fn an_endpoint_is_ready_unless_a_dependency_failed() {
        let (desired, [a, b], [vni_a, vni_b]) = scene();
        let ready = |failed: PassFailure| {
            ReconcileStatus::default()
                .after(&desired, &[failed], &BTreeMap::new(), [].into())
                .ready
                .all()
        };
        assert_eq!(
            ReconcileStatus::default()
                .after(&desired, &[], &BTreeMap::new(), [].into())
                .ready
                .all(),
            BTreeSet::from([a, b])
        );
        assert_eq!(ready(failed(NetnsKey::Network(vni_a), None)), BTreeSet::from([b]));
        assert_eq!(ready(failed(NetnsKey::Network(vni_a), Some("br0"))), BTreeSet::from([b]));
        assert_eq!(ready(failed(NetnsKey::Sandbox(b.short()), None)), BTreeSet::from([a]));
        assert_eq!(ready(failed(NetnsKey::Sandbox("other".into()), None)).len(), 2);
        let uplink = uplink_name(vni_b);
        assert_eq!(ready(failed(NetnsKey::Host, Some(&uplink))), BTreeSet::from([a]));
        assert_eq!(ready(failed(NetnsKey::Host, None)).len(), 0);
        assert_eq!(ready(PassFailure::everything("x".into())).len(), 0);
    }

    #[test]
    fn a_failed_bridge_port_affects_only_its_endpoint() {
        let (mut desired, [a, _], [vni, _]) = scene();
        let network = desired.intent.networks.get_mut(&vni).expect("the first");
        let mut other = network.endpoints[&a.to_string()].clone();
        (other.sandbox, other.mac) = ("other".into(), MacAddr([2, 9, 9, 9, 9, 9]));
        let port = overlay::port_name(other.mac);
        let id = EndpointId::from_bytes([9; 16]);
        network.endpoints.insert(id.to_string(), other);
        let failed = failed(NetnsKey::Network(vni), Some(&port));
        let failing_sandboxes = BTreeMap::from([("other".to_owned(), vec![failed.clone()])]);
        let ready = ReconcileStatus::default()
            .after(&desired, &[], &failing_sandboxes, [].into())
            .ready
            .all();
        assert!(ready.contains(&a) && !ready.contains(&id));
        assert_eq!(failed.sandbox(&desired).as_deref(), Some("other"));
    }

    #[test]
    fn the_time_of_the_last_change_is_kept_while_nothing_changes() {
        let (desired, ..) = scene();
        let first = ReconcileStatus { begun: 1, ..ReconcileStatus::default() }.after(
            &desired,
            &[],
            &BTreeMap::new(),
            [].into(),
        );
        assert!(first.in_sync && first.ended == 1);
        let second = ReconcileStatus { begun: 2, ..first.clone() }.after(
            &desired,
            &[],
            &BTreeMap::new(),
            [].into(),
        );
        assert_eq!((second.since, second.ended), (first.since, 2));
        let broken = [PassFailure::everything("cannot list".into())];
        let third = ReconcileStatus { begun: 3, ..second }.after(
            &desired,
            &broken,
            &BTreeMap::new(),
            [].into(),
        );
        assert!(!third.in_sync && third.since > first.since);
        assert_eq!(third.failed, ["cannot list"]);
    }
}
