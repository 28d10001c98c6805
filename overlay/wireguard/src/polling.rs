//! Decides whether the thread polls for its next packet, or sleeps.
//!
//! Waking an idle core costs more than forwarding a packet. So the thread polls briefly if packets
//! arrive one at a time, and the last wait in the same direction was short. The benchmarks
//! `encryption` and `programs` measure the effect.

use std::time::{Duration, Instant};

/// The longest poll. It must exceed a wait that includes the wake-ups, or polling would never start.
pub(crate) const POLL_TIME: Duration = Duration::from_micros(200);

/// The recent traffic, which predicts the next wait.
pub(crate) struct Polling {
    /// Whether the last wait after a send was short.
    is_peer_quick: bool,
    /// The same after a receive. A local reply can be quick although the peer is far away.
    is_program_quick: bool,
    has_received: bool,
    /// Consecutive passes of the event loop that handled exactly one packet.
    single_packets: u32,
    paused_until: Instant,
}

impl Polling {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            is_peer_quick: false,
            is_program_quick: false,
            has_received: false,
            single_packets: 0,
            paused_until: now,
        }
    }

    /// Whether to poll before the next sleep.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let is_quick = if self.has_received { self.is_program_quick } else { self.is_peer_quick };
        self.single_packets >= MIN_SINGLE_PACKETS && is_quick && now >= self.paused_until
    }

    /// Records a poll. A long one has yielded its core to a busy thread, which a sleeping thread
    /// would have preempted when it woke.
    pub(crate) fn record_poll(&mut self, begun: Instant, now: Instant) {
        let took = now - begun;
        if took > PREEMPTED {
            self.paused_until = now + (took * PAUSE_FACTOR).min(MAX_PAUSE);
        }
    }

    /// Records a pass of the event loop: how long it waited, and the packets that it then handled.
    pub(crate) fn record_pass(&mut self, waited: Duration, sent: usize, received: usize) {
        if self.has_received {
            self.is_program_quick = waited < POLL_TIME;
        } else {
            self.is_peer_quick = waited < POLL_TIME;
        }
        self.has_received = received > 0;
        self.single_packets =
            if sent + received == 1 { self.single_packets.saturating_add(1) } else { 0 };
    }
}

/// Batches already share their wake-up, and polling would take time from their programs.
const MIN_SINGLE_PACKETS: u32 = 16;
/// A poll that takes longer than this has lost its core for a time slice.
const PREEMPTED: Duration = Duration::from_millis(1);
/// The pause after such a poll, as a multiple of it. Beside a busy thread, 5 % of the time is lost.
const PAUSE_FACTOR: u32 = 20;
const MAX_PAUSE: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_micros(30);
    const LONG: Duration = Duration::from_millis(5);

    /// A server's host that has sent many replies, each `SHORT` after its request.
    fn serving(now: Instant, until_request: Duration) -> Polling {
        let mut polling = Polling::new(now);
        for _ in 0..MIN_SINGLE_PACKETS {
            polling.record_pass(until_request, 0, 1);
            polling.record_pass(SHORT, 1, 0);
        }
        polling
    }

    #[test]
    fn polls_for_a_local_reply_but_not_for_a_distant_peer() {
        let now = Instant::now();
        let mut polling = serving(now, LONG);
        assert!(!polling.is_due(now));
        polling.record_pass(LONG, 0, 1);
        assert!(polling.is_due(now));
    }

    #[test]
    fn a_batch_or_a_pass_without_packets_stops_polling() {
        let now = Instant::now();
        for (sent, received) in [(0, 0), (2, 0), (0, 2), (1, 1)] {
            let mut polling = serving(now, SHORT);
            assert!(polling.is_due(now));
            polling.record_pass(SHORT, sent, received);
            polling.record_pass(SHORT, 0, 1);
            assert!(!polling.is_due(now), "{sent} sent, {received} received");
        }
    }

    #[test]
    fn losing_the_core_pauses_polling() {
        let now = Instant::now();
        let mut polling = serving(now, SHORT);
        polling.record_poll(now, now + POLL_TIME);
        assert!(polling.is_due(now + POLL_TIME));
        polling.record_poll(now, now + LONG);
        assert!(!polling.is_due(now + LONG));
        assert!(polling.is_due(now + LONG + LONG * PAUSE_FACTOR));
    }
}
