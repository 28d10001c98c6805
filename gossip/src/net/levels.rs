//! Protocol levels in the handshake: each side offers its levels by ALPN (RFC 7301), and the
//! highest common one is chosen.

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, VarInt};

use crate::level::Level;

/// Close code: the peer's level is below the cluster's.
pub(super) const OUTDATED: VarInt = VarInt::from_u32(4);

/// The ALPN identifiers of this build, the highest level first.
pub(super) fn protocols() -> Vec<Vec<u8>> {
    levels().map(protocol).collect()
}

/// The level that a connection was negotiated at.
pub(super) fn negotiated(connection: &Connection) -> Level {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let chosen = data.and_then(|data| data.protocol);
    levels().find(|level| chosen == Some(protocol(*level))).unwrap_or(Level(1))
}

/// Whether the peer of a connection is below the level of the `cluster`.
pub(super) fn is_outdated(connection: &Connection, cluster: Level) -> bool {
    negotiated(connection).is_outdated_in(cluster)
}

/// Closes the connection of an outdated peer.
pub(super) fn refuse(connection: &Connection, cluster: Level) {
    let reason = format!(
        "this cluster is at protocol level {cluster}, which your overlayd does not support; upgrade overlayd on this host"
    );
    connection.close(OUTDATED, reason.as_bytes());
}

/// Includes the levels below [`Level::LOWEST`], only to refuse them. A failed handshake would not
/// identify the member, so its container traffic would continue without any new restriction.
fn levels() -> impl Iterator<Item = Level> {
    (1..=Level::CURRENT.0).rev().map(Level)
}

fn protocol(level: Level) -> Vec<u8> {
    format!("overlayd/{level}").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_levels_are_offered_first_and_the_unsupported_ones_last() {
        let offered = protocols().join(&b' ');
        assert!(offered.starts_with(b"overlayd/7 overlayd/6 overlayd/5 "));
        assert!(offered.ends_with(b" overlayd/1"));
    }
}
