//! Measures how fast records propagate, and the traffic of an idle cluster.

use std::collections::HashMap;
use std::time::Duration;

use gossip::{Body, EndpointId};
use rand::RngExt;

use super::{LIMIT, Line, Options, PROBERS, percentiles};
use crate::cluster::{endpoint, fixed_address};
use crate::invariants::Violation;
use crate::network::HostId;
use crate::queue::Time;
use crate::world::{Change, World};

pub(super) fn single(world: &mut World, options: &Options) -> Result<Vec<Line>, Violation> {
    let times = spread(world, options.records.into(), Duration::from_millis(100))?;
    let sample = format!("{} records, 10 a second", times.len());
    Ok(vec![Line::new("A record reaches every node", percentiles(times), sample)])
}

pub(super) fn under_load(world: &mut World, options: &Options) -> Result<Vec<Line>, Violation> {
    let seconds = usize::from(options.load_seconds);
    let times = spread(world, 200 * seconds, Duration::from_millis(5))?;
    let sample = format!("{} records in {seconds} s", times.len());
    Ok(vec![Line::new("A record reaches every node, at 200 records/s", percentiles(times), sample)])
}

pub(super) fn idle_traffic(world: &mut World, _: &Options) -> Result<Vec<Line>, Violation> {
    let sent = |world: &World| {
        let hosts = world.hosts.iter();
        hosts.fold((0, 0), |sum, host| (sum.0 + host.gossip_bytes, sum.1 + host.probe_bytes))
    };
    let before = sent(world);
    world.run(Duration::from_secs(IDLE_SECONDS))?;
    let (after, nodes) = (sent(world), world.hosts.len());
    let rate = |bytes: u64, hosts| bytes as f64 / (1000 * IDLE_SECONDS * hosts as u64) as f64;
    let gossip = rate(after.0 - before.0, nodes);
    let probes = rate(after.1 - before.1, nodes.min(PROBERS));
    let result = format!("{gossip:.1} kB/s of gossip, {probes:.1} kB/s of probes");
    Ok(vec![Line::new("An idle node sends", result, format!("{IDLE_SECONDS} s"))])
}

/// Asks a host to write a new endpoint.
pub(super) fn write_endpoint(world: &mut World, host: HostId) -> EndpointId {
    let address = fixed_address(world.rng.random::<u16>().into());
    let body = endpoint(&mut world.rng, world.networks.large, address);
    world.write(host, vec![body.draft()]);
    body.id
}

/// Writes endpoints on random hosts. For each endpoint, returns the time from the request until
/// every node's state has that endpoint.
fn spread(world: &mut World, count: usize, interval: Duration) -> Result<Vec<Duration>, Violation> {
    let mut spread = Spread::default();
    for _ in 0..count {
        let host = world.rng.random_range(0..world.hosts.len());
        let id = write_endpoint(world, host);
        spread.pending.insert(id, (world.now(), world.hosts.len()));
        world.run(interval)?;
        spread.follow(world);
    }
    world.run_until(LIMIT, |world| {
        spread.follow(world);
        let pending = spread.pending.len();
        (pending > 0).then(|| format!("{pending} records have not reached every node"))
    })?;
    Ok(spread.times)
}

#[derive(Default)]
struct Spread {
    /// When each endpoint was written, and how many nodes lack it.
    pending: HashMap<EndpointId, (Time, usize)>,
    times: Vec<Duration>,
}

impl Spread {
    fn follow(&mut self, world: &mut World) {
        world.observations.sort_by_key(|observation| observation.at);
        for observation in world.observations.drain(..) {
            let Change::Endpoint(id) = observation.what else { continue };
            let Some((written, missing)) = self.pending.get_mut(&id) else { continue };
            *missing -= 1;
            if *missing == 0 {
                self.times.push(observation.at - *written);
                self.pending.remove(&id);
            }
        }
    }
}

const IDLE_SECONDS: u64 = 5;
