//! A QEMU guest with Debian's kernel, for features that the host kernel lacks.

use anyhow::{Result, ensure};

use crate::fabric::configure_nic;
use crate::features::Feature;
use crate::lab::Lab;
use crate::process::run;
use crate::release::binary;

impl Lab {
    /// Runs scenarios of the calling test program in one boot of Debian's kernel. Each scenario's
    /// name is paired with the feature that it needs in the guest.
    ///
    /// If a scenario needs `Feature::Virtio`, the guest's NICs join this lab's fabric. This lab
    /// must then have no hosts.
    ///
    /// # Errors
    /// A scenario fails or does not run. The error has the guest's output.
    pub fn in_a_guest(&self, scenarios: &[(&str, Feature)]) -> Result<()> {
        self.run_guest(&[], scenarios)
    }

    /// As [`Self::in_a_guest`], but the guest's clock counts instructions. That takes about twice as
    /// long, and the agents' timeouts then do not depend on this machine's speed.
    ///
    /// # Errors
    /// A scenario fails or does not run.
    pub fn in_a_guest_with_icount(&self, scenarios: &[(&str, Feature)]) -> Result<()> {
        self.run_guest(&["--icount"], scenarios)
    }

    fn run_guest(&self, flags: &[&str], scenarios: &[(&str, Feature)]) -> Result<()> {
        let mut command = self.command(concat!(env!("CARGO_MANIFEST_DIR"), "/guest.sh"));
        command.args(flags);
        if scenarios.iter().any(|(_, feature)| *feature == Feature::Virtio) {
            command.arg("--bridge").arg(self.fabric().path());
        }
        // The test program takes one name at a time.
        command.args(["sh", "-ec", r#"for name; do "$0" "$name" --exact --nocapture; done"#]);
        command.arg(std::env::current_exe()?).args(scenarios.iter().map(|(name, _)| name));
        let features: Vec<_> = scenarios.iter().map(|(_, feature)| feature.to_string()).collect();
        let output = command
            .env("OVERLAYD_BIN", binary()?.canonicalize()?)
            .env("OVERLAYD_TEST_FULL", "1")
            .env("OVERLAYD_TEST_EXPECT", features.join(","))
            .env("OVERLAYD_TEST_SLOWNESS", "5")
            .output()?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|s| String::from_utf8_lossy(s));
        let passed = stdout.matches("1 passed").count() == scenarios.len();
        ensure!(output.status.success() && passed, "in the guest: {stdout}{stderr}");
        Ok(())
    }

    /// In the guest, replaces the link of host `n` with the virtio NIC of that number. The host
    /// keeps its addresses.
    ///
    /// # Errors
    /// There is no such NIC.
    pub fn use_virtio_nic(&self, n: usize) -> Result<()> {
        let (netns, nic) = (self.host(n).namespace(), format!("ovt-nic{n}"));
        netns.ip(&["link", "del", "eth0"])?;
        run("ip", ["link", "set", &nic, "netns", &netns.path().to_string_lossy(), "name", "eth0"])?;
        configure_nic(netns, n)
    }
}
