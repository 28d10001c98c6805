//! Runs one query on many hosts, a few at a time.
//!
//! A host's timeout starts with its own call, so waiting for its turn does not make it unreachable.
//! The total time therefore grows with the cluster, up to a deadline after which no call starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::error::Failure;
use futures_util::{StreamExt as _, stream};
use gossip::{MemberState, Members, NodeId};

use crate::cluster::joined::Joined;

/// The hosts that a query does not cover.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Missing {
    /// Hosts that are down, timed out or returned an error.
    pub(crate) unreachable: BTreeSet<NodeId>,
    /// Hosts whose turn came after the deadline. They may be healthy.
    pub(crate) not_asked: BTreeSet<NodeId>,
}

/// Runs `ask` for each of `nodes` that is not down, with a `timeout` for each.
pub(crate) async fn fan_out<T, F: Future<Output = Result<T, Failure>>>(
    joined: &Joined,
    nodes: Vec<NodeId>,
    timeout: Duration,
    ask: impl Fn(NodeId) -> F,
) -> (BTreeMap<NodeId, T>, Missing) {
    let deadline = Instant::now() + timeout * TIMEOUTS_PER_QUERY;
    fan_out_until(&joined.members(), nodes, timeout, deadline, ask).await
}

/// As [`fan_out`], but no call starts after `deadline`.
pub(crate) async fn fan_out_until<T, F: Future<Output = Result<T, Failure>>>(
    members: &Members,
    mut nodes: Vec<NodeId>,
    timeout: Duration,
    deadline: Instant,
    ask: impl Fn(NodeId) -> F,
) -> (BTreeMap<NodeId, T>, Missing) {
    let state = |node: &NodeId| members.0.get(node).map(|member| member.state);
    let down = nodes.extract_if(.., |node| state(node) == Some(MemberState::Down)).collect();
    // Live hosts go first, in random order, so that the deadline does not always cut off the same.
    nodes.sort_by_cached_key(|node| (state(node), rand::random::<u32>()));
    let ask = &ask;
    let call = |node| async move {
        if Instant::now() >= deadline {
            return (node, None);
        }
        (node, Some(tokio::time::timeout(timeout, ask(node)).await))
    };
    let outcomes: Vec<_> = stream::iter(nodes).map(call).buffer_unordered(AT_ONCE).collect().await;
    let mut results = BTreeMap::new();
    let mut missing = Missing { unreachable: down, ..Missing::default() };
    for (node, outcome) in outcomes {
        match outcome {
            Some(Ok(Ok(result))) => _ = results.insert(node, result),
            Some(_) => _ = missing.unreachable.insert(node),
            None => _ = missing.not_asked.insert(node),
        }
    }
    (results, missing)
}

/// The number of gossip's dial slots. Further calls would spend their timeout waiting for one.
pub(crate) const AT_ONCE: usize = 16;
/// The default deadline, as a multiple of the timeout of one host.
const TIMEOUTS_PER_QUERY: u32 = 10;

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use desired::testing::member;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// 200 members, of which 20 are down and 20 suspect.
    fn cluster() -> (Members, Vec<NodeId>) {
        let state = |n| match n % 10 {
            0 => MemberState::Down,
            1 => MemberState::Suspect,
            _ => MemberState::Alive,
        };
        let members: Members =
            (0..200_u8).map(|n| (NodeId::from_bytes([n; 16]), member(state(n)))).collect();
        let nodes = members.0.keys().copied().collect();
        (members, nodes)
    }

    #[tokio::test]
    async fn hung_hosts_do_not_use_up_the_timeout_of_others() {
        let ((members, nodes), calls) = (cluster(), Cell::new(0));
        let ask = |_| async {
            if calls.replace(calls.get() + 1) < 70 {
                std::future::pending::<()>().await;
            }
            Ok(())
        };
        let (timeout, deadline) = (Duration::from_millis(1), Instant::now() + HOUR);
        let (results, missing) = fan_out_until(&members, nodes, timeout, deadline, ask).await;
        assert_eq!((results.len(), missing.unreachable.len()), (110, 90));
    }

    #[tokio::test]
    async fn live_hosts_are_asked_first_a_few_at_a_time_and_down_hosts_never() {
        let ((members, nodes), running, asked) = (cluster(), Cell::new(0), RefCell::new(vec![]));
        let ask = |node: NodeId| {
            asked.borrow_mut().push(members.0[&node].state);
            async {
                assert!(running.replace(running.get() + 1) < AT_ONCE);
                tokio::time::sleep(Duration::from_millis(1)).await;
                running.set(running.get() - 1);
                Ok(())
            }
        };
        fan_out_until(&members, nodes, HOUR, Instant::now() + HOUR, ask).await;
        let expected = [&[MemberState::Alive; 160][..], &[MemberState::Suspect; 20]].concat();
        assert_eq!(asked.take(), expected);
    }

    #[tokio::test]
    async fn hosts_after_the_deadline_are_not_reported_as_unreachable() {
        let (members, nodes) = cluster();
        let ask = |_| async { Ok(()) };
        let (_, missing) = fan_out_until(&members, nodes, HOUR, Instant::now(), ask).await;
        assert_eq!((missing.unreachable.len(), missing.not_asked.len()), (20, 180));
    }
}
