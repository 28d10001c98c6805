//! The NIC of a machine that reboots.

use anyhow::Result;
use integration::{Host, Lab, Namespace};

use super::Machine;

/// A host's `eth0`. Each boot has a new network namespace, so no kernel state survives.
pub(crate) struct Nic<'a> {
    lab: &'a Lab,
    host: &'a Host,
    network: Namespace,
    resets: usize,
}

impl<'a> Nic<'a> {
    pub(crate) fn new(lab: &'a Lab, host: &'a Host) -> Self {
        Self { lab, host, network: host.namespace().clone(), resets: 0 }
    }

    /// Moves the NIC to a new namespace, where it is down until the next boot.
    pub(crate) fn unplug(&mut self) -> Result<()> {
        self.resets += 1;
        let next = self.lab.namespace(&format!("{}r{}", self.host.name(), self.resets))?;
        self.network.ip(&["link", "set", "eth0", "netns", &next.path().to_string_lossy()])?;
        self.network = next;
        Ok(())
    }

    /// Configures the NIC, and boots the host's machine with it.
    pub(crate) fn boot(&self) -> Result<Machine<'a>> {
        let address = format!("{}/24", self.host.address());
        self.network.ip(&["addr", "replace", &address, "dev", "eth0"])?;
        self.network.ip(&["link", "set", "eth0", "up"])?;
        self.network.ip(&["route", "replace", "default", "via", self.lab.router()])?;
        Machine::boot_in(self.lab, self.host, &self.network)
    }
}
