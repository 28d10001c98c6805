//! Backoff with sandboxes. Whoever has `CAP_NET_ADMIN` in one can undo what is done there, or see to it that it fails. That concerns nobody else:
//! such a sandbox is left alone for a while, longer each time, and holds up neither the host nor its networks nor other sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay::{Intent, Namespace, NetnsKey, NodeState, Scope};
use tokio::time::{Duration, Instant};

use super::status::PassFailure;
use super::wait;

/// The sandboxes that there was trouble with lately.
#[derive(Debug, Default)]
pub(super) struct Backoff(BTreeMap<String, BackoffEntry>);

#[derive(Debug)]
struct BackoffEntry {
    what: Vec<PassFailure>,
    /// Passes with trouble.
    times: u32,
    last: Instant,
    /// It is left alone until then.
    until: Instant,
    /// What it should be; something else is tried at once.
    wanted: Option<Arc<Namespace>>,
}

impl Backoff {
    /// What the sandboxes should be that there was trouble with lately.
    pub(super) fn wanted(&self, intent: &Intent) -> NodeState {
        if self.0.is_empty() {
            return NodeState::default();
        }
        let mut scope = Scope::default();
        self.doubtful().for_each(|sandbox| scope.add(sandbox));
        let [intent, _] = scope.narrow([intent; 2]);
        NodeState::from_intent(&intent)
    }

    /// Sandboxes to leave alone in the pass that begins.
    pub(super) fn resting(&self, wanted: &NodeState, now: Instant) -> BTreeSet<String> {
        let rests = |(name, trouble): &(&String, &BackoffEntry)| {
            let wanted = wanted.namespaces.get(&NetnsKey::Sandbox((*name).clone()));
            trouble.until > now && wanted.is_some() && wanted == trouble.wanted.as_ref()
        };
        self.0.iter().filter(rests).map(|(name, _)| name.clone()).collect()
    }

    /// Takes in what a pass found in the sandboxes that did not rest: what failed, or had to be repaired.
    pub(super) fn learn(
        &mut self,
        mut found: BTreeMap<String, Vec<PassFailure>>,
        resting: &BTreeSet<String>,
        wanted: &NodeState,
        now: Instant,
    ) {
        let wanted = |name: &String| wanted.namespaces.get(&NetnsKey::Sandbox(name.clone()));
        self.0.retain(|name, trouble| {
            if !resting.contains(name) && !found.contains_key(name) {
                trouble.until = now;
            }
            wanted(name).is_some() && (trouble.until > now || now < trouble.last + MEMORY)
        });
        found.retain(|name, _| !resting.contains(name));
        for (name, what) in found {
            let times = self.0.get(&name).map_or(0, |trouble| trouble.times) + 1;
            // anybody may flush the rules of his container once or twice
            let free = if what.iter().all(PassFailure::is_undone) { REPAIRS } else { 0 };
            let rest = times.checked_sub(free).filter(|times| *times > 0);
            let until = now + rest.map_or(Duration::ZERO, wait);
            let wanted = wanted(&name).cloned();
            self.0.insert(name, BackoffEntry { what, times, last: now, until, wanted });
        }
    }

    /// Those that there was trouble with lately: nobody may tell when they are well again.
    pub(super) fn doubtful(&self) -> impl Iterator<Item = NetnsKey> {
        self.0.keys().map(|name| NetnsKey::Sandbox(name.clone()))
    }

    /// What is wrong with the sandboxes that are left alone from now on.
    pub(super) fn troubles(&self, now: Instant) -> BTreeMap<String, Vec<PassFailure>> {
        let resting = self.0.iter().filter(|(_, trouble)| trouble.until > now);
        resting.map(|(name, trouble)| (name.clone(), trouble.what.clone())).collect()
    }

    /// When the next of them is looked at again.
    pub(super) fn next(&self, now: Instant) -> Option<Instant> {
        self.0.values().map(|trouble| trouble.until).filter(|until| *until > now).min()
    }
}

/// So many repairs are made without a rest.
const REPAIRS: u32 = 2;
/// Trouble is forgotten after a time without any.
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

    /// Passes one after the other, each as soon as the sandbox is looked at again. Returns the rests in seconds.
    fn rests(
        backoff: &mut Backoff,
        now: &mut Instant,
        what: &PassFailure,
        passes: usize,
    ) -> Vec<u64> {
        let mut rests = Vec::new();
        for _ in 0..passes {
            let found = BTreeMap::from([("web".to_owned(), vec![what.clone()])]);
            backoff.learn(found, &BTreeSet::new(), &state(1), *now);
            let until = backoff.next(*now).unwrap_or(*now);
            rests.push((until - *now).as_secs());
            *now = until;
        }
        rests
    }

    #[test]
    fn backoff_starts_after_two_repairs_and_grows() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let undone = PassFailure::undone(&Step::DelNamespace { ns: NetnsKey::Host });
        assert_eq!(rests(&mut backoff, &mut now, &undone, 9), [0, 0, 1, 2, 4, 8, 16, 30, 30]);
        backoff.learn(BTreeMap::new(), &BTreeSet::new(), &state(1), now + MEMORY);
        assert_eq!(rests(&mut backoff, &mut now, &undone, 1), [0], "long forgotten");
    }

    #[test]
    fn a_failure_starts_backoff_until_the_desired_state_changes() {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        let failed = PassFailure::in_sandbox("web", "no".into());
        let before = now;
        assert_eq!(rests(&mut backoff, &mut now, &failed, 1), [1]);
        let web = BTreeSet::from(["web".to_owned()]);
        assert_eq!(backoff.resting(&state(1), before), web);
        assert_eq!(backoff.resting(&state(2), before), BTreeSet::new());
        assert_eq!(backoff.resting(&NodeState::default(), before), BTreeSet::new());
        assert_eq!(backoff.troubles(before).keys().collect::<Vec<_>>(), ["web"]);

        backoff.learn(BTreeMap::new(), &web, &state(1), before);
        assert_eq!(backoff.resting(&state(1), before), web, "nobody looked");
        backoff.learn(BTreeMap::new(), &BTreeSet::new(), &state(1), before);
        assert!(backoff.troubles(before).is_empty(), "it was found well");
    }
}
