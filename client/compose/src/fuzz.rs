//! Fuzz targets for the parsers. `fuzz/README.md` describes the interface.

pub mod compose;
pub mod dotenv;

#[cfg(test)]
#[path = "../../../fuzz/mutate.rs"]
mod mutate;

#[test]
fn mutated_compose_files_are_read_or_rejected_without_leaking_a_variable() {
    mutate::check(compose::seeds(), compose::run, 2_000);
}

#[test]
fn mutated_env_files_round_trip_or_are_rejected() {
    mutate::check(dotenv::seeds(), dotenv::run, 2_000);
}
