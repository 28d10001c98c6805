#!/bin/bash
# Installs what is missing, builds overlayd, and runs every test: of the crates, of their cores without drivers, and, as root, of
# whole clusters in network namespaces. Captures of failures are in target/lab-failures.
# Without root the tests that need it are listed as ignored. Takes filters like `cargo test`, and then runs only those tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup.sh
. integration/programs.sh

# nextest runs several labs at a time, cargo one.
if cargo nextest --version >/dev/null 2>&1; then
    profile=default
    if [ "${CI:-}" = true ]; then profile=ci; fi
    # most of them wait for something
    threads=$(($(nproc) * 2))
    run_tests() {
        cargo nextest run --locked --no-fail-fast --profile "$profile" --test-threads "$threads" "$@"
    }
else
    run_tests() { cargo test --locked --no-fail-fast --lib --bins --tests "$@"; }
fi

# The cores build without tokio, netlink or any other driver's dependency. What they do is the same, and was tested.
cores() {
    local crate found
    for crate in gossip dns overlay; do
        found=$(cargo tree --locked --package "$crate" --no-default-features --edges normal --prefix none |
            grep -E '^(tokio|quinn|rtnetlink|netlink-sys|hickory-server|hickory-resolver|redb|nix) ' || true)
        if [ -n "$found" ]; then
            echo "the core of $crate depends on: $found" >&2
            return 1
        fi
    done
    cargo check --locked --package gossip --package dns --package overlay --no-default-features --lib
}

stage "packages" install_missing
stage "previous release" integration/released.sh
if [ $# -gt 0 ]; then
    stage "tests matching $*" run_tests --workspace "$@"
    exit
fi
stage "tests" run_tests --workspace
stage "benchmarks, for a moment" cargo test --locked --workspace --bench services -- --brief
stage "examples in docs" cargo test --locked --workspace --doc
stage "cores without drivers" cores
