//! Tests WireGuard between hosts before their paths are encrypted. A failed tunnel never falls back
//! to plain VXLAN, so the change would otherwise cut those hosts off.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::types::Pair;
use codes::ErrorCode;
use gossip::NodeId;

use super::survey::APART;
use super::{MOST, Path, begin, test_paths};
use crate::cluster::joined::Joined;
use crate::cluster::tunnels::Transport;

/// Tests the tunnels between the pairs of `hosts` that are `affected`.
///
/// # Errors
/// A tunnel does not work, an agent does not respond, or another test is running.
pub(crate) async fn require_tunnels(
    joined: &Joined,
    hosts: &[NodeId],
    affected: impl Fn(NodeId, NodeId) -> bool,
) -> Result<(), Failure> {
    let rounds = rounds(hosts, affected);
    if rounds.is_empty() {
        return Ok(());
    }
    let _testing = begin(joined).await?;
    for paths in rounds {
        let pairs = test_paths(joined, paths, &[Transport::Wireguard], false).await?;
        let failures: Vec<_> = pairs.iter().filter_map(describe_failure).collect();
        if failures.is_empty() {
            continue;
        }
        let port = joined.state().genesis.wireguard_port;
        let message =
            "nothing was changed, because WireGuard does not work on every path to encrypt";
        let failure = Failure::conflict(ErrorCode::TunnelFailed, message).hint(format!(
            "check that all agents run and that UDP port {port} is open between the hosts; overlayd test repeats the test"
        ));
        return Err(failures.into_iter().take(SHOWN).fold(failure, Failure::because_of));
    }
    Ok(())
}

/// An untested pair counts as failed, unless it has no path to lose.
fn describe_failure(pair: &Pair) -> Option<String> {
    let untested = pair.skipped.as_ref().filter(|why| *why != APART);
    Some(format!("{} to {}: {}", pair.from, pair.to, pair.wrong.as_ref().or(untested)?))
}

/// The paths to test, in rounds of at most [`MOST`] hosts. A larger cluster gets a sample, in which
/// each host has [`SAMPLE`] of its affected peers.
fn rounds(hosts: &[NodeId], affected: impl Fn(NodeId, NodeId) -> bool) -> Vec<Vec<Path>> {
    let wanted = if hosts.len() <= MOST { MOST } else { SAMPLE };
    let mut tested = BTreeMap::<NodeId, usize>::new();
    let mut rounds = Vec::new();
    let mut paths = Vec::new();
    let mut in_round = BTreeSet::new();
    for (index, &host) in hosts.iter().enumerate() {
        for &peer in hosts[..index].iter().rev() {
            let is_covered = |node| tested.get(node).is_some_and(|count| *count >= wanted);
            if is_covered(&host) && is_covered(&peer) || !affected(host, peer) {
                continue;
            }
            let new = [host, peer].into_iter().filter(|node| !in_round.contains(node)).count();
            if in_round.len() + new > MOST {
                rounds.push(std::mem::take(&mut paths));
                in_round.clear();
            }
            for node in [host, peer] {
                in_round.insert(node);
                *tested.entry(node).or_default() += 1;
            }
            paths.extend([(host, peer), (peer, host)]);
        }
    }
    if !paths.is_empty() {
        rounds.push(paths);
    }
    rounds
}

const SAMPLE: usize = 4;
/// The most failed paths that an error lists.
const SHOWN: usize = 10;

#[cfg(test)]
mod tests {
    use super::super::by_source;
    use super::*;

    fn hosts(count: u128) -> Vec<NodeId> {
        (0..count).map(|n| NodeId::from_bytes(n.to_be_bytes())).collect()
    }

    #[test]
    fn only_a_pair_without_a_path_may_stay_untested() {
        let skipped = |why: &str| Pair { skipped: Some(why.into()), ..Pair::default() };
        assert_eq!(describe_failure(&skipped(APART)), None);
        assert!(describe_failure(&skipped("run the test on another manager")).is_some());
    }

    #[test]
    fn a_small_cluster_has_every_affected_path_tested() {
        let hosts = hosts(64);
        let lengths = |rounds: Vec<Vec<Path>>| rounds.iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(lengths(rounds(&hosts, |_, _| true)), [64 * 63]);
        assert_eq!(lengths(rounds(&hosts, |a, b| [a, b].contains(&hosts[9]))), [2 * 63]);
        assert!(rounds(&hosts, |_, _| false).is_empty());
    }

    #[test]
    fn a_large_cluster_has_every_host_tested_in_few_rounds() {
        let hosts = hosts(1000);
        let public = hosts[500];
        for all_are_public in [true, false] {
            let rounds = rounds(&hosts, |a, b| all_are_public || [a, b].contains(&public));
            assert!(rounds.len() < 20, "{} rounds", rounds.len());
            assert!(rounds.iter().all(|paths| by_source(paths.clone()).len() <= MOST));
            assert_eq!(by_source(rounds.concat()).len(), 1000);
        }
    }
}
