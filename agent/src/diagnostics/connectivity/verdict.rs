//! Pure functions that turn probe results into descriptions of what failed.

use api::error::Failure;
use api::types::{LinkQuality, Pair, Through, TransportResult};
use gossip::{ClusterState, NodeId};

use crate::cluster::tunnels::Transport;

/// The names of a path's hosts, and whether packets arrive in the reverse direction.
pub(super) struct Directions<'a> {
    pub(super) from: &'a str,
    pub(super) to: &'a str,
    pub(super) back: Option<bool>,
    /// Whether only some packets arrive in either direction.
    pub(super) is_lossy: bool,
}

/// A transport's result before it is tested.
pub(super) fn empty(state: &ClusterState, transport: Transport) -> TransportResult {
    let port = transport.port(state);
    TransportResult { transport: transport.name().into(), port, ..TransportResult::default() }
}

/// Describes a failed call to a host. The text may come from that host, so it is bounded.
pub(super) fn of_host(state: &ClusterState, host: NodeId, failure: &Failure) -> String {
    let text = failure.to_string();
    let text: String = text.chars().filter(|c| !c.is_control()).take(MAX_TEXT).collect();
    format!("the test failed on {}: {text}", state.node_name(host))
}

/// The failure between the agents, if there is one.
pub(super) fn of_gossip(state: &ClusterState, to: NodeId, ms: Option<f64>) -> Option<String> {
    let facts = state.nodes.get(&to).and_then(|node| node.facts.as_ref());
    let at = facts.map_or_else(|| "its address".into(), |facts| facts.advertise.to_string());
    ms.is_none().then(|| format!("no response from {at} (UDP)"))
}

/// The most fundamental failure of a transport, if it has one.
pub(super) fn of_tunnel(result: &TransportResult, directions: &Directions<'_>) -> Option<String> {
    let port = result.port;
    let Directions { from, to, back, is_lossy } = directions;
    // Loss comes first, because it can also explain a missing reply or a lost full-size packet.
    if let Some(quality) = result.quality().filter(LinkQuality::is_lossy) {
        return Some(format!(
            "{} % packet loss on udp/{port}; {CHECK_LINKS}",
            quality.loss_percent()
        ));
    }
    let cut = |way: Option<Through>| way.filter(|way| !way.whole).map(|way| way.mtu);
    Some(match (result.ipv4, result.ipv6) {
        (None, None) => match (result.arrives, *back) {
            (Some(false), Some(true)) => format!("udp/{port} is dropped; {to} to {from} works"),
            (Some(false), Some(false)) => format!("udp/{port} is dropped in both directions"),
            (Some(false), None) => format!("udp/{port} is dropped"),
            (Some(true), Some(false)) => format!("udp/{port} arrives, but the replies are lost"),
            // WireGuard repeats a lost handshake only every 5 s.
            (Some(true), Some(true)) if *is_lossy => {
                format!("packet loss on udp/{port}, and no reply through the tunnel; {CHECK_LINKS}")
            }
            (Some(true), Some(true)) if !result.named => format!(
                "udp/{port} is open, but the sandbox's DNS name does not resolve; run overlayd status on {from}"
            ),
            (Some(true), Some(true)) => format!(
                "udp/{port} is open, but the tunnel returns no reply; run overlayd status on both hosts"
            ),
            // DNS stops returning an unreachable host's addresses after a few seconds.
            _ if !result.named => format!(
                "its DNS name does not resolve in the sandbox; check that udp/{port} is open"
            ),
            _ => format!("no reply through the tunnel; check that udp/{port} is open"),
        },
        (None, _) => format!("no reply over IPv4 in the tunnel on udp/{port}"),
        (_, None) => format!("no reply over IPv6 in the tunnel on udp/{port}"),
        (ipv4, ipv6) => format!(
            "packets of {} bytes are lost in the tunnel on udp/{port}: its path MTU is lower than the measured one; if that persists, set the network's --mtu",
            cut(ipv4).or(cut(ipv6))?
        ),
    })
}

/// Fills in the fields that describe a pair as a whole, from its transports.
pub(super) fn summarize(mut pair: Pair) -> Pair {
    if let Some(first) = pair.transports.iter().find(|result| result.skipped.is_none()) {
        pair.named = first.named;
        pair.ipv4 = first.ipv4;
        pair.ipv6 = first.ipv6;
    }
    let wrong = pair.transports.iter().find_map(|result| result.wrong.clone());
    pair.wrong = pair.wrong.or(wrong);
    pair
}

const CHECK_LINKS: &str = "check the links between the hosts for errors and congestion";
const MAX_TEXT: usize = 300;

#[cfg(test)]
mod tests {
    use super::*;

    const WORKS: Option<Through> = Some(Through { ms: 0.1, mtu: 1370, whole: true, quality: None });

    #[test]
    fn only_the_direction_that_loses_packets_is_called_dropped() {
        let wrong = |arrives, back| {
            let result = TransportResult { port: 7948, arrives, ..TransportResult::default() };
            of_tunnel(&result, &Directions { from: "h1", to: "h2", back, is_lossy: false })
                .expect("a failure")
        };
        assert_eq!(wrong(Some(false), Some(true)), "udp/7948 is dropped; h2 to h1 works");
        assert_eq!(wrong(Some(false), Some(false)), "udp/7948 is dropped in both directions");
        for (arrives, back) in [(Some(true), Some(false)), (Some(true), Some(true)), (None, None)] {
            assert!(!wrong(arrives, back).contains("dropped"), "{arrives:?} {back:?}");
        }
    }

    #[test]
    fn a_lossy_path_gets_no_advice_about_its_mtu() {
        let wrong = |lost| {
            let quality = Some(LinkQuality { sent: 100, lost, rtt_us: 100 });
            let ipv4 = WORKS.map(|works| Through { whole: false, quality, ..works });
            let result = TransportResult { ipv4, ipv6: WORKS, ..TransportResult::default() };
            of_tunnel(&result, &Directions { from: "h1", to: "h2", back: None, is_lossy: false })
                .expect("a failure")
        };
        assert!(wrong(30).starts_with("30 % packet loss") && !wrong(30).contains("mtu"));
        assert!(wrong(1).contains("--mtu"));
    }

    #[test]
    fn a_pair_shows_its_first_tested_transport_and_fails_with_any() {
        let skipped = TransportResult { skipped: Some("NAT".into()), ..TransportResult::default() };
        let works = TransportResult { named: true, ipv4: WORKS, ..TransportResult::default() };
        let fails = TransportResult { wrong: Some("lost".into()), ..TransportResult::default() };
        let of = |transports| summarize(Pair { transports, ..Pair::default() });
        let pair = of(vec![skipped, works.clone()]);
        assert_eq!((pair.named, pair.ipv4, pair.wrong), (true, WORKS, None));
        let pair = of(vec![works, fails]);
        assert_eq!((pair.ipv4, pair.wrong.as_deref()), (WORKS, Some("lost")));
    }
}
