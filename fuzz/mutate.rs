//! Runs a fuzz target as a seeded property test. Each crate with a target includes this file in its
//! unit tests.

use std::cell::Cell;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

/// Checks that `run` accepts every seed, and that its assertions hold for `cases` mutated seeds.
pub(super) fn check(seeds: Vec<Vec<Vec<u8>>>, run: fn(&[Vec<u8>]) -> bool, cases: u32) {
    for (number, seed) in seeds.iter().enumerate() {
        assert!(run(seed), "seed {number} is rejected: {seed:02x?}");
    }
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let edits = prop::collection::vec((any::<Index>(), any::<Index>(), edit()), 1..4);
    let accepted = Cell::new(0);
    let result = runner.run(&(select(seeds), edits), |(mut input, edits)| {
        for (message, at, edit) in edits {
            edit.apply(message.get_mut(&mut input), at);
        }
        accepted.set(accepted.get() + u32::from(run(&input)));
        Ok(())
    });
    result.expect("every mutated seed passes");
    let accepted = accepted.get();
    assert!(0 < accepted && accepted < cases, "{accepted} of {cases} mutated inputs are accepted");
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    FlipBit(u8),
    Set(u8),
    Insert(u8),
    Remove,
    Truncate,
}

impl Edit {
    fn apply(self, message: &mut Vec<u8>, at: Index) {
        if message.is_empty() {
            return;
        }
        let at = at.index(message.len());
        match self {
            Self::FlipBit(bit) => message[at] ^= 1 << bit,
            Self::Set(byte) => message[at] = byte,
            Self::Insert(byte) => message.insert(at, byte),
            Self::Remove => drop(message.remove(at)),
            Self::Truncate => message.truncate(at),
        }
    }
}

fn edit() -> impl Strategy<Value = Edit> {
    // 0xfb to 0xfe start bincode's long integers, and 0xc0 starts a DNS compression pointer.
    let byte = || prop_oneof![any::<u8>(), select(&[0, 1, 0xc0, 0xfb, 0xfc, 0xfd, 0xfe, 0xff][..])];
    prop_oneof![
        3 => (0..8u8).prop_map(Edit::FlipBit),
        3 => byte().prop_map(Edit::Set),
        1 => byte().prop_map(Edit::Insert),
        1 => Just(Edit::Remove),
        1 => Just(Edit::Truncate),
    ]
}
