//! Packet loss and latency between two hosts.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The recent loss and latency of one tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerQuality {
    /// The peer's name.
    pub node: String,
    /// `vxlan` or `wireguard`.
    pub transport: String,
    /// The results of the periodic probes.
    pub quality: LinkQuality,
}

/// The loss and latency of a series of echo probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkQuality {
    /// The number of probes.
    pub sent: u32,
    /// The number of probes whose request or reply was lost.
    pub lost: u32,
    /// The median round-trip time in microseconds.
    pub rtt_us: u32,
}

impl LinkQuality {
    /// Summarizes the round-trip times of the answered probes. Returns `None` if there are none.
    pub fn new(mut rtts: Vec<Duration>, lost: u32) -> Option<Self> {
        rtts.sort_unstable();
        let rtt_us = rtts.get(rtts.len() / 2)?.as_micros().try_into().unwrap_or(u32::MAX);
        Some(Self { sent: lost.saturating_add(rtts.len() as u32), lost, rtt_us })
    }

    /// The lost round trips in percent, rounded up.
    pub fn loss_percent(&self) -> u32 {
        self.lost.saturating_mul(100).div_ceil(self.sent.max(1)).min(100)
    }

    /// Whether the loss is high enough to slow connections down, and is more than a few probes.
    pub fn is_lossy(&self) -> bool {
        self.lost >= 4 && self.loss_percent() >= 5
    }
}

impl fmt::Display for LinkQuality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} % loss, {:.2} ms", self.loss_percent(), f64::from(self.rtt_us) / 1e3)
    }
}
