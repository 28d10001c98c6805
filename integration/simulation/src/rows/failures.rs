//! Measures failure detection: false verdicts, and the recovery from partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::MemberState;
use rand::seq::IndexedRandom;

use super::records::write_endpoint;
use super::{LIMIT, LOSS, Line, Options, PROBERS, percentiles};
use crate::invariants::Violation;
use crate::network::{HostId, Partition};
use crate::queue::Time;
use crate::world::{Change, Observation, World};

pub(super) fn false_verdicts(world: &mut World, options: &Options) -> Result<Vec<Line>, Violation> {
    let node_hours = u64::from(options.node_hours);
    world.network.loss = 0.1;
    // Count each suspicion or verdict once, although it spreads to many nodes.
    let mut last: BTreeMap<(HostId, bool), Time> = BTreeMap::new();
    let (mut suspicions, mut verdicts, mut tunnels) = (0, 0, 0);
    let seconds = (node_hours * 3600).div_ceil(options.nodes.into());
    for _ in 0..seconds {
        world.run(Duration::from_secs(1))?;
        for Observation { at, what, .. } in world.observations.drain(..) {
            tunnels += u32::from(matches!(what, Change::Unreachable(_)));
            let (key, count) = match what {
                Change::Member(host, MemberState::Suspect) => ((host, false), &mut suspicions),
                Change::Member(host, MemberState::Down) => ((host, true), &mut verdicts),
                _ => continue,
            };
            *count += u32::from(last.insert(key, at).is_none_or(|last| last + SAME_VERDICT < at));
        }
    }
    world.network.loss = LOSS;
    world.converge(LIMIT)?;
    let result = format!("{verdicts}, after {suspicions} suspicions");
    let sample = format!("{node_hours} node-hours");
    let probed = format!("{seconds} s on {} hosts", PROBERS.min(options.nodes.into()));
    Ok(vec![
        Line::new("False down verdicts at 10 % loss", result, sample),
        Line::new("A host withholds a live peer's DNS records", format!("{tunnels} times"), probed),
    ])
}

pub(super) fn partitions(world: &mut World, options: &Options) -> Result<Vec<Line>, Violation> {
    let mut lines = Vec::new();
    for seconds in options.partitions.iter().copied() {
        let hosts = world.members();
        let half: Vec<_> = hosts.sample(&mut world.rng, hosts.len() / 2).copied().collect();
        let partition = Partition { hosts: half.into_iter().collect(), is_one_way: false };
        let (inside, outside): (Vec<_>, Vec<_>) =
            hosts.iter().copied().partition(|host| partition.hosts.contains(host));
        world.network.partitions.push(partition);
        for host in inside.iter().take(WRITERS).chain(outside.iter().take(WRITERS)) {
            write_endpoint(world, *host);
        }
        for _ in 0..seconds {
            world.run(Duration::from_secs(1))?;
            world.observations.clear();
        }
        world.network.partitions.clear();
        let healed = world.now();
        world.converge(LIMIT)?;
        // A node has converged when it has made its last change of records and verdicts.
        let mut times = vec![Duration::ZERO; hosts.len()];
        for observation in world.observations.drain(..) {
            times[observation.host] = observation.at - healed;
        }
        lines.push(Line::new(
            format!("Convergence after a partition of {seconds} s"),
            percentiles(times),
            format!("each of {} nodes, in 1 partition", hosts.len()),
        ));
    }
    Ok(lines)
}

const SAME_VERDICT: Duration = Duration::from_secs(10);
/// The hosts on each side that write a record during a partition.
const WRITERS: usize = 5;
