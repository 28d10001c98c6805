//! Docker Compose 2, which `integration/compose.sh` downloads.

use std::path::PathBuf;

use anyhow::Result;

use crate::lab::Lab;
use crate::process::output;
use crate::release::target_directory;

/// The script that runs Compose 2.
pub const COMPOSE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/compose.sh");

/// Downloads Compose 2 in advance, because lab hosts have no internet access.
///
/// # Errors
/// The download fails.
pub fn fetch_compose(lab: &Lab) -> Result<()> {
    output(lab.command(COMPOSE).arg("version")).map(drop)
}

/// The binary behind `docker compose`: `OVERLAYD_COMPOSE_BINARY`, or else the downloaded one.
///
/// # Errors
/// The test is not in a target directory.
pub fn plugin() -> Result<PathBuf> {
    let downloaded =
        target_directory()?.join("compose/trixie/usr/libexec/docker/cli-plugins/docker-compose");
    Ok(std::env::var_os("OVERLAYD_COMPOSE_BINARY").map_or(downloaded, PathBuf::from))
}
