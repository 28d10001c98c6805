//! The local key pair and its handshake rate limiter.

use std::sync::Arc;

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::x25519::PublicKey;

use crate::command::LocalConfig;

/// The local configuration, and the values derived from its private key.
pub(crate) struct Identity {
    pub(crate) own: LocalConfig,
    pub(crate) public: PublicKey,
    pub(crate) limiter: Arc<RateLimiter>,
}

impl Identity {
    pub(crate) fn new(own: LocalConfig) -> Self {
        let public = PublicKey::from(&own.secret);
        Self { limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES)), public, own }
    }
}

/// The handshake rate, per second, above which initiators must answer a cookie challenge. Each
/// handshake message counts twice, because both the worker and the tunnel check it.
const HANDSHAKES: u64 = 200;
