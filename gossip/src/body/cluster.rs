//! The encoding of the two cluster-wide singletons: the settings and the protocol level.

use super::codec::body;
use super::{Body, Kind};
use crate::extension::extension;
use crate::level::{ClusterLevel, Level};
use crate::settings::Settings;

extension!(
    Settings,
    positional: [encrypted as plain],
    // `trusted` needs no level, so that one write can set it and raise the level at which it applies.
    tagged: [
        2 => workers_may.discovery since Level::STACKS,
        4 => hub since Level::HISTORY,
        6 => trusted since Level::FIRST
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

    fn level(&self) -> Level {
        if self.encrypted { Level::ENCRYPTION } else { Level::FIRST }
    }
}

body!(ClusterLevel, ClusterLevel, |_this| Vec::new());
