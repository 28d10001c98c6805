//! The wall clock. The pure core takes the time as an argument, so only the driver and its callers
//! read it.

use std::time::{SystemTime, UNIX_EPOCH};

/// The wall-clock time in Unix milliseconds, or 0 if the clock is set before 1970.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
