//! Fault injection on a host: clock steps and a full disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::host::Host;

impl Host {
    /// Offsets the agent's wall clock by `hours`. A running agent is affected only if it was
    /// started after an earlier call.
    ///
    /// # Errors
    /// The offset file cannot be written.
    pub fn set_clock(&self, hours: i32) -> Result<()> {
        let (path, next) = (self.clock(), self.clock().with_extension("next"));
        fs::write(&next, format!("{hours:+}h\n"))?;
        fs::rename(next, path).map_err(Into::into)
    }

    /// Mounts a small filesystem for the agent's data. Call this before the agent has any data.
    ///
    /// # Errors
    /// The mount fails.
    pub fn give_disk(&self) -> Result<()> {
        let path = self.data_dir();
        fs::create_dir(&path)?;
        let options = format!("size={DISK_MIB}m,mode=700");
        let mount = ["mount", "-t", "tmpfs", "-o", &options, "ovt-disk"];
        self.exec(&[&mount[..], &[&path.to_string_lossy()]].concat()).map(drop)
    }

    /// Fills the agent's data filesystem.
    ///
    /// # Errors
    /// A write fails for a reason other than lack of space.
    pub fn fill_disk(&self) -> Result<()> {
        let mut filler = fs::File::options().append(true).create(true).open(self.rest())?;
        match io::copy(&mut io::repeat(0), &mut filler) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// As [`Host::fill_disk`], and also takes the space that the agent keeps for its local state.
    ///
    /// # Errors
    /// The agent has no reserve, or a write fails for a reason other than lack of space.
    pub fn fill_disk_and_reserve(&self) -> Result<()> {
        fs::remove_file(self.data_dir().join("reserve"))?;
        self.fill_disk()
    }

    /// Frees the space that `fill_disk` used.
    ///
    /// # Errors
    /// The filler file cannot be removed.
    pub fn free_disk(&self) -> Result<()> {
        match fs::remove_file(self.rest()) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The libfaketime variables that apply the clock offset, if one is set.
    pub(crate) fn clock_variables(&self) -> Result<Vec<(&'static str, PathBuf)>> {
        if !self.clock().exists() {
            return Ok(Vec::new());
        }
        let library = fs::read_dir("/usr/lib")?
            .filter_map(|entry| Some(entry.ok()?.path().join("faketime/libfaketimeMT.so.1")))
            .find(|path| path.exists());
        let switches = ["FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT", "FAKETIME_CACHE_DURATION"];
        let switches = switches.map(|name| (name, Path::new("1").to_owned()));
        let files = [
            ("LD_PRELOAD", library.context("libfaketime is not installed")?),
            ("FAKETIME_TIMESTAMP_FILE", self.clock()),
        ];
        Ok(switches.into_iter().chain(files).collect())
    }

    fn clock(&self) -> PathBuf {
        self.home().join("clock")
    }

    fn rest(&self) -> PathBuf {
        self.data_dir().join("rest")
    }
}

/// The size of the data filesystem: large enough for an agent, and quick to fill.
const DISK_MIB: usize = 24;
