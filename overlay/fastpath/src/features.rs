//! The optional kernel features that the programs use.

use aya::util::KernelVersion;
use fastpath_core::tables::{Flag, KernelFeatures};

/// Limits the programs to the features of a Linux version, such as `6.12.0`, for tests and
/// benchmarks.
const ASSUMED_VERSION: &str = "OVERLAYD_TEST_KERNEL";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Features {
    decapsulates_gso: bool,
    counts_peer_redirects: bool,
}

impl Features {
    /// `decapsulates_gso` is the result of the `probe` program.
    pub(crate) fn detect(decapsulates_gso: bool) -> Self {
        let assumed = std::env::var(ASSUMED_VERSION).ok().and_then(|text| parse(&text));
        Self {
            decapsulates_gso: decapsulates_gso
                && assumed.is_none_or(|version| version >= KernelVersion::new(7, 3, 0)),
            counts_peer_redirects: assumed
                .or(KernelVersion::current().ok())
                .is_some_and(counts_peer_redirects),
        }
    }

    pub(crate) fn for_programs(self) -> KernelFeatures {
        KernelFeatures {
            decapsulates_gso: Flag::new(self.decapsulates_gso),
            counts_peer_redirects: Flag::new(self.counts_peer_redirects),
        }
    }

    /// What each missing feature costs.
    pub(crate) fn limits(self) -> Vec<String> {
        let limits = [
            (
                self.decapsulates_gso,
                "bulk TCP from other hosts passes the host's UDP stack (faster from Linux 7.3)",
            ),
            (
                self.counts_peer_redirects,
                "packets pass an extra queue, so that containers' receive counters include them (faster from Linux 6.1.120 and 6.7)",
            ),
        ];
        limits.into_iter().filter(|(has, _)| !has).map(|(_, limit)| limit.into()).collect()
    }
}

/// The fix cannot be probed. A vendor's backport goes unnoticed, which costs only speed.
fn counts_peer_redirects(version: KernelVersion) -> bool {
    let linux6 = |minor, patch| KernelVersion::new(6, minor, patch);
    version >= linux6(7, 0) || (linux6(1, 120)..linux6(2, 0)).contains(&version)
}

fn parse(version: &str) -> Option<KernelVersion> {
    let (major, rest) = version.split_once('.')?;
    let (minor, patch) = rest.split_once('.')?;
    Some(KernelVersion::new(major.parse().ok()?, minor.parse().ok()?, patch.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receive_counters_are_trusted_only_on_fixed_kernels() {
        let counts = |version| counts_peer_redirects(parse(version).expect("a version"));
        assert_eq!(["5.14.0", "6.1.119", "6.2.16"].map(counts), [false; 3]);
        assert_eq!(["6.1.120", "6.8.0", "7.0.0"].map(counts), [true; 3]);
    }
}
