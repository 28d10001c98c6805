//! Echo probes for `overlayd test` and `overlayd why`: their encoding, and a measurement of loss,
//! latency and whether full-size packets pass.
//!
//! ```text
//!   type | code 0 | checksum | identifier | sequence | nonce (16 bytes) | padding
//! ```
//!
//! A probe is lost only if an earlier and a later one were answered. A peer that is slow or still
//! starting therefore shows no loss.

use std::net::IpAddr;
use std::time::Duration;

use api::types::LinkQuality;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};
use types::checksum;

/// An echo protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Echo {
    /// ICMP (RFC 792), on a raw socket.
    V4,
    /// ICMPv6 (RFC 4443), on a raw socket.
    V6,
    /// UDP (RFC 862). The reply equals the request.
    Udp,
}

impl Echo {
    pub(crate) fn icmp(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Encodes a request of `len` bytes. The kernel replaces the checksum for ICMPv6.
    pub(crate) fn request(self, sequence: u16, nonce: [u8; 16], len: usize) -> Vec<u8> {
        let mut packet = vec![0; len.max(ECHO_LEN)];
        packet[0] = if self == Self::V6 { 128 } else { 8 };
        // Conntrack tells echo requests apart by their identifier.
        packet[4..6].copy_from_slice(&nonce[..2]);
        packet[6..8].copy_from_slice(&sequence.to_be_bytes());
        packet[8..ECHO_LEN].copy_from_slice(&nonce);
        let checksum = checksum::finish(checksum::sum(&packet));
        packet[2..4].copy_from_slice(&checksum);
        packet
    }

    /// The sequence number of a reply that has `nonce`.
    pub(crate) fn reply(self, packet: &[u8], nonce: [u8; 16]) -> Option<u16> {
        let message = self.message(packet, nonce)?;
        matches!((self, message[0]), (Self::V4, 0) | (Self::V6, 129) | (Self::Udp, _))
            .then(|| u16::from_be_bytes([message[6], message[7]]))
    }

    /// The request or reply in a packet, if it has `nonce`.
    fn message(self, packet: &[u8], nonce: [u8; 16]) -> Option<&[u8]> {
        // A raw IPv4 socket delivers the IP header too.
        let header = if self == Self::V4 { usize::from(packet.first()? & 0xf) * 4 } else { 0 };
        packet.get(header..).filter(|message| message.get(8..ECHO_LEN) == Some(&nonce))
    }
}

/// The result of [`measure`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measurement {
    /// The loss and latency of the small probes, or `None` if none was answered.
    pub(crate) quality: Option<LinkQuality>,
    pub(crate) large_answered: bool,
    /// Whether a small request arrived from a peer that measures with the same nonce.
    pub(crate) received_small: bool,
    /// Whether a large request arrived from that peer.
    pub(crate) received_large: bool,
    /// The large probes that were sent before the last answered small one.
    large_overtaken: i32,
}

impl Measurement {
    /// Whether large probes are lost because of their size: random loss is too unlikely a cause.
    pub(crate) fn drops_large(&self) -> bool {
        let LinkQuality { sent, lost, .. } = self.quality.unwrap_or_default();
        // Laplace's estimate, which does not take a few answered probes for a perfect path.
        let loss = f64::from(lost + 1) / f64::from(sent + 2);
        !self.large_answered && loss.powi(self.large_overtaken) < 1e-5
    }
}

/// One small probe.
struct Probe {
    sent_at: Instant,
    /// The number of large probes that were sent before it.
    large_before: i32,
    rtt: Option<Duration>,
}

/// Probes the peer of a connected socket, until [`PROBES`] small probes have a result and one of
/// `large_len` bytes is answered, or for [`TIME`]. Replies pace the probes, so that they do not
/// overflow a slow peer's queue.
pub(crate) async fn measure(
    socket: &UdpSocket,
    echo: Echo,
    nonce: [u8; 16],
    large_len: usize,
) -> Measurement {
    let send = async |sequence: usize, len| {
        let request = echo.request(sequence as u16, nonce, len);
        // The first error may report an ICMP message about an earlier probe. After a second one,
        // the probe counts as lost.
        if socket.send(&request).await.is_err() {
            let _ = socket.send(&request).await;
        }
    };
    let mut found = Measurement::default();
    let mut probes = Vec::<Probe>::new();
    let mut next = Instant::now();
    let end = Instant::now() + TIME;
    // Large probes are truncated to this buffer.
    let mut buffer = [0; 128];
    let mut large_sent = 0;
    while Instant::now() < end && !(found.large_answered && decided(&probes).len() >= PROBES) {
        if Instant::now() >= next {
            probes.push(Probe { sent_at: Instant::now(), large_before: large_sent, rtt: None });
            send(probes.len() - 1, ECHO_LEN).await;
            next = Instant::now() + RESEND;
        }
        let packet = tokio::select! {
            biased;
            // cancel-safe: an unread datagram stays in its socket
            len = socket.recv(&mut buffer) => &buffer[..len.unwrap_or(0)],
            // cancel-safe: a timer
            () = sleep_until(next) => continue,
        };
        let Some(message) = echo.message(packet, nonce) else { continue };
        match (echo.reply(packet, nonce).map(usize::from), message.len() > ECHO_LEN) {
            (None, false) => found.received_small = true,
            (None, true) => found.received_large = true,
            (Some(_), true) => found.large_answered = true,
            (Some(sequence), false) => {
                let Some(probe @ Probe { rtt: None, .. }) = probes.get_mut(sequence) else {
                    continue;
                };
                probe.rtt = Some(probe.sent_at.elapsed());
                found.large_overtaken = probe.large_before;
                if !found.large_answered {
                    send(sequence, large_len.max(ECHO_LEN + 1)).await;
                    large_sent += 1;
                }
                if sequence + 1 == probes.len() && decided(&probes).len() < PROBES {
                    next = Instant::now();
                }
            }
        }
    }
    let lost = decided(&probes).iter().filter(|probe| probe.rtt.is_none()).count();
    let rtts = probes.iter().filter_map(|probe| probe.rtt).collect();
    Measurement { quality: LinkQuality::new(rtts, lost as u32), ..found }
}

/// The probes from the first answered one to the last.
fn decided(probes: &[Probe]) -> &[Probe] {
    let is_answered = |probe: &Probe| probe.rtt.is_some();
    let ends = probes.iter().position(is_answered).zip(probes.iter().rposition(is_answered));
    ends.map_or(&[], |(first, last)| &probes[first..=last])
}

/// What to do about packet loss.
pub(crate) const LOSS_HINT: &str = "Check the links between the hosts for errors, congestion and rate limits, with ip -s link and mtr.";
/// The length of the header plus the nonce.
pub(crate) const ECHO_LEN: usize = 8 + 16;
const PROBES: usize = 100;
const TIME: Duration = Duration::from_millis(1500);
/// The longest interval between two probes.
const RESEND: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a path that drops the requests that `is_lost` selects by sequence number and size.
    async fn measured(is_lost: fn(u8, bool) -> bool) -> Measurement {
        let bind = async || UdpSocket::bind("127.0.0.1:0").await.expect("a port is free");
        let (client, server) = (bind().await, bind().await);
        client.connect(server.local_addr().expect("bound")).await.expect("loopback");
        tokio::spawn(async move {
            let mut packet = [0; 2000];
            while let Ok((len, from)) = server.recv_from(&mut packet).await {
                if !is_lost(packet[7], len > ECHO_LEN) {
                    server.send_to(&packet[..len], from).await.expect("loopback");
                }
            }
        });
        measure(&client, Echo::Udp, [7; 16], 1400).await
    }

    #[tokio::test]
    async fn loss_is_told_apart_from_a_late_start_and_a_low_mtu() {
        let (late, lossy, narrow, once) = tokio::join!(
            measured(|sequence, _| sequence < 6),
            measured(|sequence, is_large| sequence % 2 == 1 || is_large && sequence < 8),
            measured(|_, is_large| is_large),
            measured(|sequence, is_large| is_large || sequence > 1),
        );
        let all = [late, lossy, narrow, once];
        let is_lossy = all.map(|result| result.quality.expect("a reply").is_lossy());
        assert_eq!(is_lossy, [false, true, false, false]);
        assert_eq!(all.map(|result| result.drops_large()), [false, false, true, false]);
    }
}
