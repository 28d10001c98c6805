//! The path between two hosts. The lab's addresses count as public, so it is encrypted unless the
//! cluster trusts them, as that of `Lab::form_cluster` does.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, eventually};

#[derive(Clone, Copy)]
pub(crate) enum Underlay {
    Plain,
    Encrypted,
}

impl Underlay {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Encrypted => "encrypted",
        }
    }

    /// The flags for `init` that give all pairs of hosts this path.
    pub(crate) fn init_flags(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &["--trusted", Lab::TRUSTED],
            Self::Encrypted => &[],
        }
    }

    /// Waits until `host` reports this path to each of `peers`.
    pub(crate) fn expect(self, host: &Host, peers: &[Host]) -> Result<()> {
        eventually(&format!("{} has {} paths", host.name(), self.name()), TIMEOUT, || {
            let paths = host.local_status()?["paths"].take();
            let listed = paths[self.name()].as_array().map_or(&[][..], Vec::as_slice);
            ensure!(peers.iter().all(|peer| listed.contains(&peer.name().into())), "{paths}");
            Ok(())
        })
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);
