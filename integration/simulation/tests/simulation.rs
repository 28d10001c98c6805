//! Short runs with few nodes. `OVERLAYD_SIM_SEED` chooses other seeds for the runs without a
//! planted bug, and `OVERLAYD_SIM_SEEDS` their number.

use clap::Parser;
use simulation::{Bug, Chaos, Invariant, Options, Report, Row, Table};

fn chaos(seed: u64) -> Chaos {
    Chaos { seed, nodes: 5, rounds: 3, recovery_rounds: 0, burst: 2, bug: None }
}

fn first_seed() -> u64 {
    std::env::var("OVERLAYD_SIM_SEED").map_or(0, |seed| seed.parse().expect("a number"))
}

fn report(chaos: Chaos) -> Report {
    chaos.run().unwrap_or_else(|violation| panic!("{violation}"))
}

/// The invariant that catches a bug, in the first of a few runs that trigger it.
fn caught(bug: Bug) -> Option<Invariant> {
    let run = |seed| Chaos { bug: Some(bug), ..chaos(seed) }.run().err();
    (0..10).find_map(run).map(|violation| violation.invariant)
}

#[test]
fn invariants_hold_under_random_faults() {
    let default = if std::env::var_os("OVERLAYD_TEST_FULL").is_some() { 10 } else { 2 };
    let count =
        std::env::var("OVERLAYD_SIM_SEEDS").map_or(default, |text| text.parse().expect("a number"));
    let mut compacted = 0;
    for seed in (first_seed()..).take(count) {
        let report = report(Chaos { rounds: 2, recovery_rounds: 2, ..chaos(seed) });
        println!("seed {seed}: {report:?}");
        assert!(report.allocations > 0 && report.grants > 0, "{report:?}");
        compacted += report.compacted;
    }
    assert!(count < 10 || compacted > 0, "no run has reached a compaction");
}

#[test]
fn a_seed_replays_exactly() {
    let run = |seed| report(Chaos { rounds: 1, ..chaos(seed) });
    let first = run(first_seed());
    assert_eq!(first, run(first_seed()));
    assert_ne!(first.trace, run(first_seed() + 1).trace);
}

#[test]
fn short_rows_have_results() {
    let options = Options::parse_from(
        "simulate --nodes 20 --records 5 --crashes 1 --partitions 5".split(' '),
    );
    let mut table = Table::new(Options { seed: first_seed(), ..options });
    for (row, lines) in [(Row::Record, 1), (Row::Partition, 1), (Row::Crash, 3)] {
        let found = table.measure(row).unwrap_or_else(|violation| panic!("{row:?}: {violation}"));
        assert_eq!(found.len(), lines, "{found:?}");
    }
}

#[test]
fn acknowledging_a_write_before_it_is_durable_is_caught() {
    assert_eq!(caught(Bug::EarlyFlush), Some(Invariant::DurableBeforeSent));
}

#[test]
fn trusting_a_restored_disk_is_caught() {
    assert_eq!(caught(Bug::TrustRestoredDisk), Some(Invariant::NoFork));
}

#[test]
fn dropping_anti_entropy_is_caught() {
    assert_eq!(caught(Bug::DropSyncRequests), Some(Invariant::Convergence));
}

#[test]
fn an_unwritten_range_grant_is_caught() {
    assert_eq!(caught(Bug::UnwrittenGrant), Some(Invariant::UniqueAddresses));
}

#[test]
fn forgetting_a_removal_is_caught() {
    assert_eq!(caught(Bug::ForgetRemovals), Some(Invariant::RemovalIsFinal));
}

#[test]
fn dropping_probe_replies_is_caught() {
    assert_eq!(caught(Bug::DropProbeReplies), Some(Invariant::Convergence));
}

#[test]
fn forwarding_two_networks_with_one_vni_is_caught() {
    let bug = Some(Bug::IgnoreVniConflicts);
    let run = |seed| Chaos { rounds: 0, recovery_rounds: 2, bug, ..chaos(seed) }.run().err();
    // Few runs reuse a VNI, so the search begins at a seed that does so early.
    let violation = (9..60).find_map(run).expect("a run reuses a VNI");
    println!("{violation}");
    assert_eq!(violation.invariant, Invariant::UniqueNetworks);
}
