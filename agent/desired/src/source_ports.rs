//! Chooses the host ports for outbound TCP connections from a privileged port. An NFS server accepts
//! only source ports below 1024 by default.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use gossip::service::Protocol;
use keeper_types::HostPort;

/// The ports that Linux's own NFS client uses. Some network cards take 623 and 664 for IPMI.
pub const CANDIDATES: RangeInclusive<u16> = 665..=1023;

/// The longest run of [`CANDIDATES`] on which the host neither listens nor publishes.
pub(crate) fn privileged<'a>(
    listening: &BTreeSet<u16>,
    published: impl Iterator<Item = &'a HostPort>,
) -> Option<RangeInclusive<u16>> {
    let published = published.filter(|port| port.protocol == Protocol::Tcp).map(|port| port.port);
    let used = published.chain(listening.iter().copied());
    let mut bounds: BTreeSet<_> = used.filter(|port| CANDIDATES.contains(port)).collect();
    bounds.extend([CANDIDATES.start() - 1, CANDIDATES.end() + 1]);
    let runs = bounds.iter().zip(bounds.iter().skip(1)).map(|(low, high)| low + 1..=high - 1);
    runs.filter(|run| !run.is_empty()).max_by_key(|run| run.end() - run.start())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_run_without_a_server_is_chosen() {
        let chosen = |listening: &[u16], protocol| {
            let published = HostPort { protocol, port: 700, address: None };
            privileged(&listening.iter().copied().collect(), [&published].into_iter())
        };
        assert_eq!(chosen(&[22, 8080], Protocol::Udp), Some(665..=1023));
        assert_eq!(chosen(&[], Protocol::Tcp), Some(701..=1023));
        assert_eq!(chosen(&[993, 995], Protocol::Tcp), Some(701..=992));
        assert_eq!(chosen(&Vec::from_iter(666..=1023), Protocol::Tcp), Some(665..=665));
        assert_eq!(chosen(&Vec::from_iter(CANDIDATES), Protocol::Udp), None);
    }
}
