//! The committed object belongs to the committed sources.

use std::process::Command;

#[test]
fn the_object_was_built_from_these_sources() {
    let mut command = Command::new("sha256sum");
    command.args(["--check", "--quiet", "fastpath.sha256"]);
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/bpf"));
    let output = command.output().expect("coreutils");
    assert!(
        output.status.success(),
        "run overlay/fastpath/bpf/build.sh and commit the result:\n{}",
        String::from_utf8_lossy(&output.stdout)
    );
}
