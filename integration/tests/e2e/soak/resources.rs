//! Each host's resource use after each step, and the check that it levels off.
//!
//! Use varies with the placement of containers. A resource therefore leaks only if its median in the
//! last third of the run exceeds its peak in the first two thirds by more than its tolerance.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::cluster::{Cluster, HOSTS};

/// The samples by resource and host.
#[derive(Default)]
pub(super) struct Resources(BTreeMap<String, Series>);

impl Resources {
    pub(super) fn sample(&mut self, cluster: &Cluster<'_>) -> Result<()> {
        for host in HOSTS {
            for line in cluster.sh(host, include_str!("measure.sh"))?.lines() {
                let [name, tolerance, value] = line.split_whitespace().collect::<Vec<_>>()[..]
                else {
                    bail!("cannot measure on h{host}: {line}");
                };
                self.add(name, host, tolerance.parse()?, value.parse()?);
            }
            let nodes: Vec<Value> =
                serde_json::from_str(&cluster.sh(host, "overlayd node ls --json")?)?;
            for (name, field, tolerance) in
                [("records", "records", 4), ("records_bytes", "bytes", 4096)]
            {
                let sum: Option<u64> =
                    nodes.iter().map(|node| node["written"][field].as_u64()).sum();
                self.add(name, host, tolerance, sum.context("node ls has no record sizes")?);
            }
        }
        Ok(())
    }

    pub(super) fn level_off(&self) -> Result<()> {
        let mut leaks = Vec::new();
        for (name, series) in &self.0 {
            if series.leaks() == Some(true) {
                leaks.push(format!("{name}: {:?}", series.samples));
            }
        }
        ensure!(leaks.is_empty(), "resource use does not level off:\n{}", leaks.join("\n"));
        Ok(())
    }

    fn add(&mut self, name: &str, host: usize, tolerance: u64, value: u64) {
        let series = self.0.entry(format!("{name} h{host}"));
        series.or_insert(Series { tolerance, samples: Vec::new() }).samples.push(value);
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:30}", "resource")?;
        for title in ["first", "early peak", "late median", "last", "tolerance"] {
            write!(f, "{title:>12}")?;
        }
        writeln!(f)?;
        for (name, series) in &self.0 {
            write!(f, "{name:30}")?;
            let count = series.samples.len();
            for value in [
                series.samples[0],
                series.early_peak(),
                series.late_median(),
                series.samples[count - 1],
                series.tolerance,
            ] {
                write!(f, "{value:12}")?;
            }
            match series.leaks() {
                Some(true) => writeln!(f, "  GROWS")?,
                Some(false) => writeln!(f, "  level")?,
                None => writeln!(f, "  not judged: {count} of {MIN_SAMPLES} samples")?,
            }
        }
        Ok(())
    }
}

struct Series {
    tolerance: u64,
    /// Never empty.
    samples: Vec<u64>,
}

impl Series {
    /// `None` if the run is too short to tell a leak from the warm-up.
    fn leaks(&self) -> Option<bool> {
        (self.samples.len() >= MIN_SAMPLES)
            .then(|| self.late_median() > self.early_peak() + self.tolerance)
    }

    fn early_peak(&self) -> u64 {
        self.samples[..self.late_start()].iter().copied().max().unwrap_or_default()
    }

    fn late_median(&self) -> u64 {
        let mut late = self.samples[self.late_start()..].to_vec();
        late.sort_unstable();
        late[late.len() / 2]
    }

    fn late_start(&self) -> usize {
        self.samples.len() * 2 / 3
    }
}

pub(super) fn test_leak_check() -> Result<()> {
    let check = |descriptors: fn(u64) -> u64| {
        let mut resources = Resources::default();
        (0..30).for_each(|step| resources.add("descriptors", 1, 3, descriptors(step)));
        resources.level_off()
    };
    ensure!(check(|step| 100 + step).is_err(), "a steady leak passes");
    check(|step| 10 * step.min(15)).context("a warm-up")?;
    check(|step| 10 * (step % 7)).context("a cycle")?;
    check(|step| if step == 29 { 500 } else { 100 }).context("a spike")
}

/// Three rounds.
const MIN_SAMPLES: usize = 30;
