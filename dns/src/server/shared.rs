//! The domain's state, which all host DNS servers of a process share.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::change::ZonesChange;
use crate::key::TransferKey;
use crate::zone::Zones;

/// The domain's settings, apart from its records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainSettings {
    /// The networks' subnets, which have reverse zones.
    pub subnets: BTreeSet<IpNet>,
    /// The TSIG keys that authorize zone transfers.
    pub keys: Vec<TransferKey>,
}

/// The domain that hosts are answered from. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SharedDomain {
    state: Arc<Mutex<State>>,
    pub(super) serial: watch::Sender<u32>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) zones: Zones,
    pub(super) settings: DomainSettings,
    pub(super) serial: u32,
}

impl SharedDomain {
    /// Applies a change and increases the serial number.
    pub fn apply(&self, change: ZonesChange, settings: Option<DomainSettings>) {
        let mut state = self.lock();
        change.apply(&mut state.zones);
        state.settings = settings.unwrap_or_else(|| std::mem::take(&mut state.settings));
        // The serial is the time in tenths of a second, so that it keeps increasing across
        // restarts. This assumes fewer than ten changes per second on average.
        let now = (since_1970().as_millis() / 100) as u32;
        let is_later = now.wrapping_sub(state.serial) as i32 > 0;
        state.serial = if is_later { now } else { state.serial.wrapping_add(1) };
        self.serial.send_replace(state.serial);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn since_1970() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
