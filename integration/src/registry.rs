//! An image registry with one tag, which each host reaches on its own loopback address.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::docker::make_root;
use crate::host::Host;
use crate::lab::Lab;
use crate::process::{Job, output};

/// The content of a registry. Needs `python3`.
#[derive(Debug)]
pub struct Registry<'a> {
    lab: &'a Lab,
    directory: PathBuf,
}

impl<'a> Registry<'a> {
    /// The name of the image. Docker needs no TLS for a loopback address.
    pub const IMAGE: &'static str = "127.0.0.1:5000/app:latest";

    /// Creates an empty registry, whose images have the files of the test image.
    ///
    /// # Errors
    /// A write fails.
    pub fn new(lab: &'a Lab) -> Result<Self> {
        let directory = lab.directory().join("registry");
        make_root(lab.host(1), &directory.join("root"))?;
        output(lab.command("tar").current_dir(&directory).args([
            "-cf",
            "layer.tar",
            "-C",
            "root",
            ".",
        ]))?;
        Ok(Self { lab, directory })
    }

    /// Makes the registry reachable for a host, until the job is dropped.
    ///
    /// # Errors
    /// The server does not start.
    pub fn serve(&self, host: &Host) -> Result<Job> {
        let mut command = host.command("python3");
        command.args(["-c", PROGRAM, "serve"]).arg(&self.directory);
        let mut job = host.spawn_command(command)?;
        job.until("a listening registry", TIMEOUT, |log| log.find("listening"))?;
        Ok(job)
    }

    /// Moves the tag to an image with the variable `VERSION`, and returns its digest. Several
    /// architectures make a multi-platform image.
    ///
    /// # Errors
    /// A write fails.
    pub fn publish(&self, version: &str, architectures: &[&str]) -> Result<String> {
        let mut command = self.lab.command("python3");
        command.args(["-c", PROGRAM, "publish"]).arg(&self.directory);
        Ok(output(command.arg(version).args(architectures))?.trim().to_owned())
    }

    /// Deletes a manifest, as registries do with untagged ones.
    ///
    /// # Errors
    /// The manifest does not exist.
    pub fn delete(&self, digest: &str) -> Result<()> {
        Ok(fs::remove_file(self.directory.join("manifests").join(digest))?)
    }

    /// Refuses all further requests that lack `auth`, which is `USER:PASSWORD` in Base64.
    ///
    /// # Errors
    /// A write fails.
    pub fn require_login(&self, auth: &str) -> Result<()> {
        Ok(fs::write(self.directory.join("login"), format!("Basic {auth}"))?)
    }

    /// Leaves all further requests for manifests without a response.
    ///
    /// # Errors
    /// A write fails.
    pub fn stall(&self) -> Result<()> {
        Ok(fs::write(self.directory.join("stalled"), "")?)
    }
}

const PROGRAM: &str = include_str!("programs/registry.py");
const TIMEOUT: Duration = Duration::from_secs(30);
