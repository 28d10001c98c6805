//! Per-sandbox exponential backoff.
//!
//! A process with `CAP_NET_ADMIN` in a sandbox can undo changes there or make them fail. Such a
//! sandbox is skipped for increasing periods, so that it cannot delay the host, its networks or
//! other sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay::{Intent, Namespace, NetnsKey, NodeState, Scope};
use tokio::time::{Duration, Instant};

use super::status::PassFailure;
use super::wait;

/// The sandboxes with recent failures.
#[derive(Debug, Default)]
pub(super) struct Backoff(BTreeMap<String, BackoffEntry>);

#[derive(Debug)]
struct BackoffEntry {
    what: Vec<PassFailure>,
    /// The number of passes with a failure.
    times: u32,
    /// The times of the first and the last of those passes.
    first: Instant,
    last: Instant,
    /// The end of the backoff.
    until: Instant,
    /// The desired state that failed. A different one is tried at once.
    wanted: Option<Arc<Namespace>>,
}

impl Backoff {
    /// The desired state of the sandboxes with recent failures.
    pub(super) fn desired_state(&self, intent: &Intent) -> NodeState {
        if self.0.is_empty() {
            return NodeState::default();
        }
        let mut scope = Scope::default();
        self.namespaces_to_reread().for_each(|sandbox| scope.add(sandbox));
        let [intent, _] = scope.narrow([intent; 2]);
        NodeState::from_intent(&intent)
    }

    /// The sandboxes to skip in this pass.
    pub(super) fn sandboxes_to_skip(&self, wanted: &NodeState, now: Instant) -> BTreeSet<String> {
        let is_in_backoff = |(name, entry): &(&String, &BackoffEntry)| {
            let wanted = wanted.namespaces.get(&NetnsKey::Sandbox((*name).clone()));
            entry.until > now && wanted.is_some() && wanted == entry.wanted.as_ref()
        };
        self.0.iter().filter(is_in_backoff).map(|(name, _)| name.clone()).collect()
    }

    /// Records the failures and repairs of a pass in the sandboxes that were not skipped.
    pub(super) fn learn(
        &mut self,
        mut found: BTreeMap<String, Vec<PassFailure>>,
        in_backoff: &BTreeSet<String>,
        wanted: &NodeState,
        now: Instant,
    ) {
        let wanted = |name: &String| wanted.namespaces.get(&NetnsKey::Sandbox(name.clone()));
        self.0.retain(|name, entry| {
            if !in_backoff.contains(name) && !found.contains_key(name) {
                entry.until = now;
            }
            wanted(name).is_some() && (entry.until > now || now < entry.last + MEMORY)
        });
        found.retain(|name, _| !in_backoff.contains(name));
        for (name, what) in found {
            let times = self.0.get(&name).map_or(0, |entry| entry.times) + 1;
            let first = self.0.get(&name).map_or(now, |entry| entry.first);
            // Allow a few repairs before the backoff starts: a container that flushes its rules
            // once or twice does no harm.
            let free = if what.iter().all(PassFailure::is_undone) { REPAIRS } else { 0 };
            let rest = times.checked_sub(free).filter(|times| *times > 0);
            let until = now + rest.map_or(Duration::ZERO, wait);
            let wanted = wanted(&name).cloned();
            self.0.insert(name, BackoffEntry { what, times, first, last: now, until, wanted });
        }
    }

    /// The sandboxes with recent failures. They must be reread, because their recovery may cause no
    /// notification.
    pub(super) fn namespaces_to_reread(&self) -> impl Iterator<Item = NetnsKey> {
        self.0.keys().map(|name| NetnsKey::Sandbox(name.clone()))
    }

    /// The failures of the sandboxes that are in backoff now.
    pub(super) fn active_failures(&self, now: Instant) -> BTreeMap<String, Vec<PassFailure>> {
        let in_backoff = self.0.iter().filter(|(_, entry)| entry.until > now);
        in_backoff.map(|(name, entry)| (name.clone(), entry.what.clone())).collect()
    }

    /// The sandboxes whose failures have lasted long enough to be reported. A normal removal can
    /// fail a pass too, because an interface or the namespace disappears during it.
    pub(super) fn persistent(&self) -> BTreeSet<String> {
        let lasting = self.0.iter().filter(|(_, entry)| {
            entry.times >= REPORT_AFTER_FAILURES && entry.last >= entry.first + REPORT_AFTER
        });
        lasting.map(|(name, _)| name.clone()).collect()
    }

    /// When the next backoff expires.
    pub(super) fn next(&self, now: Instant) -> Option<Instant> {
        self.0.values().map(|entry| entry.until).filter(|until| *until > now).min()
    }
}

/// The number of repairs before backoff starts.
const REPAIRS: u32 = 2;
/// A sandbox is reported once it has failed this often, and for this long. The count allows for
/// slow passes, and the time for a burst of changes.
const REPORT_AFTER_FAILURES: u32 = 4;
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// An entry is dropped after this long without a failure.
const MEMORY: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use overlay::plan::Step;

    use super::*;

    fn state(mtu: u32) -> NodeState {
        let mut state = NodeState::default();
        let sandbox = state.namespace_mut(NetnsKey::Sandbox("web".into()));
        sandbox.sysctls.insert("mtu".into(), mtu.to_string());
        state
    }

    /// Simulates failing passes, each at the end of the previous backoff. Returns the backoff
    /// periods in seconds.
    fn backoff_periods(
        backoff: &mut Backoff,
        now: &mut Instant,
        what: &PassFailure,
        passes: usize,
    ) -> Vec<u64> {
        let mut periods = Vec::new();
        for _ in 0..passes {
            let found = BTreeMap::from([("web".to_owned(), vec![what.clone()])]);
            backoff.learn(found, &BTreeSet::new(), &state(1), *now);
            let until = backoff.next(*now).unwrap_or(*now);
            periods.push((until - *now).as_secs());
            *now = until;
        }
        periods
    }

    #[test]
    fn backoff_starts_after_two_repairs_and_grows() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let undone = PassFailure::undone(&Step::DelNamespace { ns: NetnsKey::Host });
        assert_eq!(
            backoff_periods(&mut backoff, &mut now, &undone, 9),
            [0, 0, 1, 2, 4, 8, 16, 30, 30]
        );
        backoff.learn(BTreeMap::new(), &BTreeSet::new(), &state(1), now + MEMORY);
        assert_eq!(backoff_periods(&mut backoff, &mut now, &undone, 1), [0], "long forgotten");
    }

    #[test]
    fn only_lasting_failures_are_reported() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let failed = PassFailure::in_sandbox("web", "no".into());
        // Each change of the desired state is tried at once.
        for mtu in 2..6 {
            let found = BTreeMap::from([("web".to_owned(), vec![failed.clone()])]);
            backoff.learn(found, &BTreeSet::new(), &state(mtu), now);
        }
        assert_eq!(backoff.persistent(), BTreeSet::new());

        backoff = Backoff::default();
        for _ in 0..3 {
            backoff_periods(&mut backoff, &mut now, &failed, 1);
            now += REPORT_AFTER;
        }
        assert_eq!(backoff.persistent(), BTreeSet::new());
        backoff_periods(&mut backoff, &mut now, &failed, 1);
        assert_eq!(backoff.persistent(), BTreeSet::from(["web".to_owned()]));
    }

    #[test]
    fn a_failure_starts_backoff_until_the_desired_state_changes() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let failed = PassFailure::in_sandbox("web", "no".into());
        let before = now;
        assert_eq!(backoff_periods(&mut backoff, &mut now, &failed, 1), [1]);
        let web = BTreeSet::from(["web".to_owned()]);
        assert_eq!(backoff.sandboxes_to_skip(&state(1), before), web);
        assert_eq!(backoff.sandboxes_to_skip(&state(2), before), BTreeSet::new());
        assert_eq!(backoff.sandboxes_to_skip(&NodeState::default(), before), BTreeSet::new());
        assert_eq!(backoff.active_failures(before).keys().collect::<Vec<_>>(), ["web"]);

        backoff.learn(BTreeMap::new(), &web, &state(1), before);
        assert_eq!(backoff.sandboxes_to_skip(&state(1), before), web, "the sandbox was skipped");
        backoff.learn(BTreeMap::new(), &BTreeSet::new(), &state(1), before);
        assert!(backoff.active_failures(before).is_empty(), "it was found well");
    }
}
