//! The cost model: how long a host's one core is busy with each piece of work. The figures are
//! assumptions, so that a run does not depend on the machine that simulates it.

use std::time::Duration;

/// One wake-up of the event loop.
pub(crate) const TURN: Duration = Duration::from_micros(5);
/// Sending or receiving one packet: the system call and the cipher.
pub(crate) const PACKET: Duration = Duration::from_micros(10);
/// Sending or receiving one QUIC stream, besides its packets.
pub(crate) const STREAM: Duration = Duration::from_micros(20);
/// Sending or receiving one of the four flights of a handshake.
pub(crate) const HANDSHAKE_FLIGHT: Duration = Duration::from_micros(150);
/// Signing or verifying one record, and storing it.
pub(crate) const RECORD: Duration = Duration::from_micros(80);
/// One derivation of the cluster state, besides its changes.
pub(crate) const DERIVATION: Duration = Duration::from_micros(100);
/// One changed endpoint or member in a derivation.
pub(crate) const CHANGE: Duration = Duration::from_micros(20);
