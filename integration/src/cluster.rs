//! Forms a lab's agents into a cluster.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::eventually;
use crate::lab::Lab;

impl Lab {
    /// Starts all agents and joins them: host 1 is the first manager, host 2 the second, the others
    /// are workers.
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
        for host in &self.hosts()[..count] {
            host.start_agent(&[])?;
        }
        let first = self.host(1);
        let init = first.json(&["init"])?;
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

    /// Waits until every running agent has the same records as its reachable peers, and its data
    /// plane is in sync.
    ///
    /// # Errors
    /// The wait times out.
    pub fn converged(&self) -> Result<()> {
        for host in self.hosts().iter().filter(|host| host.has_agent()) {
            eventually(&format!("{} has converged", host.name()), Duration::from_secs(20), || {
                let status = host.local_status()?;
                let none =
                    |field: &str| status["converged"][field].as_array().is_some_and(Vec::is_empty);
                ensure!(none("differing"), "{}", status["converged"]);
                ensure!(
                    status["data_plane"]["in_sync"] == Value::Bool(true),
                    "{}",
                    status["data_plane"]
                );
                Ok(())
            })?;
        }
        Ok(())
    }
}
