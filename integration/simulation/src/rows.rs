//! The rows of the table of simulated results. They share one cluster, because starting it costs as
//! much as a row.

mod addresses;
mod crashes;
mod failures;
mod records;

use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};

use crate::invariants::Violation;
use crate::settings::{Bug, Settings};
use crate::world::World;

/// The parameters of all rows.
#[derive(Parser, Clone, Debug)]
pub struct Options {
    /// Number of nodes
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(4..=20_000))]
    pub nodes: u16,
    /// Seed; the same options give the same results
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Row "record": number of records
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..=10_000))]
    pub records: u16,
    /// Row "load": seconds of writing
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=300))]
    pub load_seconds: u16,
    /// Row "crash": number of crashes
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..))]
    pub crashes: u16,
    /// Row "verdicts": nodes times hours
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    pub node_hours: u16,
    /// Row "partition": the length of each partition, in seconds
    #[arg(long, default_value = "1,10", value_delimiter = ',')]
    pub partitions: Vec<u16>,
    /// Row "addresses": least number of allocations
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u32).range(1..))]
    pub allocations: u32,
    /// Row "addresses": number of nodes, each of which adds to the cost of every allocation
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(4..=1000))]
    pub allocators: u16,
    /// Factor on all processor and disk times
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=1000))]
    pub slowdown: u32,
    /// Plant a bug in the simulated driver
    #[arg(long, value_enum)]
    pub bug: Option<Bug>,
}

/// A measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Row {
    /// Bytes that an idle node sends
    Idle,
    /// Time until a single record has reached every node
    Record,
    /// The same at 200 records per second
    Load,
    /// Down verdicts on running nodes at 10 % loss
    Verdicts,
    /// Time until all nodes agree after a partition
    Partition,
    /// Time until every node knows of a crash, and until the host's DNS records are gone
    Crash,
    /// Addresses held twice, under random faults
    Addresses,
}

/// Measures rows one after another.
pub struct Table {
    options: Options,
    /// The cluster that the next row reuses. `None` at the start, and after a row that failed or
    /// crashed hosts.
    world: Option<World>,
    clusters: u64,
}

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// What is measured.
    pub measure: String,
    /// The result.
    pub result: String,
    /// The size of the run.
    pub sample: String,
}

impl Table {
    /// Creates the table. The cluster starts when a row first needs it.
    pub fn new(options: Options) -> Self {
        Self { options, world: None, clusters: 0 }
    }

    /// Runs one row.
    ///
    /// # Errors
    /// An invariant is violated.
    pub fn measure(&mut self, row: Row) -> Result<Vec<Line>, Violation> {
        let measure = match row {
            Row::Idle => records::idle_traffic,
            Row::Record => records::single,
            Row::Load => records::under_load,
            Row::Verdicts => failures::false_verdicts,
            Row::Partition => failures::partitions,
            Row::Crash => return crashes::crashes(self),
            Row::Addresses => return addresses::allocations(&self.options),
        };
        let mut world = self.take_world()?;
        let lines = measure(&mut world, &self.options)?;
        self.world = Some(world);
        Ok(lines)
    }

    /// A converged cluster with 1 % loss, whose nodes have their usual connections.
    fn take_world(&mut self) -> Result<World, Violation> {
        let mut world = match self.world.take() {
            Some(world) => world,
            None => {
                let Options { seed, nodes, slowdown, bug, .. } = self.options;
                let settings = Settings::new(seed.wrapping_add(self.clusters), nodes.into());
                self.clusters += 1;
                let mut world = World::new(Settings {
                    loss: LOSS,
                    probers: PROBERS,
                    slowdown,
                    bug,
                    ..settings
                });
                world.run(WARM_UP)?;
                world
            }
        };
        world.observations.clear();
        Ok(world)
    }
}

impl Line {
    fn new(measure: impl Into<String>, result: String, sample: String) -> Self {
        Self { measure: measure.into(), result, sample }
    }
}

/// The median and p99, by nearest rank. A sample of less than 100 has no p99, so its maximum is
/// shown.
fn percentiles(mut times: Vec<Duration>) -> String {
    times.sort();
    let at = |percent: usize| show(times[(times.len() * percent).div_ceil(100) - 1]);
    match times.len() {
        ..100 => format!("p50 {}, max {}", at(50), at(100)),
        _ => format!("p50 {}, p99 {}, max {}", at(50), at(99), at(100)),
    }
}

fn show(time: Duration) -> String {
    match time.as_millis() {
        ms @ ..1000 => format!("{ms} ms"),
        _ => format!("{:.1} s", time.as_secs_f64()),
    }
}

const LOSS: f64 = 0.01;
/// The warm-up is long enough for a node to contact each of its gossip partners.
const WARM_UP: Duration = Duration::from_secs(15);
/// A row fails if the cluster takes longer than this for one step.
const LIMIT: Duration = Duration::from_secs(120);
/// At most this many hosts run the reachability tracker, whose memory grows with the cluster.
const PROBERS: usize = 25;
