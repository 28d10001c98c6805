//! Combines the diagnoses of a name that has IPv4 and IPv6 addresses.

use super::Diagnosis;
use crate::diagnostics::why::finding::{Finding, Stage};

/// A family that fails at once beside a working one is a warning, because most clients then try the
/// other. One that times out is a failure, because they hang.
pub(in crate::diagnostics::why) fn both_families(ipv4: Diagnosis, ipv6: Diagnosis) -> Diagnosis {
    let (mut shown, mut other, family) =
        if ipv6.works && !ipv4.works { (ipv6, ipv4, "IPv4") } else { (ipv4, ipv6, "IPv6") };
    if shown.stages.iter().any(Finding::has_failed) {
        return shown;
    }
    let (Some(last), Some(others)) = (shown.stages.last_mut(), other.stages.last()) else {
        return shown;
    };
    let both = format!("{}; over {family}, {}", last.message, others.message);
    match other.stages.iter().find(|finding| finding.has_failed()) {
        None => last.message = both,
        Some(cause) if other.falls_back => {
            let mut message = both;
            if cause.stage != Stage::Connection {
                message.push_str(&format!(": {}", cause.message));
            }
            let hint = cause.hint.as_deref().unwrap_or_default();
            *last = Stage::Connection
                .warn(message, format!("Clients that use only {family} fail. {hint}"));
        }
        Some(_) => {
            other.stages.last_mut().expect("it has a failed stage").message = both;
            return other;
        }
    }
    shown
}
