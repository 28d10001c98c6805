//! Summarizes what the keeper cannot serve.

use std::collections::BTreeMap;
use std::time::Duration;

use api::error::Chain;
use tokio::time::Instant;

use super::{ClientError, ENCRYPTED, HUB};

/// The time since which each sandbox's namespace has been missing.
#[derive(Default)]
pub(super) struct FailureSummary(BTreeMap<String, Instant>);

impl FailureSummary {
    /// Describes the failures of a sync in one line. A missing namespace is left out at first,
    /// because a removal can delete it before the intent without it arrives.
    pub(super) fn update(
        &mut self,
        failures: &BTreeMap<String, ClientError>,
        now: Instant,
    ) -> Option<String> {
        self.0.retain(|sandbox, _| failures.contains_key(sandbox));
        let mut reported = failures.iter().filter(|(sandbox, error)| match error {
            ClientError::Namespace(_) => {
                let since = *self.0.entry((*sandbox).clone()).or_insert(now);
                now >= since + REPORT_MISSING_AFTER
            }
            _ => true,
        });
        let (sandbox, error) = reported.next()?;
        let more = match reported.count() {
            0 => String::new(),
            more => format!(" (and {more} more)"),
        };
        let what = match sandbox.as_str() {
            ENCRYPTED => "encrypted networks are down".to_owned(),
            HUB => "the link to the hub is down".to_owned(),
            sandbox => format!("cannot serve sandbox {sandbox}"),
        };
        Some(format!("{what}: {}{more}", Chain(error)))
    }
}

const REPORT_MISSING_AFTER: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use overlay::kernel::netns::NetnsError;

    use super::*;

    #[test]
    fn only_a_missing_namespace_is_reported_late() {
        let missing = || {
            let error = NetnsError::NotANamespace { path: "a".into() };
            BTreeMap::from([("a".to_owned(), ClientError::from(error))])
        };
        let mut summary = FailureSummary::default();
        let start = Instant::now();
        let mut both = missing();
        both.insert("b".into(), ClientError::Refused { reason: "no".into() });
        assert_eq!(
            summary.update(&both, start).as_deref(),
            Some("cannot serve sandbox b: the keeper rejected the request: no")
        );

        let later = start + REPORT_MISSING_AFTER;
        assert_eq!(
            summary.update(&both, later).as_deref(),
            Some("cannot serve sandbox a: a is not a network namespace (and 1 more)")
        );
        assert_eq!(summary.update(&BTreeMap::new(), later), None);
        assert_eq!(summary.update(&missing(), later), None, "it is missing again");
    }
}
