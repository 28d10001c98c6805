//! A QEMU guest with Debian's kernel, for features that the host kernel lacks.

use anyhow::{Result, ensure};

use crate::features::Feature;
use crate::lab::Lab;

impl Lab {
    /// Runs a scenario of the calling test program on Debian's kernel, which has `feature`.
    ///
    /// # Errors
    /// It fails there: says what it said.
    pub fn in_a_guest(&self, scenario: &str, feature: Feature) -> Result<()> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/guest.sh");
        let mut command = self.command(script);
        command.arg(std::env::current_exe()?).args([scenario, "--exact", "--nocapture"]);
        let output = command
            .env("OVERLAYD_TEST_EXPECT", feature.to_string())
            .env("OVERLAYD_TEST_SLOWNESS", "5")
            .output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success() && said.contains("1 passed"), "in the guest: {said}");
        Ok(())
    }
}
