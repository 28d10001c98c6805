//! Tests of the client-only binary, and of what it is built from.

use std::collections::BTreeSet;
use std::process::Command;

/// The crates of this workspace that may run on a laptop.
const PORTABLE: [&str; 11] = [
    "api",
    "backup-file",
    "client",
    "codes",
    "compose",
    "dashboard",
    "deploy",
    "gossip",
    "inspection",
    "ipam",
    "types",
];
/// Parts of the names of crates for eBPF, netlink, nftables, QUIC, DNS servers, WireGuard and the
/// agent's database.
const HOST_ONLY: [&str; 11] = [
    "aya",
    "bpf",
    "netlink",
    "neli",
    "nft",
    "quinn",
    "quiche",
    "-quic",
    "hickory",
    "boringtun",
    "redb",
];

#[test]
fn client_depends_on_no_host_crate() {
    assert_eq!(host_crates("client"), BTreeSet::new(), "see `cargo tree -p client --invert CRATE`");
}

#[test]
fn host_crates_are_found_in_the_full_binary() {
    let found = host_crates("overlayd");
    for name in ["aya", "rtnetlink", "nft", "quinn", "hickory-server", "config"] {
        assert!(found.contains(name), "{name} is not in {found:?}");
    }
}

#[test]
fn host_only_command_says_why_and_where_to_run_it() {
    let expected = "error: `overlayd teardown` removes interfaces and rules from the local machine, \
        so this client-only build does not have it\n  try: log in to the host and run it there\n";
    for line in ["teardown", "teardown --help", "--socket /absent teardown --purge"] {
        assert_eq!(overlayd(line), (Some(2), expected.into()), "{line}");
    }
}

#[test]
fn help_man_page_and_completions_omit_host_only_commands() {
    for line in ["--help", "man", "completions bash"] {
        let (code, text) = overlayd(line);
        assert_eq!(code, Some(0), "{line}: {text}");
        assert!(text.contains("dashboard") && !text.contains("teardown"), "{line}: {text}");
    }
}

#[test]
fn version_is_printed_under_the_shipped_name() {
    let expected = format!("overlayd {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(overlayd("--version"), (Some(0), expected));
}

/// Runs the binary, and returns its exit code and its output.
fn overlayd(line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_overlayd-client"));
    let output = command.env_clear().args(line.split(' ')).output().expect("the binary starts");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    (output.status.code(), text)
}

/// The host-only dependencies of a package that is built alone. A build of the whole workspace
/// unifies features, which would add gossip's transport.
fn host_crates(package: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .args(["tree", "--frozen", "--edges=normal", "--prefix=none", "--package", package])
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    // Only the crates of this workspace are listed with a path.
    let is_host_only = |(name, details): &(&str, &str)| {
        if details.contains(" (/") {
            !PORTABLE.contains(name)
        } else {
            HOST_ONLY.iter().any(|part| name.contains(part))
        }
    };
    let crates = tree.lines().filter_map(|line| line.split_once(' '));
    crates.filter(is_host_only).map(|(name, _)| name.to_owned()).collect()
}
