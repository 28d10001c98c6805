//! A command that `overlayd run` has put on a network.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::process::{Job, output};

/// A command in a sandbox, with its endpoint; killed when dropped.
#[derive(Debug)]
pub struct Sandbox {
    job: Job,
    pid: u32,
    v4: String,
    v6: String,
    id: String,
}

impl Sandbox {
    pub(crate) fn new(job: Job, endpoint: &Value) -> Result<Self> {
        let ips: Vec<&str> =
            endpoint["ips"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let of_family = |six: bool| {
            ips.iter().find(|ip| ip.contains(':') == six).copied().unwrap_or_default().to_owned()
        };
        let pid = endpoint["pid"]
            .as_u64()
            .and_then(|pid| u32::try_from(pid).ok())
            .context("the endpoint has no pid")?;
        let id = endpoint["id"].as_str().context("the endpoint has no id")?.to_owned();
        Ok(Self { job, pid, v4: of_family(false), v6: of_family(true), id })
    }

    /// The endpoint's id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The endpoint's IPv4 address, or an empty string.
    pub fn v4(&self) -> &str {
        &self.v4
    }

    /// The endpoint's IPv6 address, or an empty string.
    pub fn v6(&self) -> &str {
        &self.v6
    }

    /// The pid of the sandboxed process, as recorded in the endpoint.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// The sandbox's `overlayd run` process.
    pub fn job(&mut self) -> &mut Job {
        &mut self.job
    }

    /// Consumes the sandbox and returns its job.
    pub fn into_job(self) -> Job {
        self.job
    }

    /// Builds another command that runs in this sandbox, with the sandbox's resolv.conf.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg("--target")
            .arg(self.pid.to_string())
            .args(["--net", "--mount", "--uts", "--"])
            .arg(program);
        command
    }

    /// Runs a command in the sandbox and returns its stdout.
    ///
    /// # Errors
    /// The command fails.
    pub fn exec(&self, words: &[&str]) -> Result<String> {
        let (program, args) = words.split_first().context("no command")?;
        output(self.command(program).args(args))
    }

    /// Pings an address or name three times.
    ///
    /// # Errors
    /// A ping gets no reply.
    pub fn ping(&self, target: &str) -> Result<()> {
        let text = self.exec(&["ping", "-n", "-c", "3", "-i", "0.05", "-W", "1", target])?;
        ensure!(text.contains(" 0% packet loss"), "{text}");
        Ok(())
    }

    /// Fetches a URL.
    ///
    /// # Errors
    /// The request fails, or takes more than two seconds.
    pub fn curl(&self, url: &str) -> Result<String> {
        self.exec(&["curl", "-sS", "-f", "-m", "2", url])
    }

    /// Resolves a name through libc, for IP version `4` or `6`.
    ///
    /// # Errors
    /// The name does not resolve.
    pub fn resolve(&self, name: &str, family: u8) -> Result<Vec<String>> {
        let text = self.exec(&["getent", &format!("ahostsv{family}"), name])?;
        let mut found: Vec<String> = text
            .lines()
            .filter_map(|line| line.split_whitespace().next())
            .map(str::to_owned)
            .collect();
        // For a name without AAAA records, libc returns IPv4-mapped addresses.
        found.retain(|address| !address.starts_with("::ffff:"));
        found.sort();
        found.dedup();
        ensure!(!found.is_empty(), "{name} has no address of family {family}");
        Ok(found)
    }
}
