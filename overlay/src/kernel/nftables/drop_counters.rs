//! Reads the named counters of dropped packets.

use std::collections::BTreeMap;

use crate::kernel::Kernel;
use crate::kernel::error::ObserveError;
use crate::kernel::netns::NetnsError;
use crate::state::NetnsKey;

/// Packets dropped since the rules were written, by namespace and reason: the names of the
/// counters, such as `not_a_member`, `foreign_mac` or `arp_sender`.
pub type Drops = BTreeMap<(NetnsKey, String), u64>;

impl Kernel {
    /// Reads the drop counters of the host, the networks and the WireGuard namespace.
    ///
    /// # Errors
    ///
    /// If tables cannot be listed.
    pub async fn drops(&self) -> Result<Drops, ObserveError> {
        let mut keys = vec![NetnsKey::Host];
        keys.extend(self.mounts().list().map_err(ObserveError::List)?);
        let mut drops = Drops::new();
        for key in keys.into_iter().filter(|key| !matches!(key, NetnsKey::Sandbox(_))) {
            let name = key.to_string();
            let ns = match self.open(&key) {
                Ok(ns) => ns,
                Err(NetnsError::NotANamespace { .. }) => continue,
                Err(source) => return Err(ObserveError::Open { ns: name, source }),
            };
            let enter = |source| ObserveError::Enter { ns: name.clone(), source };
            let mut writer = self.inner.writers.take(&key, &ns).await.map_err(enter)?;
            let counters = writer.counters();
            self.inner.writers.give_back(key.clone(), writer);
            let counters = counters.map_err(|source| ObserveError::Netlink {
                ns: name.clone(),
                what: "the drop counters",
                source,
            })?;
            for (reason, packets) in counters {
                *drops.entry((key.clone(), reason)).or_default() += packets;
            }
        }
        Ok(drops)
    }
}
