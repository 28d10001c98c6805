//! Forms a lab's agents into a cluster.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::eventually::{eventually, with_margin};
use crate::lab::Lab;

impl Lab {
    /// The trusted ranges with which the hosts use plain VXLAN. Their addresses count as public.
    pub const TRUSTED: &str = "private,192.0.2.0/24,2001:db8::/64";

    /// Starts all agents and joins them: host 1 is the first manager, host 2 the second, the others
    /// are workers. Their paths are plain.
    ///
    /// # Errors
    /// A command fails, or the agents do not all see each other alive in time.
    pub fn form_cluster(&self) -> Result<()> {
        self.form_cluster_of(self.hosts().len())
    }

    /// As [`Lab::form_cluster`], of the first `count` hosts only.
    ///
    /// # Errors
    /// As [`Lab::form_cluster`].
    pub fn form_cluster_of(&self, count: usize) -> Result<()> {
        // The previous release trusts every address, and lacks the flag.
        let flags =
            if self.host(1).has_release() { &[][..] } else { &["--trusted", Self::TRUSTED] };
        self.form_cluster_with(count, flags)
    }

    /// As [`Lab::form_cluster_of`], with these flags for `init`. Without any, the paths are encrypted.
    ///
    /// # Errors
    /// As [`Lab::form_cluster`].
    pub fn form_cluster_with(&self, count: usize, flags: &[&str]) -> Result<()> {
        for host in &self.hosts()[..count] {
            host.start_agent(&[])?;
        }
        let first = self.host(1);
        let init = first.json(&[&["init"], flags].concat())?;
        let token = |field: &str| {
            init[field]
                .as_str()
                .map(str::to_owned)
                .with_context(|| format!("init answers no {field}"))
        };
        let (manager, worker) = (token("manager_token")?, token("worker_token")?);
        for (index, host) in self.hosts()[..count].iter().enumerate().skip(1) {
            let token = if index == 1 { &manager } else { &worker };
            host.overlayd(&["join", &first.address(), "--token", token])?.ok()?;
        }
        self.all_alive()
    }

    /// Waits until all running agents report each other as alive.
    ///
    /// # Errors
    /// The wait times out.
    pub fn all_alive(&self) -> Result<()> {
        let running: Vec<_> = self.hosts().iter().filter(|host| host.has_agent()).collect();
        for host in &running {
            eventually(
                &format!("{} sees all alive", host.name()),
                Duration::from_secs(20),
                || {
                    let nodes = host.list(&["node", "ls"])?;
                    for other in &running {
                        let seen = nodes.iter().find(|node| node["name"] == other.name());
                        let seen =
                            seen.with_context(|| format!("{} is not listed", other.name()))?;
                        ensure!(seen["state"] == "alive", "{seen}");
                    }
                    Ok(())
                },
            )?;
        }
        Ok(())
    }

    /// Waits until every running agent has the records that any host had at the call, and has
    /// programmed them in the kernel. While a host is down or cut off, this covers the records of
    /// the hosts that each agent can reach.
    ///
    /// # Errors
    /// The wait times out.
    pub fn converged(&self) -> Result<()> {
        let (running, stopped): (Vec<_>, Vec<_>) =
            self.hosts().iter().partition(|host| host.has_agent());
        // Each peer adds a comparison.
        let deadline = Duration::from_secs(20 + 2 * running.len() as u64);
        let timeout = format!("{}s", with_margin(deadline).as_secs());
        let mut wait = vec!["wait", "--converged", "--timeout", &timeout];
        if self.is_cut() || stopped.iter().any(|host| host.data_dir().exists()) {
            wait.push("--reachable");
        }
        // In a large cluster, `wait` trusts earlier comparisons, so only the writer of a record
        // notices that a peer lacks it. The first round therefore delivers the records.
        for args in [wait.clone(), [&wait[..], &["--in-sync"]].concat()] {
            let jobs = running.iter().map(|host| host.spawn(&args)).collect::<Result<Vec<_>>>()?;
            for (host, job) in running.iter().zip(jobs) {
                job.wait(2 * deadline)?.ok().with_context(|| {
                    let status = host.local_status().unwrap_or_default();
                    format!("{} has not converged: {}", host.name(), status["problems"])
                })?;
            }
        }
        Ok(())
    }
}
