//! Deletes conntrack entries that point to draining, unhealthy, unreachable or removed backends, or
//! that belong to unpublished ports.
//!
//! The task is level-triggered: the rules follow from the current state, so an agent that was down
//! misses nothing. Grace periods are the exception: they start when this agent first sees a drain,
//! so they restart with the agent.
//!
//! A sweep follows the reconcile pass that updates the nftables elements. Otherwise a deleted entry
//! would be recreated with the old backend. A second sweep catches connections that were opened
//! during the update.
//!
//! The kernel has one conntrack table for all namespaces, and walks all of it to list the entries
//! of one namespace. That takes about 10 ms, and a host can have hundreds of sandboxes. Sandboxes
//! whose counters show traffic to the backend are therefore swept first. The rest follow at one per
//! second, because the counters miss connections that have been idle for a day, or idle since the
//! sandbox's nftables table was rewritten.
//!
//! A TCP connection that loses its entry is reset by the receiver of its next segment, which
//! [`Kernel::evict_flows`] makes the client send. Other idle connections survive: each namespace
//! has its own timeout for established connections, 5 days by default, and an expired entry is
//! recreated with the same slot.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use api::error::Chain;
use desired::eviction::{DrainDeadlines, DrainTimers, EvictionPlan, Namespaces, SweepScope};
use loadbalancer::TrafficCounter;
use overlay::kernel::netns::NetnsError;
use overlay::kernel::{FlowsError, Kernel};
use overlay::{Family, Flow, NetnsKey};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tracing::{debug, warn};

use crate::dataplane::fast_path::FastPathState;
use crate::dataplane::reconcile::{Handle, Target};
use crate::runtime::clock::until;
use crate::runtime::watches::publish;

/// Deletes stale conntrack entries.
#[derive(Debug)]
pub(crate) struct ConntrackCleaner {
    /// Access to the namespaces' conntrack tables.
    pub(crate) kernel: Kernel,
    /// Caches the routers' entries.
    pub(crate) fast_path: Arc<FastPathState>,
    /// The source of the desired state.
    pub(crate) reconcile: Handle,
    /// Publishes the draining backends and the end of their grace periods.
    pub(crate) draining: watch::Sender<Arc<DrainDeadlines>>,
}

impl ConntrackCleaner {
    /// Runs for the life of a membership.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut views = self.reconcile.targets();
        let mut clocks = DrainTimers::new(Instant::now());
        let mut swept: Option<Namespaces> = None;
        let mut again: Option<SecondSweep> = None;
        let mut deferred = DeferredSweeps::new(Instant::now());
        // No entry is deleted until the reconciler has published a target.
        while let Ok(Some(view)) = views.wait_for(Option::is_some).await.map(|view| view.clone()) {
            let now = Instant::now();
            let EvictionPlan { rules, draining, next } = clocks.evaluate(&view.inputs, now);
            publish(&self.draining, Arc::new(draining));
            let new = rules.due(swept.as_ref());
            let changed = !new.is_empty();
            if changed {
                self.reconcile.settled(TIMEOUT).await;
            }
            let mut due = new.clone();
            let due_again = again.take_if(|again| changed || again.at <= now);
            for (ns, again) in due_again.into_iter().flat_map(|again| again.of) {
                let both = due.remove(&ns).into_iter().fold(again, SweepScope::and);
                due.insert(ns, both);
            }
            let made = Arc::new(RuleCache::default());
            for (ns, due) in &due {
                if self.may_have(ns, due) {
                    self.sweep(&clocks, &made, ns).await;
                    deferred.since.remove(ns);
                } else {
                    deferred.since.entry(ns.clone()).or_insert(now);
                    consume_budget().await;
                }
            }
            // Schedule the second sweep. Keep repeating it while the data plane is out of sync,
            // because the nftables elements may be stale.
            let in_sync = self.reconcile.status().in_sync;
            let (of, wait) = if in_sync { (new, SECOND_LOOK) } else { (due, OUT_OF_SYNC) };
            if !of.is_empty() {
                again = Some(SecondSweep { of, at: Instant::now() + wait });
            }
            if let Some(ns) = deferred.take(Instant::now()) {
                self.sweep(&clocks, &made, &ns).await;
            }
            swept = Some(rules);
            let wake = [next, again.as_ref().map(|again| again.at), deferred.next()];
            let wake = wake.into_iter().flatten().min();
            tokio::select! {
                // cancel-safe: a watch, whose sender lives as long as the agent
                _ = views.changed() => {}
                // cancel-safe: a timer
                () = until(wake) => {}
            }
        }
        Ok(())
    }

    /// Whether a namespace may have entries that are due for deletion.
    fn may_have(&self, ns: &NetnsKey, due: &SweepScope) -> bool {
        let (NetnsKey::Sandbox(_), SweepScope::To(backends)) = (ns, due) else { return true };
        let has_sent = |set: &String| self.kernel.set_may_contain(ns, Family::Inet, set, backends);
        !backends.is_empty() && TrafficCounter::Sent.in_sandbox().iter().any(has_sent)
    }

    /// Deletes the stale entries of one namespace. The rules are computed after the entries are
    /// listed, so that no entry belongs to a backend that the rules do not know yet.
    async fn sweep(&self, clocks: &DrainTimers, made: &Arc<RuleCache>, ns: &NetnsKey) {
        let rules = OnceLock::new();
        let key = ns.clone();
        let views = self.reconcile.targets();
        let mut clocks = clocks.clone();
        let made = made.clone();
        let (report, evicted) = mpsc::channel::<Flow>();
        let is_stale = move |flow: &Flow| {
            let rules = rules.get_or_init(|| {
                let view = views.borrow().clone();
                let all = view.map(|view| made.rules(&view, &mut clocks, Instant::now()));
                all.and_then(|all| all.get(&key)).unwrap_or_default()
            });
            rules.evicts(flow) && report.send(*flow).is_ok()
        };
        // The ACK that draws a reset must not reach the old backend through the cache.
        let uncache = async move {
            if let NetnsKey::Network(vni) = ns {
                let translated: Vec<_> = evicted.try_iter().filter_map(after_dnat).collect();
                self.fast_path.forget_flows(*vni, &translated).await;
            }
        };
        match self.kernel.evict_flows_then(ns, is_stale, uncache).await {
            Ok(0) => {}
            Ok(ended) => debug!(%ns, ended, "deleted conntrack entries"),
            // The namespace was removed, together with its conntrack entries.
            Err(FlowsError::Open {
                source: NetnsError::NotANamespace { .. } | NetnsError::Open { .. },
                ..
            }) => {}
            Err(error) => warn!(%ns, error = %Chain(&error), "cannot delete conntrack entries"),
        }
    }
}

/// A flow's protocol, client and backend, if it has DNAT and ports.
fn after_dnat(flow: Flow) -> Option<(u8, [SocketAddr; 2])> {
    let backend = SocketAddr::new(flow.reply_address, flow.reply_port?);
    flow.is_dnat.then_some((flow.protocol, [flow.reply_destination?, backend]))
}

/// Namespaces to sweep a second time.
struct SecondSweep {
    of: BTreeMap<NetnsKey, SweepScope>,
    at: Instant,
}

/// Sandboxes whose sweep was deferred, because their counters show no traffic to the backend.
struct DeferredSweeps {
    since: BTreeMap<NetnsKey, Instant>,
    not_before: Instant,
}

impl DeferredSweeps {
    fn new(now: Instant) -> Self {
        Self { since: BTreeMap::new(), not_before: now }
    }

    /// Removes and returns the longest-waiting sandbox, if the next sweep is due.
    fn take(&mut self, now: Instant) -> Option<NetnsKey> {
        self.next().filter(|next| *next <= now)?;
        let first = self.since.iter().min_by_key(|(_, since)| **since)?.0.clone();
        self.not_before = now + IN_TURN;
        self.since.remove_entry(&first).map(|(ns, _)| ns)
    }

    fn next(&self) -> Option<Instant> {
        (!self.since.is_empty()).then_some(self.not_before)
    }
}

/// The rules of all namespaces, recomputed only when their inputs change.
#[derive(Default)]
struct RuleCache(Mutex<Option<CachedRules>>);

/// Rules by namespace, and the inputs that they were computed from.
struct CachedRules {
    view: Arc<Target>,
    /// When the next grace period expires, which invalidates the cached rules.
    until: Option<Instant>,
    rules: Arc<Namespaces>,
}

impl RuleCache {
    fn rules(&self, view: &Arc<Target>, clocks: &mut DrainTimers, now: Instant) -> Arc<Namespaces> {
        let mut made = self.0.lock();
        let holds = |made: &&CachedRules| {
            Arc::ptr_eq(&made.view, view) && made.until.is_none_or(|until| now < until)
        };
        if let Some(made) = made.as_ref().filter(holds) {
            return made.rules.clone();
        }
        let EvictionPlan { rules, next, .. } = clocks.evaluate(&view.inputs, now);
        let made =
            made.insert(CachedRules { view: view.clone(), until: next, rules: Arc::new(rules) });
        made.rules.clone()
    }
}

/// How long to wait for the reconciler before sweeping anyway.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the second sweep. It is longer than a packet takes to pass through the rules.
const SECOND_LOOK: Duration = Duration::from_millis(500);
/// The interval between deferred sweeps.
const IN_TURN: Duration = Duration::from_secs(1);
/// The interval between sweeps while the data plane is out of sync.
const OUT_OF_SYNC: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn rules_are_cached_until_their_inputs_change() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        let view = |cluster: &Cluster| {
            let mut local = cluster.local_node();
            let vni = cluster.state.networks[&app].body.vni;
            Arc::make_mut(&mut local.persisted).uplinks.insert(vni, 0);
            let inputs = cluster.inputs(local);
            Arc::new(Target {
                endpoint_zones: Default::default(),
                desired: desired::DesiredCache::default().compute(&inputs).into(),
                inputs,
            })
        };
        let (made, start) = (RuleCache::default(), Instant::now());
        let mut clocks = DrainTimers::new(start);
        let before = view(&cluster);
        let mut ask = |view, now| made.rules(view, &mut clocks, now);
        let first = ask(&before, start);
        assert!(Arc::ptr_eq(&first, &ask(&before, start)));
        let over = made_until(&made).expect("a grace period runs");
        let later = ask(&before, over);
        assert!(!Arc::ptr_eq(&first, &later), "it is over");
        assert!(Arc::ptr_eq(&later, &ask(&before, over)));
        cluster.state.services.remove(&web);
        assert!(!Arc::ptr_eq(&later, &ask(&view(&cluster), over)));
    }

    #[test]
    fn deferred_sweeps_do_not_starve() {
        let mut now = Instant::now();
        let mut deferred = DeferredSweeps::new(now);
        let all = ["a", "b", "c"].map(|name| NetnsKey::Sandbox(name.into()));
        assert_eq!(deferred.next(), None);
        for first in all.iter().cycle().take(7) {
            all.iter().for_each(|ns| _ = deferred.since.entry(ns.clone()).or_insert(now));
            assert_eq!([deferred.take(now), deferred.take(now)], [Some(first.clone()), None]);
            now = deferred.next().expect("others wait");
        }
    }

    fn made_until(made: &RuleCache) -> Option<Instant> {
        made.0.lock().as_ref()?.until
    }
}
