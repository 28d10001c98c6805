//! The build of overlayd under test, and the release that `integration/released.sh` builds.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

/// A released commit that hosts can upgrade from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// The previous release, 4d9c86c2 (0.5.0), with protocol level 6.
    Previous,
}

impl Release {
    /// The abbreviated commit.
    pub fn commit(self) -> &'static str {
        "4d9c86c2"
    }

    /// The version that it reports.
    pub fn version(self) -> &'static str {
        "0.5.0"
    }

    /// The highest protocol level that it supports.
    pub fn level(self) -> u64 {
        6
    }

    /// The path of its binary. `OVERLAYD_PREVIOUS_BIN` replaces it.
    ///
    /// # Errors
    /// It has not been built.
    pub fn binary(self) -> Result<PathBuf> {
        if let Some(path) = std::env::var_os("OVERLAYD_PREVIOUS_BIN") {
            return Ok(path.into());
        }
        let path = target_directory()?.join("released").join(format!("overlayd-{}", self.commit()));
        ensure!(path.is_file(), "not built: run integration/released.sh");
        Ok(path)
    }
}

/// The binary under test: `OVERLAYD_BIN`, else the one of this test's profile.
///
/// # Errors
/// The binary is not found.
pub fn binary() -> Result<PathBuf> {
    let path = match std::env::var_os("OVERLAYD_BIN") {
        Some(path) => PathBuf::from(path),
        None => profile_directory()?.join("overlayd"),
    };
    ensure!(
        path.is_file(),
        "no binary at {}: build it (cargo build -p overlayd) or set OVERLAYD_BIN",
        path.display()
    );
    Ok(path)
}

/// The client-only build, which is beside the binary under test.
///
/// # Errors
/// It has not been built.
pub fn client_binary() -> Result<PathBuf> {
    let path = binary()?.with_file_name("overlayd-client");
    ensure!(path.is_file(), "no binary at {}: run cargo build --workspace", path.display());
    Ok(path)
}

/// Cargo's target directory, where the scripts put releases and downloaded programs.
pub(crate) fn target_directory() -> Result<PathBuf> {
    Ok(profile_directory()?.parent().context("the profile has no target directory")?.to_owned())
}

/// Cargo puts a test into `PROFILE/build/PACKAGE/HASH/out`.
fn profile_directory() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    Ok(test.ancestors().nth(5).context("the test is not in a target directory")?.to_owned())
}
