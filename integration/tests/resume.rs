//! Runs the tests of `integration/resume`, which records the passes of the full tier.

use std::process::Command;

#[test]
fn the_full_tier_resumes_with_the_passes_that_are_still_valid() {
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/resume/tests.py");
    let output = Command::new("python3").args(["-B", tests]).output().expect("python3 starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
