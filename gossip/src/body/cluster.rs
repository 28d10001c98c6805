//! The encoding of the cluster-wide singletons: the settings, the protocol level and the trusted ranges.

use super::codec::body;
use super::{Body, Kind};
use crate::extension::extension;
use crate::level::{ClusterLevel, Level};
use crate::record::Draft;
use crate::settings::Settings;
use crate::trusted::{TrustSetting, TrustedRanges};

extension!(
    Settings,
    positional: [encrypted as plain],
    tagged: [
        2 => workers_may.discovery,
        4 => hub,
        6 => second_hub since Level::PATHS,
        8 => pool since Level::PATHS
    ]
);

impl Body for Settings {
    const KIND: Kind = Kind::Settings;

    fn key(&self) -> Vec<u8> {
        Vec::new()
    }

    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }
}

body!(ClusterLevel, ClusterLevel, |_this| Vec::new());

// It needs no level, so that one write can set it and raise the level at which it applies.
body!(
    TrustSetting,
    TrustSetting,
    |_this| Vec::new(),
    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }
);

impl TrustSetting {
    /// The record that replaces the ranges, unless they are the same.
    pub fn change_to(&self, ranges: TrustedRanges) -> Option<Draft> {
        (ranges != self.ranges).then(|| Self { revision: self.revision + 1, ranges }.draft())
    }
}
