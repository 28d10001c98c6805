//! Runs random histories of commands and host events through the real executor.
//!
//! After each event, `oracle` compares what a user can observe with what that user needs. A
//! failing history is shrunk, and printed in the form that `regressions` uses.
//!
//! `OVERLAYD_HISTORY_SEED` is the first seed, and `OVERLAYD_HISTORIES` the number of histories.

mod clients;
mod event;
mod generator;
pub(super) mod hosts;
mod observation;
mod oracle;
mod player;
mod regressions;
mod shrinking;
mod stack;
mod tools;

use std::collections::{BTreeMap, HashSet};
use std::mem::discriminant;

use self::generator::generate;
use self::player::play;
use self::shrinking::shrink;
use super::sampling::is_full_tier;

const DEFAULT_TIER_HISTORIES: u64 = 8;
const FULL_TIER_HISTORIES: u64 = 40;

#[test]
fn random_histories_break_no_rule() {
    let first = setting("OVERLAYD_HISTORY_SEED", 1);
    let default = if is_full_tier() { FULL_TIER_HISTORIES } else { DEFAULT_TIER_HISTORIES };
    let count = setting("OVERLAYD_HISTORIES", default);
    let mut totals: BTreeMap<String, usize> = BTreeMap::new();
    let mut failed_seeds: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    let mut reported = HashSet::new();
    for seed in first..first + count {
        let playback = play(&generate(seed));
        *totals.entry("events".into()).or_default() += playback.events.len();
        for exit in &playback.exits {
            *totals.entry(format!("{exit:?}")).or_default() += 1;
        }
        let Some(violation) = &playback.violation else { continue };
        failed_seeds.entry(violation.rule).or_default().push(seed);
        // Shrinking is slow, so each rule gets one example for each kind of event that breaks it.
        println!("seed {seed} breaks a rule: {}", violation.rule);
        if reported.insert((violation.rule, playback.events.last().map(discriminant))) {
            println!("==== OVERLAYD_HISTORY_SEED={seed}\n{}", shrink(playback));
        }
    }
    println!("{count} histories: {totals:?}");
    assert!(failed_seeds.is_empty(), "broken rules, with their seeds: {failed_seeds:?}");
}

fn setting(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name} is not a number"))
}
