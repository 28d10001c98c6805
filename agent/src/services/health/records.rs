//! Computes the writes that make the health records match the verdicts. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::service::{EndpointHealth, Health};
use gossip::{Body as _, ClusterState, Draft, EndpointId, Endpoints, NodeId, Tag};

use super::exec::NO_EXECUTOR;
use super::state::Verdict;

/// The output in the health record. The engine keeps the real output of its check.
pub(super) const ENGINE_OUTPUT: &str = "reported by Docker; see docker ps";

/// The verdict for each checked endpoint. `None` means that there is none yet, and the record stays
/// as it is.
pub(super) type Verdicts = BTreeMap<EndpointId, Option<Verdict>>;

/// One record to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Creates or updates the record.
    Write(EndpointHealth),
    /// Deletes the record.
    Delete(EndpointHealth),
}

impl Change {
    /// The record or tombstone to write.
    pub(super) fn draft(&self) -> Draft {
        match self {
            Self::Write(record) => record.draft(),
            Self::Delete(record) => record.tombstone(),
        }
    }

    /// The tombstone for a written record whose endpoint no longer exists.
    pub(super) fn undone_without(&self, endpoints: &Endpoints) -> Option<Draft> {
        match self {
            Self::Write(record) if !endpoints.contains_key(&record.endpoint) => {
                Some(record.tombstone())
            }
            _ => None,
        }
    }
}

/// Computes the changes to the health records of `node`'s endpoints. `verdicts` has the worst
/// verdict of each checked endpoint.
///
/// An existing record is rewritten at most once a second. The returned duration is the time until
/// the first deferred write is allowed.
pub(super) fn changes(
    state: &ClusterState,
    node: NodeId,
    verdicts: &Verdicts,
    now_unix_ms: u64,
) -> (Vec<Change>, Option<Duration>) {
    let own = |id: &EndpointId| state.endpoints.get(id).is_some_and(|e| e.node == node);
    let checked = verdicts.iter().filter(|(id, _)| own(id));
    let mut changes: Vec<_> = checked
        .filter_map(|(id, verdict)| {
            let verdict = verdict.as_ref()?;
            let known = state.health.get(id);
            if let Some(known) = known.filter(|known| known.health == verdict.health) {
                return with_new_output(known, verdict).map(Change::Write);
            }
            if known.is_some_and(|known| awaits_engine(known, verdict)) {
                return None;
            }
            Some(Change::Write(EndpointHealth {
                endpoint: *id,
                health: verdict.health,
                draining: known.is_some_and(|known| known.draining),
                since_unix_ms: now_unix_ms,
                output: EndpointHealth::cut(&verdict.output),
                never_passed: never_passed(state, *id, verdict),
            }))
        })
        .collect();
    let local = state.networks.keys().flat_map(|id| state.endpoints.with(Tag::Node(*id, node)));
    let unchecked = local.map(|endpoint| &endpoint.body.id).filter(|id| !verdicts.contains_key(id));
    changes.extend(unchecked.filter_map(|id| match state.health.get(id)? {
        known if !known.draining => Some(Change::Delete(known.clone())),
        EndpointHealth { health: Health::Healthy, .. } => None,
        known => Some(Change::Write(EndpointHealth {
            health: Health::Healthy,
            since_unix_ms: now_unix_ms,
            output: String::new(),
            never_passed: false,
            ..known.clone()
        })),
    }));
    let mut wait = None;
    changes.retain(|change| {
        let Change::Write(record) = change else { return true };
        let Some(known) = state.health.get(&record.endpoint) else { return true };
        // `abs_diff` bounds the delay if the clock was set back.
        let passed = Duration::from_millis(now_unix_ms.abs_diff(known.since_unix_ms));
        let left = LEAST.saturating_sub(passed);
        if !left.is_zero() {
            wait = Some(wait.map_or(left, |wait: Duration| wait.min(left)));
        }
        left.is_zero()
    });
    (changes, wait)
}

/// Whether a backend has passed a check that its service no longer has, and the engine's check has
/// no result yet. The backend stays healthy until then.
fn awaits_engine(known: &EndpointHealth, verdict: &Verdict) -> bool {
    (known.health, verdict.health) == (Health::Healthy, Health::Starting)
        && known.output != ENGINE_OUTPUT
        && verdict.output == ENGINE_OUTPUT
}

/// Updates the output of an unhealthy endpoint that has lost or regained its interface. Also
/// replaces the engine's placeholder with the output of the service's own check, because the engine
/// can report a container as unhealthy before that check has started.
fn with_new_output(known: &EndpointHealth, verdict: &Verdict) -> Option<EndpointHealth> {
    if known.has_lost_interface() != (*verdict == Verdict::lost_interface()) {
        let output = EndpointHealth::cut(&verdict.output);
        let record = EndpointHealth { output, never_passed: false, ..known.clone() };
        return (record.output != known.output).then_some(record);
    }
    if known.health != Health::Unhealthy || known.output != ENGINE_OUTPUT {
        return None;
    }
    let output = EndpointHealth::cut(&verdict.output);
    (output != known.output).then(|| EndpointHealth { output, ..known.clone() })
}

/// Whether a new verdict reports an endpoint as unhealthy before it was ever healthy. A check that
/// cannot run will never pass, so it is excluded.
fn never_passed(state: &ClusterState, id: EndpointId, verdict: &Verdict) -> bool {
    if verdict.health != Health::Unhealthy
        || [NO_EXECUTOR, EndpointHealth::LOST_INTERFACE].contains(&verdict.output.as_str())
    {
        return false;
    }
    match state.health.get(&id) {
        Some(known) => known.health == Health::Starting,
        // Without a record, an eligible backend counts as having been healthy: a container without
        // a check has no record until it is paused.
        None => {
            let mut backends = state.services.values().flat_map(|s| state.backends_of(s));
            !backends.any(|b| b.endpoint.body.id == id && b.ineligible.is_none())
        }
    }
}

/// The shortest time between two writes of one record.
const LEAST: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    /// A cluster with a local and a remote endpoint. `known` sets the local one's health record.
    fn cluster(known: Option<(Health, bool)>) -> (Cluster, EndpointId, EndpointId) {
        let mut cluster = Cluster::new(2);
        let network = cluster.network(0, "front", "10.1.0.0/24");
        let web = cluster.endpoint(0, network, "web", "10.1.0.5");
        let far = cluster.endpoint(1, network, "far", "10.1.0.7");
        let record = |endpoint, health, draining| EndpointHealth {
            endpoint,
            health,
            draining,
            since_unix_ms: 1,
            output: "before".into(),
            never_passed: false,
        };
        if let Some((health, draining)) = known {
            cluster.state.health.insert(web, record(web, health, draining));
        }
        cluster.state.health.insert(far, record(far, Health::Unhealthy, false));
        (cluster, web, far)
    }

    fn says(health: Health) -> Option<Verdict> {
        Some(Verdict { health, output: " now\n".into() })
    }

    /// The changes to the local endpoint's record.
    fn changed(known: Option<(Health, bool)>, verdict: Option<Option<Verdict>>) -> Vec<Change> {
        let (cluster, web, far) = cluster(known);
        let mut verdicts: BTreeMap<_, _> =
            verdict.map(|verdict| (web, verdict)).into_iter().collect();
        // Verdicts for a remote endpoint and for a deleted one must be ignored.
        verdicts.insert(far, says(Health::Healthy));
        verdicts.insert(EndpointId::from_bytes([0xee; 16]), says(Health::Healthy));
        let (changes, wait) = changes(&cluster.state, cluster.node(0), &verdicts, 5_000);
        assert_eq!(wait, None);
        changes
    }

    #[test]
    fn a_lost_interface_replaces_the_output_of_a_check_until_it_is_back() {
        for known in [None, Some((Health::Starting, false)), Some((Health::Unhealthy, true))] {
            let written = changed(known, Some(Some(Verdict::lost_interface())));
            let [Change::Write(record)] = written.as_slice() else { panic!("{written:?}") };
            assert!(record.has_lost_interface() && !record.never_passed, "{record:?}");
            assert_eq!(with_new_output(record, &Verdict::lost_interface()), None);
            let failing = says(Health::Unhealthy).expect("a verdict");
            assert_eq!(with_new_output(record, &failing).expect("a write").output, "now");
        }
    }

    #[test]
    fn a_record_is_written_only_when_health_changes_and_goes_on_draining() {
        let written = changed(None, Some(says(Health::Starting)));
        let [Change::Write(record)] = written.as_slice() else { panic!("{written:?}") };
        let EndpointHealth { health, draining, since_unix_ms, output, .. } = record;
        assert_eq!((*health, *draining, *since_unix_ms), (Health::Starting, false, 5_000));
        assert_eq!(output, "now");

        assert_eq!(changed(Some((Health::Healthy, true)), Some(says(Health::Healthy))), []);
        assert_eq!(changed(Some((Health::Healthy, true)), Some(None)), []);
        assert_eq!(changed(None, Some(None)), []);

        let written = changed(Some((Health::Healthy, true)), Some(says(Health::Unhealthy)));
        let [Change::Write(record)] = written.as_slice() else { panic!("{written:?}") };
        assert_eq!((record.health, record.draining), (Health::Unhealthy, true));
    }

    #[test]
    fn a_healthy_backend_stays_so_until_the_engine_has_a_result() {
        for (health, writes) in [(Health::Starting, 0), (Health::Unhealthy, 1)] {
            let verdict = Verdict { health, output: ENGINE_OUTPUT.into() };
            assert_eq!(changed(Some((Health::Healthy, false)), Some(Some(verdict))).len(), writes);
        }
    }

    #[test]
    fn a_failing_check_replaces_the_engines_placeholder_once() {
        let (mut cluster, web, _) = cluster(Some((Health::Unhealthy, true)));
        let base = cluster.state.health.get(&web).expect("a record").clone();
        let record = |output: &str| EndpointHealth {
            output: output.into(),
            never_passed: true,
            ..base.clone()
        };
        let mut written = |known: &str, output: &str| {
            cluster.state.health.insert(web, record(known));
            let verdict = Verdict { health: Health::Unhealthy, output: output.into() };
            changes(&cluster.state, cluster.node(0), &[(web, Some(verdict))].into(), 5_000).0
        };
        assert_eq!(written(ENGINE_OUTPUT, "exit 1"), [Change::Write(record("exit 1"))]);
        assert_eq!(written("exit 1", "exit 2"), []);
        assert_eq!(written(ENGINE_OUTPUT, &format!("{ENGINE_OUTPUT}\n")), []);
    }

    #[test]
    fn only_an_endpoint_that_never_served_is_recorded_as_never_passed() {
        let recorded = |known: Option<Health>, output: &str, edit: &dyn Fn(&mut Cluster, _)| {
            let (mut cluster, web, _) = cluster(known.map(|health| (health, false)));
            edit(&mut cluster, web);
            let verdict = Verdict { health: Health::Unhealthy, output: output.into() };
            let verdicts = [(web, Some(verdict))].into();
            let (written, _) = changes(&cluster.state, cluster.node(0), &verdicts, 5_000);
            let [Change::Write(record)] = written.as_slice() else { panic!("{written:?}") };
            record.never_passed
        };
        let (starting, unedited) = (Some(Health::Starting), |_: &mut Cluster, _: EndpointId| {});
        assert!(recorded(starting, "exit 1", &unedited));
        assert!(recorded(None, "exit 1", &unedited));
        assert!(!recorded(Some(Health::Healthy), "exit 1", &unedited));
        assert!(!recorded(starting, NO_EXECUTOR, &unedited));
        let serving = |cluster: &mut Cluster, web: EndpointId| {
            let network = cluster.state.endpoints[&web].body.network;
            cluster.service(0, network, "pool", "10.1.0.100");
            cluster.body(web).service = Some("pool".into());
        };
        assert!(!recorded(None, "paused", &serving));
    }

    #[test]
    fn without_a_check_there_is_no_record_unless_it_drains() {
        assert_eq!(changed(None, None), []);
        assert_eq!(changed(Some((Health::Healthy, true)), None), []);
        let deleted = changed(Some((Health::Unhealthy, false)), None);
        assert!(matches!(deleted.as_slice(), [Change::Delete(_)]), "{deleted:?}");
        assert_eq!(deleted[0].draft().value, None);
        let written = changed(Some((Health::Unhealthy, true)), None);
        let [Change::Write(record)] = written.as_slice() else { panic!("{written:?}") };
        let EndpointHealth { health, draining, output, .. } = record;
        assert_eq!((*health, *draining, output.as_str()), (Health::Healthy, true, ""));
    }

    #[test]
    fn a_record_is_written_once_a_second_at_most_and_deleted_at_once() {
        let (cluster, web, far) = cluster(Some((Health::Starting, false)));
        let (state, here) = (&cluster.state, cluster.node(0));
        let verdicts: BTreeMap<_, _> = [(web, says(Health::Healthy))].into();
        let left = Some(Duration::from_millis(600));
        assert_eq!(changes(state, here, &verdicts, 401), (Vec::new(), left));
        let (written, wait) = changes(state, here, &verdicts, 1_001);
        assert_eq!((written.len(), wait), (1, None));
        let (deleted, wait) = changes(state, here, &BTreeMap::new(), 2);
        assert!(matches!(deleted.as_slice(), [Change::Delete(_)]), "{deleted:?}");
        assert_eq!(wait, None);
        // A record is deleted again if its endpoint disappeared during the write.
        assert_eq!(written[0].undone_without(&state.endpoints), None);
        let undone = written[0].undone_without(&Endpoints::default());
        assert_eq!(undone.as_ref(), Some(&deleted[0].draft()));
        assert_eq!(deleted[0].undone_without(&Endpoints::default()), None);
        // The clock was set back by an hour.
        let (mut cluster, hour) = (cluster, 3_600_000);
        cluster.state.health[&web].since_unix_ms = hour;
        cluster.state.health.remove(&far);
        let (written, wait) = changes(&cluster.state, here, &verdicts, 5);
        assert_eq!((written.len(), wait), (1, None));
    }
}
