//! Power failures, shutdowns and boots of a host with Docker.

use std::fs;

use anyhow::Result;
use rustix::mount::{UnmountFlags, unmount};

use crate::docker::Engine;
use crate::host::Host;
use crate::lab::Lab;
use crate::process;
use crate::reaper::mounts_below;

impl Lab {
    /// Takes the link of an engine's host down, and then kills its agent, keeper, Docker daemon and
    /// containers. No peer gets a notice or a reset.
    ///
    /// # Errors
    /// The agent or the daemon is not running.
    pub fn power_off(&self, engine: &Engine<'_>) -> Result<()> {
        self.set_link(engine.host, "down")?;
        engine.host.kill_agent()?;
        engine.host.kill_keeper()?;
        let containers = engine.container_pids()?;
        engine.kill()?;
        containers.into_iter().try_for_each(|pid| process::kill(pid, || true))
    }

    /// Shuts an engine's host down in systemd's order, so that its peers see the containers exit.
    ///
    /// # Errors
    /// The agent or the daemon is not running, or does not exit cleanly.
    pub fn shut_down(&self, engine: &Engine<'_>) -> Result<()> {
        engine.stop()?;
        self.converged()?;
        engine.host.stop_agent()?;
        engine.host.kill_keeper()?;
        self.set_link(engine.host, "down")
    }

    /// Starts a host again, without its agent's kernel objects and its containers' namespaces.
    ///
    /// # Errors
    /// The agent or the daemon does not start.
    pub fn boot(&self, engine: &Engine<'_>) -> Result<()> {
        self.boot_without_docker(engine)?;
        engine.daemon()
    }

    /// The part of [`Lab::boot`] that precedes the start of the Docker daemon.
    ///
    /// # Errors
    /// The agent does not start.
    pub fn boot_without_docker(&self, engine: &Engine<'_>) -> Result<()> {
        engine.host.overlayd(&["teardown"])?.ok()?;
        for sandbox in mounts_below(engine.at("run/netns").as_ref()) {
            unmount(&sandbox, UnmountFlags::DETACH)?;
            fs::remove_file(sandbox)?;
        }
        self.set_link(engine.host, "up")?;
        engine.host.start_agent(&[])
    }

    /// Changes the fabric's end of the link, so that the host keeps its addresses and routes.
    fn set_link(&self, host: &Host, state: &str) -> Result<()> {
        self.fabric().ip(&["link", "set", host.name(), state]).map(drop)
    }
}
