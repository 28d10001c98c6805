//! Released builds of overlayd, for upgrade tests. `integration/released.sh` builds them.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

/// A released commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// The first release, c01ca53.
    First,
    /// The second release, 109a418: the last one with protocol level 2.
    Second,
    /// The previous release, 6f949a0a (0.2.0), with protocol level 3.
    Previous,
}

impl Release {
    /// The abbreviated commit.
    pub fn commit(self) -> &'static str {
        match self {
            Self::First => "c01ca53",
            Self::Second => "109a418",
            Self::Previous => "6f949a0a",
        }
    }

    /// The path of its binary.
    ///
    /// # Errors
    /// It has not been built.
    pub fn binary(self) -> Result<PathBuf> {
        let path = target_directory()?.join("released").join(format!("overlayd-{}", self.commit()));
        ensure!(path.is_file(), "not built: run integration/released.sh {}", self.commit());
        Ok(path)
    }
}

/// Cargo's target directory, where the scripts put releases and downloaded programs.
pub(crate) fn target_directory() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    Ok(test.ancestors().nth(3).context("the test is not in a target directory")?.to_owned())
}
