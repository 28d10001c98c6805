//! Adapts foca's probe cycle to a large cluster.
//!
//! Every node gossips every suspicion, so false ones must be rarer the more nodes there are. At 10
//! % loss one in 370 of foca's probes fails, which makes five suspicions a second among a thousand
//! nodes. So an unanswered ping is repeated until the probe ends.
//!
//! In a large cluster a crashed member is probed at random times, and the wait for the first probe
//! decides the p99 of detection. So the next probe starts early if the current probe was
//! acknowledged. An unanswered probe keeps its full timeout.

use std::time::{Duration, Instant};

use foca::{Codec, Header, Message, ProbeNumber, Timer};

use super::Swim;
use super::identity::SwimId;
use super::packet::WireCodec;

/// A probe that is not acknowledged yet.
pub(super) struct Probe {
    target: SwimId,
    number: ProbeNumber,
    repeat_at: Instant,
    /// When the next probe starts if this one is acknowledged.
    next_at: Instant,
}

impl Probe {
    pub(super) fn next_timeout(&self) -> Instant {
        self.repeat_at
    }
}

impl Swim {
    /// Tracks the probe that foca has just started, if any. `queued` is the length of the send
    /// queue before the probe started. The probe's ping is the last packet added since then.
    pub(super) fn follow_probe(&mut self, queued: usize) {
        self.probe = None;
        let Some((_, ping)) = self.outbox.transmits.range(queued..).next_back() else { return };
        let Ok(Header { src, dst: target, message: Message::Ping(number), .. }) =
            WireCodec.decode_header(&ping[..])
        else {
            return;
        };
        if self.has_grace(target.node) {
            self.cancel_probe(src, target, number);
        } else if self.is_large() {
            let after = |time| self.outbox.now + self.outbox.stretched(time);
            let repeat_at = after(REPEAT_EVERY);
            let next_at = after(SHORT_PERIOD);
            self.probe = Some(Probe { target, number, repeat_at, next_at });
        }
    }

    /// Repeats the ping if that is due.
    pub(super) fn repeat_probe(&mut self) {
        let now = self.outbox.now;
        let Some(probe) = self.probe.as_mut().filter(|probe| probe.repeat_at <= now) else {
            return;
        };
        probe.repeat_at = now + self.outbox.stretched(REPEAT_EVERY);
        let target = probe.target;
        let number = probe.number;
        self.send_ping(target, number, None);
    }

    /// Ends the probe if `header` acknowledges it, directly or through another member.
    pub(super) fn note_acknowledgement(&mut self, header: &Header<SwimId>) {
        let acknowledged = match header.message {
            Message::Ack(number) => (header.src.node, number),
            Message::ForwardedAck { origin, probe_number } => (origin.node, probe_number),
            _ => return,
        };
        let probe = self.probe.take_if(|probe| (probe.target.node, probe.number) == acknowledged);
        let Some(Probe { next_at, .. }) = probe else { return };
        let next_at = next_at.max(self.outbox.now);
        let is_next = |_: &_, timer: &mut _| matches!(timer, Timer::ProbeRandomMember(_));
        let timers: Vec<_> = self.outbox.timers.extract_if((next_at, 0).., is_next).collect();
        self.outbox.timers.extend(timers.into_iter().map(|((_, n), timer)| ((next_at, n), timer)));
    }
}

/// The interval at which an unanswered ping is repeated. With four repeats, one probe in 300,000
/// fails at 10 % loss.
const REPEAT_EVERY: Duration = Duration::from_millis(100);
/// The probe period after an acknowledged probe. With this period, a crashed member is probed
/// within 1.85 s at p99.
const SHORT_PERIOD: Duration = Duration::from_millis(400);
