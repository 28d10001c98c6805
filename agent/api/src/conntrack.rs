//! The thresholds at which `status`, `doctor` and `why` report a conntrack table.

/// How full a table is, in percent. A `max` of 0 means that the table is unlimited.
pub fn percent(count: u64, max: u64) -> u64 {
    count.saturating_mul(100).checked_div(max).unwrap_or(0)
}

/// Whether a table is full enough for a warning.
pub fn is_nearly_full(count: u64, max: u64) -> bool {
    percent(count, max) >= 90
}

/// Whether a table drops new connections. Entries expire all the time, so such a table is often
/// slightly below its limit.
pub fn is_full(count: u64, max: u64) -> bool {
    percent(count, max) >= 98
}
