//! Who this node is to its peers.

use std::sync::Arc;

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::x25519::PublicKey;

use crate::command::Own;

/// This node's side, with what follows from its key.
pub(crate) struct Identity {
    pub(crate) own: Own,
    pub(crate) public: PublicKey,
    pub(crate) limiter: Arc<RateLimiter>,
}

impl Identity {
    pub(crate) fn new(own: Own) -> Self {
        let public = PublicKey::from(&own.secret);
        Self { limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES)), public, own }
    }
}

/// Handshakes a second from which on whoever begins one has to show that he hears the answer. Each is counted twice.
const HANDSHAKES: u64 = 200;
