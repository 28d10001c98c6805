//! Random faults under a workload. Each round has a phase of faults, after which the cluster must
//! converge and is audited.

mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::{Body, ClusterLevel, Level};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::PERMANENT_MANAGERS;
use crate::disk::Image;
use crate::invariants::Violation;
use crate::network::{HostId, Partition};
use crate::settings::{Bug, Settings};
use crate::world::{Membership, World};

/// The parameters of a run with random faults.
#[derive(Clone, Copy, Debug)]
pub struct Chaos {
    /// The seed. An odd one starts a third of the nodes at the lowest protocol level, and
    /// upgrades them during the run.
    pub seed: u64,
    /// The number of nodes at the start, at least four.
    pub nodes: usize,
    /// The number of rounds. Each has about ten seconds of faults.
    pub rounds: usize,
    /// The number of further rounds in which managers create and remove networks, and old disks and
    /// compaction overlap with the other faults.
    pub recovery_rounds: usize,
    /// The most endpoints that a host starts at once.
    pub burst: usize,
    /// A bug to plant.
    pub bug: Option<Bug>,
}

/// Statistics of a successful run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// A hash of all events. Two runs with the same parameters have the same one.
    pub trace: u64,
    /// The number of events.
    pub events: u64,
    /// The virtual time.
    pub duration: Duration,
    /// The number of addresses that the allocators returned.
    pub allocations: u64,
    /// The number of range grants in the final state.
    pub grants: usize,
    /// The number of VNIs whose networks' records a compaction has deleted.
    pub compacted: usize,
    /// How many times each fault was injected.
    pub faults: BTreeMap<&'static str, usize>,
}

struct Run {
    world: World,
    backups: BTreeMap<HostId, Image>,
    /// The earlier contents of each host's disk, oldest first.
    snapshots: BTreeMap<HostId, Vec<Image>>,
    faults: BTreeMap<&'static str, usize>,
}

impl Chaos {
    /// Runs all rounds.
    ///
    /// # Errors
    /// An invariant is violated.
    pub fn run(&self) -> Result<Report, Violation> {
        let world = World::new(Settings {
            loss: BASE_LOSS,
            probers: usize::MAX,
            old_nodes: if self.seed % 2 == 1 { self.nodes / 3 } else { 0 },
            burst: Some(self.burst),
            bug: self.bug,
            ..Settings::new(self.seed, self.nodes)
        });
        let mut run = Run::new(world);
        for _ in 0..self.rounds {
            run.round()?;
        }
        for _ in 0..self.recovery_rounds {
            run.recovery_round()?;
        }
        let Run { world, faults, .. } = run;
        Ok(Report {
            trace: world.trace,
            events: world.events,
            duration: world.now(),
            allocations: world.checker.borrow().allocations,
            grants: world.state(0).map_or(0, |state| state.range_grants.len()),
            compacted: world
                .state(0)
                .map_or(0, |state| state.retired.vnis.difference(&state.vnis).count()),
            faults,
        })
    }
}

impl Run {
    fn new(world: World) -> Self {
        let (backups, snapshots, faults) = Default::default();
        Self { world, backups, snapshots, faults }
    }

    fn round(&mut self) -> Result<(), Violation> {
        self.world.has_workload.set(true);
        self.take_snapshots();
        self.restore()?;
        for host in self.world.members() {
            if !self.backups.contains_key(&host) || self.world.rng.random() {
                self.backups.insert(host, self.world.backup(host));
            }
        }
        self.revive_removed();
        for _ in 0..FAULTS_PER_ROUND {
            let pause = self.duration(100, 1_500);
            self.world.run(pause)?;
            self.inject();
        }
        self.end_round()
    }

    fn recovery_round(&mut self) -> Result<(), Violation> {
        self.world.has_workload.set(true);
        self.world.changes_networks.set(true);
        self.take_snapshots();
        self.revive_removed();
        let compaction = self.world.rng.random_range(0..FAULTS_PER_ROUND);
        for step in 0..FAULTS_PER_ROUND {
            if step == compaction {
                self.start_compaction();
            }
            let pause = self.duration(100, 1_500);
            self.world.run(pause)?;
            self.take_snapshots();
            self.world.note_stored_removals();
            if self.world.rng.random_ratio(1, 3) {
                self.inject_recovery();
            }
            self.inject();
        }
        self.end_round()
    }

    fn end_round(&mut self) -> Result<(), Violation> {
        self.world.run(Duration::from_secs(2))?;
        self.world.has_workload.set(false);
        self.repair()?;
        self.world.converge(CONVERGENCE_LIMIT)?;
        self.world.observations.clear();
        self.world.audit()
    }

    /// Restores one host's disk from a backup. No other fault overlaps with the recovery, so the
    /// node must get its whole log back before it writes.
    fn restore(&mut self) -> Result<(), Violation> {
        let host = self.pick(&self.world.members());
        let Some(backup) = self.backups.remove(&host) else { return Ok(()) };
        self.count("restored disk");
        self.world.restore(host, backup);
        self.world.run_until(CONVERGENCE_LIMIT, |world| {
            (!world.is_writable(host)).then(|| format!("the restored host {host} cannot write"))
        })
    }

    /// Switches a removed host on again, and asks a manager to admit its key.
    fn revive_removed(&mut self) {
        let removed = self.world.hosts_that_are(Membership::Removed);
        let Some(&host) = removed.choose(&mut self.world.rng) else { return };
        self.count("removed host returns");
        self.world.start(host);
        let manager = self.manager();
        self.world.admit(manager, host);
    }

    fn inject(&mut self) {
        let members = self.world.members();
        let (host, manager) = (self.pick(&members), self.manager());
        let fault = match self.world.rng.random_range(0..13) {
            _ if !self.world.is_running(host) => {
                self.world.start(host);
                "start"
            }
            0 => {
                self.world.kill(host);
                "agent killed"
            }
            1 => {
                self.world.power_off(host);
                self.world.hosts[host].skew_ms = self.world.rng.random_range(-5_000..5_000);
                "power loss"
            }
            2 | 3 => {
                self.world.kill(host);
                let level =
                    std::mem::replace(&mut self.world.hosts[host].identity.level, Level::CURRENT);
                self.world.start(host);
                if level == Level::CURRENT { "restart" } else { "upgrade" }
            }
            4 => {
                let duration = self.duration(100, 6_000);
                self.world.pause(host, duration);
                "pause"
            }
            kind @ (5 | 6) => {
                let count = self.world.rng.random_range(1..members.len());
                let hosts: BTreeSet<_> =
                    members.sample(&mut self.world.rng, count).copied().collect();
                self.world.network.partitions.push(Partition { hosts, is_one_way: kind == 6 });
                if kind == 6 { "one-way partition" } else { "partition" }
            }
            7 => {
                self.world.network.partitions.clear();
                "partitions healed"
            }
            8 => {
                self.world.network.loss = self.world.rng.random_range(0.0..0.3);
                "loss"
            }
            9 => {
                self.world.hosts[host].slowdown = self.world.rng.random_range(10..200);
                "slow host"
            }
            _ if members.len() < self.world.settings.nodes || host < PERMANENT_MANAGERS => {
                if members.len() > self.world.settings.nodes {
                    return;
                }
                let joiner = self.world.add_joiner();
                self.world.admit(manager, joiner);
                "join"
            }
            _ => {
                self.world.remove(manager, host);
                "removal"
            }
        };
        self.count(fault);
    }

    /// Ends all faults, and repeats the joins and removals that they have interrupted.
    fn repair(&mut self) -> Result<(), Violation> {
        let world = &mut self.world;
        world.network.partitions.clear();
        world.network.loss = BASE_LOSS;
        for host in world.hosts_that_are(Membership::Removed) {
            world.power_off(host);
        }
        for host in world.members() {
            world.hosts[host].slowdown = 1;
            if !world.is_running(host) {
                world.start(host);
            }
        }
        let is_upgraded = |host: &HostId| world.hosts[*host].identity.level == Level::CURRENT;
        let is_raised = world.state(0).is_some_and(|state| state.level() == Level::CURRENT);
        if !is_raised && world.members().iter().all(is_upgraded) {
            world.write(0, vec![ClusterLevel { level: Level::CURRENT }.draft()]);
        }
        world.run_until(CONVERGENCE_LIMIT, |world| {
            let state = world.state(0)?.clone();
            let node = |host: HostId| world.hosts[host].identity.node;
            let mut removed = world.hosts_that_are(Membership::Removed).into_iter();
            if let Some(host) = removed.find(|host| !state.is_removed(node(*host))) {
                // Another manager may have admitted the host, and that record may not have arrived
                // yet. Restores may also have erased it from every disk.
                if state.nodes.contains_key(&node(host)) {
                    world.remove(0, host);
                } else {
                    world.admit(0, host);
                }
                return Some(format!("host {host} is not removed"));
            }
            let host = *world.hosts_that_are(Membership::Joining).first()?;
            world.admit(0, host);
            Some(format!("host {host} is not admitted"))
        })
    }

    fn manager(&mut self) -> HostId {
        self.world.rng.random_range(0..PERMANENT_MANAGERS)
    }

    fn pick(&mut self, hosts: &[HostId]) -> HostId {
        *hosts.choose(&mut self.world.rng).expect("the permanent managers are members")
    }

    fn duration(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.world.rng.random_range(min_ms..max_ms))
    }

    fn count(&mut self, fault: &'static str) {
        *self.faults.entry(fault).or_default() += 1;
    }
}

const BASE_LOSS: f64 = 0.01;
const FAULTS_PER_ROUND: usize = 10;
const CONVERGENCE_LIMIT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flap_penalty_is_no_failure_to_converge() {
        let mut world = World::new(Settings { probers: 1, ..Settings::new(1, 4) });
        let run = |world: &mut World| world.run(Duration::from_secs(4)).expect("no violation");
        // The sixth flap has a penalty of 80 s.
        for _ in 0..6 {
            run(&mut world);
            world.network.partitions.push(Partition { hosts: [3].into(), is_one_way: false });
            run(&mut world);
            world.network.partitions.clear();
        }
        world.converge(CONVERGENCE_LIMIT).expect("no violation");
    }

    #[test]
    fn a_removal_is_repeated_after_a_late_admission() {
        let mut world = World::new(Settings::new(1, 5));
        world.power_off(0);
        let joiner = world.add_joiner();
        let node = world.hosts[joiner].identity.node;
        world.admit(1, joiner);
        world.run(Duration::from_secs(5)).expect("no violation");
        // The request is lost, because this manager is off.
        world.remove(0, joiner);
        world.start(0);
        let lists = |host| world.state(host).expect("it runs").nodes.contains_key(&node);
        assert_eq!((lists(0), lists(1)), (false, true));

        let mut run = Run::new(world);
        run.repair().expect("no violation");
        assert!(run.world.state(0).expect("it runs").is_removed(node));
    }
}
