//! Compares the limits of the kernel's neighbour tables with the number of endpoints.
//!
//! All network namespaces share one table per IP family. The entries that overlayd programs are
//! permanent and exempt from the limit, but a sandbox learns an entry for each peer that it uses.

use std::collections::BTreeMap;

use agent::neighbour_limits::{HARD_LIMIT, SOFT_LIMIT};
use api::types::Endpoint;

use super::check::{Check, Outcome};

/// The IPv4 and IPv6 entries that `node` needs if each of its endpoints talks to its gateway and to
/// every other endpoint on its network.
pub(super) fn needed(endpoints: &[Endpoint], node: &str) -> [u64; 2] {
    [true, false].map(|is_ipv4| {
        let all = endpoints
            .iter()
            .filter(|endpoint| endpoint.ips.iter().any(|ip| ip.is_ipv4() == is_ipv4));
        let mut sizes = BTreeMap::<&str, u64>::new();
        for endpoint in all.clone() {
            *sizes.entry(&endpoint.network).or_default() += 1;
        }
        all.filter(|endpoint| endpoint.node == node)
            .map(|endpoint| sizes[endpoint.network.as_str()])
            .sum()
    })
}

/// Checks each family that has endpoints on this host.
pub(super) fn checks(needed: [u64; 2], limits: [Option<u32>; 2]) -> Vec<Check> {
    let families = [4, 6].into_iter().zip(needed).zip(limits);
    let used = families.filter(|((_, needed), _)| *needed > 0);
    used.map(|((version, needed), limit)| check(version, needed, limit)).collect()
}

fn check(version: u8, needed: u64, limit: Option<u32>) -> Check {
    let subject = "neighbour table";
    let Some(limit) = limit else {
        return Check::new(
            Outcome::Unknown,
            subject,
            format!("cannot read the IPv{version} limit"),
        );
    };
    let text =
        format!("the IPv{version} limit is {limit}, and this host's endpoints need up to {needed}");
    if needed <= u64::from(limit) {
        return Check::new(Outcome::Good, subject, text);
    }
    let sysctl = format!("net.ipv{version}.neigh.default");
    let (soft, hard) = if needed <= u64::from(HARD_LIMIT) {
        (SOFT_LIMIT.into(), HARD_LIMIT.into())
    } else {
        (needed.next_power_of_two(), 2 * needed.next_power_of_two())
    };
    let mut hint = format!(
        "run `sysctl -w {sysctl}.gc_thresh2={soft} {sysctl}.gc_thresh3={hard}`, and save both in /etc/sysctl.d"
    );
    if limit < HARD_LIMIT {
        hint = format!(
            "the agent raises the limit to {HARD_LIMIT}, but cannot do so from a container; on the machine itself, {hint}"
        );
    }
    Check::new(Outcome::Note, subject, format!("{text}; a full table drops packets to new peers"))
        .hint(hint)
}

#[cfg(test)]
mod tests {
    use client::fixtures;

    use super::*;

    #[test]
    fn the_limit_is_compared_with_the_peers_of_local_endpoints() {
        let many = |count, network: &str, node: &str| {
            let mut endpoint = fixtures::endpoints().remove(0);
            (endpoint.network, endpoint.node) = (network.into(), node.into());
            endpoint.ips = vec![[10, 0, 0, 2].into()];
            vec![endpoint; count]
        };
        let endpoints =
            [many(20, "app", "h1"), many(40, "app", "h2"), many(9, "db", "h2")].concat();
        let needed = needed(&endpoints, "h1");
        assert_eq!(needed, [1200, 0]);
        let low = checks(needed, [Some(1024); 2]);
        assert_eq!((low.len(), low[0].outcome), (1, Outcome::Note));
        assert!(low[0].hint.as_ref().is_some_and(|hint| hint.contains("gc_thresh3=65536")));
        assert_eq!(checks(needed, [Some(4096); 2])[0].outcome, Outcome::Good);
    }

    #[test]
    fn the_hint_mentions_the_agent_only_below_its_limit() {
        let hint = |limit| check(4, 70_000, Some(limit)).hint.expect("a hint");
        assert!(hint(1024).starts_with("the agent raises the limit to 65536"));
        assert!(hint(HARD_LIMIT).starts_with("run "));
        assert!(hint(HARD_LIMIT).contains("gc_thresh3=262144"));
    }
}
