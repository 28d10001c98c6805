//! The expected cluster state, and its comparison with the real one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use integration::{Host, eventually};
use serde_json::Value;

use super::world::{NETWORK, SERVICE, World};
use crate::faults::no_address_twice;

impl World<'_> {
    /// Checks that no two running endpoints share an address, even during a partition.
    pub(super) fn holds_no_address_twice(&mut self) -> Result<()> {
        let answers = |n: &usize| self.lab.host(*n).has_agent() && !self.paused.contains(n);
        for n in (1..=self.lab.hosts().len()).filter(answers) {
            let host = self.lab.host(n);
            let own = |one: &Value| one["node"] == host.name();
            // An agent may fail to respond right after an address change.
            let listed = host.list(&["endpoint", "ls"]).unwrap_or_default();
            for endpoint in listed.iter().filter(|one| own(one)) {
                let task = endpoint["name"].as_str().and_then(|name| self.tasks.get_mut(name));
                if let Some(task) = task.filter(|task| task.host == n) {
                    task.addresses = addresses(endpoint);
                }
            }
        }
        let mut holders = BTreeMap::new();
        for (n, probe) in self.probes.iter_mut().enumerate() {
            if !self.burnt.contains_key(&(n + 1)) && probe.job().is_running()? {
                holders.insert(probe.v4().to_owned(), format!("s{}", n + 1));
            }
        }
        for (name, task) in &mut self.tasks {
            if !task.job.is_running()? {
                continue;
            }
            for address in &task.addresses {
                if let Some(other) = holders.insert(address.clone(), name.clone()) {
                    bail!("{address} is held by {other} and {name}");
                }
            }
        }
        Ok(())
    }

    /// Retries [`is_as_it_should_be_now`](Self::is_as_it_should_be_now) until the cluster has
    /// converged.
    pub(super) fn is_as_it_should_be(&mut self) -> Result<()> {
        // A flapping host is in backoff for up to five minutes, which its peers report.
        for _ in 0..8 {
            let mut waits = false;
            let found = eventually("all is as it should be", Duration::from_secs(40), || {
                self.is_as_it_should_be_now()
                    .inspect_err(|e| waits |= e.to_string().contains("flapping"))
            });
            if found.is_ok() || !waits {
                return found;
            }
        }
        self.is_as_it_should_be_now()
    }

    /// Checks the cluster against the model. No host reports a problem, and each lists exactly the
    /// running endpoints. These resolve and are reachable from every host. The service's backends
    /// and the kernel state are correct, and removed hosts have left nothing behind.
    pub(super) fn is_as_it_should_be_now(&mut self) -> Result<()> {
        let mut wanted: BTreeSet<_> =
            (1..=self.probes.len()).map(|n| format!("s{n} on h{n}")).collect();
        let mut backends = BTreeSet::new();
        for (name, task) in &mut self.tasks {
            if task.job.is_running()? {
                let name = format!("{name} on h{}", task.host);
                backends.extend(task.is_backend.then(|| name.clone()));
                wanted.insert(name);
            }
        }
        let mut found = BTreeMap::new();
        for host in self.lab.hosts() {
            let problems = &host.json(&["status"])?["problems"];
            ensure!(problems.as_array().is_some_and(Vec::is_empty), "{}: {problems}", host.name());
            found = listed(host)?;
            let names: BTreeSet<_> = found.keys().cloned().collect();
            let differ: Vec<_> = names.symmetric_difference(&wanted).collect();
            ensure!(differ.is_empty(), "{} lists otherwise: {differ:?}", host.name());
            host.overlayd(&["verify"])?.ok().with_context(|| host.name().to_owned())?;
            let rings = host.list(&["ipam", "status"])?;
            let mut shares = rings.iter().flat_map(|ring| ring["shares"].as_array()).flatten();
            // A range that holds the service's VIP may remain.
            let is_left = |why: &str| !why.starts_with("the virtual addresses");
            let left = shares.find(|share| share["removed"].as_str().is_some_and(is_left));
            ensure!(left.is_none(), "something is left of a removed host: {left:?}");
        }
        no_address_twice(self.lab)?;
        let mut serving = BTreeSet::new();
        for (name, addresses) in &found {
            let short = name.split(' ').next().unwrap_or_default();
            let v4 = addresses.iter().find(|address| !address.contains(':'));
            let v4 = v4.context("an endpoint has no IPv4 address")?;
            serving.extend(backends.contains(name).then(|| v4.clone()));
            for (n, probe) in self.probes.iter().enumerate() {
                let resolved = probe.resolve(short, 4)?;
                ensure!(resolved == [v4.clone()], "on h{} {short} is {resolved:?}", n + 1);
                probe
                    .exec(&["ping", "-n", "-c", "1", "-W", "1", v4])
                    .with_context(|| format!("h{} to {name}", n + 1))?;
            }
        }
        for (n, probe) in self.probes.iter().enumerate() {
            let stale = self.ended.iter().find(|name| probe.resolve(&whole(name), 4).is_ok());
            ensure!(stale.is_none(), "on h{} {stale:?} still leads somewhere", n + 1);
        }
        self.has_the_backends(&serving)
    }

    /// Checks that every host's DNS records and kernel slots have exactly these IPv4 backends,
    /// without relying on the agent's API.
    pub(super) fn has_the_backends(&self, wanted: &BTreeSet<String>) -> Result<()> {
        for (n, probe) in self.probes.iter().enumerate() {
            let named = probe.resolve(&whole(&format!("tasks.{SERVICE}")), 4).unwrap_or_default();
            ensure!(named.iter().eq(wanted), "on h{} the backends are {named:?}", n + 1);
            let listed = probe.exec(&["nft", "--json", "list map inet overlayd vip_slot4"])?;
            let listed: Value = serde_json::from_str(&listed)?;
            let slots = listed["nftables"][1]["map"]["elem"].as_array().into_iter().flatten();
            let assigned: BTreeSet<_> = slots.filter_map(|slot| slot[1].as_str()).collect();
            ensure!(assigned.iter().eq(wanted), "on h{} the slots lead to {assigned:?}", n + 1);
        }
        Ok(())
    }
}

/// The fully qualified name, which is never forwarded upstream.
fn whole(name: &str) -> String {
    format!("{name}.{NETWORK}.overlay.internal.")
}

/// The endpoints that a host lists, with their addresses.
fn listed(host: &Host) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut found = BTreeMap::new();
    for endpoint in host.list(&["endpoint", "ls"])? {
        ensure!(endpoint["state"] == "up", "{}: {endpoint}", host.name());
        let text = |field: &str| endpoint[field].as_str().unwrap_or_default().to_owned();
        found.insert(format!("{} on {}", text("name"), text("node")), addresses(&endpoint));
    }
    Ok(found)
}

fn addresses(endpoint: &Value) -> BTreeSet<String> {
    let ips = endpoint["ips"].as_array().into_iter().flatten();
    ips.filter_map(Value::as_str).map(str::to_owned).collect()
}
