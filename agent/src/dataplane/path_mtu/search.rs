//! Finds a path's MTU with probes, without relying on ICMP (RFC 8899).
//!
//! Each probe is followed by a short control probe. A size fails only when the peer has answered
//! several control probes and no probe of that size. So a step takes a few round trips and no
//! timeout, and loss or an outage is not mistaken for a low MTU.

use std::time::Duration;

use desired::path_mtu::MIN_PATH_MTU;
use gossip::net::{PathProbe, ProbeReply};
use tokio::time::{Instant, sleep, timeout_at};

/// Sends probes to one peer, and receives the replies.
pub(super) trait Transport {
    /// Sends an IP packet of `size` bytes. Zero means the shortest one.
    fn send(&mut self, tag: u32, size: u32);
    /// Waits for the next reply. Cancel-safe.
    async fn reply(&mut self) -> ProbeReply;
}

impl Transport for PathProbe {
    fn send(&mut self, tag: u32, size: u32) {
        Self::send(self, tag, size);
    }

    async fn reply(&mut self) -> ProbeReply {
        Self::reply(self).await
    }
}

/// One measurement of a path. The measurement has no result if the peer stops replying.
pub(super) struct Search<T> {
    pub(super) transport: T,
    last_tag: u32,
    /// The MTU of the peer's interface, from its last reply.
    peer_link_mtu: u32,
    /// The time before a bad result is checked again.
    pause: Duration,
}

impl<T: Transport> Search<T> {
    pub(super) fn new(transport: T) -> Self {
        Self { transport, last_tag: 0, peer_link_mtu: u32::MAX, pause: Duration::from_millis(500) }
    }

    /// The largest size that passes and fits both hosts' interfaces. `previous` is the last result.
    ///
    /// A full queue drops long packets and passes short ones, so congestion can look like a low
    /// MTU. Results under congestion vary, so a lower MTU is accepted only if a second search finds
    /// the same value.
    pub(super) async fn path_mtu(&mut self, link_mtu: u32, previous: Option<u32>) -> Option<u32> {
        let found = self.bisect(link_mtu, previous).await?;
        if found >= previous.unwrap_or(link_mtu).min(link_mtu).min(self.peer_link_mtu) {
            return Some(found);
        }
        sleep(self.pause).await;
        // Reject a result at the minimum: gossip with this peer works, so larger packets do pass.
        (found > MIN_PATH_MTU && self.bisect(link_mtu, previous).await? == found).then_some(found)
    }

    /// Whether packets of `size` bytes are lost, also after a pause.
    pub(super) async fn is_dropped(&mut self, size: u32) -> bool {
        if self.passes(size).await != Some(false) {
            return false;
        }
        sleep(self.pause).await;
        self.passes(size).await == Some(false)
    }

    /// Runs one binary search for the MTU, and tries `previous` early.
    async fn bisect(&mut self, link_mtu: u32, previous: Option<u32>) -> Option<u32> {
        self.passes(0).await?;
        // Cap the search at both interfaces' MTUs. An interface may accept frames above its MTU,
        // but the peer's endpoints do not.
        let widest = link_mtu.min(self.peer_link_mtu).clamp(MIN_PATH_MTU, u16::MAX.into());
        let mut passing = MIN_PATH_MTU;
        let mut failing = widest + 1;
        let mut guesses = [widest].into_iter().chain(previous).chain(previous.map(|mtu| mtu + 1));
        while passing + 1 < failing {
            let guess = guesses.find(|size| (passing + 1..failing).contains(size));
            let size = guess.unwrap_or(passing.midpoint(failing));
            if self.passes(size).await? { passing = size } else { failing = size }
        }
        Some(passing)
    }

    /// Whether packets of `size` bytes reach the peer.
    async fn passes(&mut self, size: u32) -> Option<bool> {
        let probe = self.next_tag();
        let mut controls = 0;
        let mut timeouts = TIMEOUTS.into_iter();
        let mut timeout = timeouts.next()?;
        while controls < CONTROLS {
            let control = self.next_tag();
            let deadline = Instant::now() + timeout;
            self.transport.send(probe, size);
            self.transport.send(control, 0);
            loop {
                let Ok(reply) = timeout_at(deadline, self.transport.reply()).await else {
                    timeout = timeouts.next()?;
                    break;
                };
                self.peer_link_mtu = reply.link_mtu;
                if reply.tag == probe {
                    return Some(true);
                } else if reply.tag == control {
                    controls += 1;
                    break;
                }
            }
        }
        Some(false)
    }

    fn next_tag(&mut self) -> u32 {
        self.last_tag += 1;
        self.last_tag
    }
}

/// A size fails once the peer has answered this many control probes and no probe of that size. With
/// 10% random loss, a good size fails about once in 100 million.
const CONTROLS: u32 = 8;
/// The successive timeouts of one size. After the last, the peer counts as not replying.
const TIMEOUTS: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// A path that loses the probes whose sequence number `is_lost` selects.
    struct Path {
        mtu: u32,
        link_mtu: u32,
        is_lost: fn(u32) -> bool,
        sent: u32,
        replies: VecDeque<ProbeReply>,
    }

    impl Transport for Path {
        fn send(&mut self, tag: u32, size: u32) {
            self.sent += 1;
            if size <= self.mtu && !(self.is_lost)(self.sent) {
                self.replies.push_back(ProbeReply { tag, link_mtu: self.link_mtu });
            }
        }

        async fn reply(&mut self) -> ProbeReply {
            match self.replies.pop_front() {
                Some(reply) => reply,
                None => std::future::pending().await,
            }
        }
    }

    fn search(mtu: u32, link_mtu: u32, is_lost: fn(u32) -> bool) -> Search<Path> {
        let path = Path { mtu, link_mtu, is_lost, sent: 0, replies: VecDeque::new() };
        Search { pause: Duration::ZERO, ..Search::new(path) }
    }

    #[tokio::test]
    async fn every_mtu_is_found_whatever_the_previous_one() {
        for mtu in MIN_PATH_MTU + 1..=1500 {
            for previous in [None, Some(0), Some(mtu), Some(1400), Some(9000)] {
                assert_eq!(search(mtu, 1500, |_| false).path_mtu(1500, previous).await, Some(mtu));
            }
        }
    }

    #[tokio::test]
    async fn the_result_fits_both_interfaces_and_a_false_claim_is_bounded() {
        for (own, peer, mtu) in [(1500, 1492, 1492), (1492, 9000, 1492), (1500, 1, MIN_PATH_MTU)] {
            assert_eq!(search(9000, peer, |_| false).path_mtu(own, None).await, Some(mtu));
        }
    }

    #[tokio::test]
    async fn loss_does_not_lower_the_result() {
        let mut lossy = search(1500, 1500, |sent| sent < 14 && sent % 2 == 1 && sent > 1);
        assert_eq!(lossy.path_mtu(1500, None).await, Some(1500));
    }

    #[tokio::test]
    async fn congestion_gives_no_result() {
        // The eight probes of the widest size are lost, and their control probes pass.
        let mut brief = search(1500, 1500, |sent| (2..18).contains(&sent) && sent % 2 == 1);
        assert_eq!(brief.path_mtu(1500, None).await, None);
        assert_eq!(search(100, 1500, |_| false).path_mtu(1500, None).await, None);
    }

    #[tokio::test]
    async fn an_outage_gives_no_result() {
        assert_eq!(search(1500, 1500, |sent| sent > 2).path_mtu(1500, None).await, None);
    }
}
