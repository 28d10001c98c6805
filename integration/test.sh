#!/bin/bash
# Installs what is missing, builds overlayd, and runs every test: of the crates, of their cores without drivers, and, as root, of
# whole clusters in network namespaces. Captures of failures are in target/lab-failures.
# Without root the tests that need it are listed as ignored. Takes filters like `cargo test`, and then runs only those tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup.sh
. integration/programs.sh

# Property tests try the same cases in every run. CONTRIBUTING.md says how to try others.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

# nextest runs several labs at a time, cargo one.
if cargo nextest --version >/dev/null 2>&1; then
    profile=default
    if [ "${CI:-}" = true ]; then profile=ci; fi
    # most of them wait for something
    threads=$(($(nproc) * 2))
    run_tests() {
        local nextest=(cargo nextest run --locked --no-fail-fast --profile "$profile" --test-threads "$threads") only=()
        if [ "$(id -u)" -eq 0 ]; then
            # Runs the tests marked "needs root" too, but not the end-to-end tests whose prerequisites this machine lacks.
            local unmet
            unmet=$(cargo nextest list --locked --workspace -E 'package(integration)' --run-ignored only --message-format oneline |
                awk '{ printf " - test(/(^| )%s$/)", $NF }')
            only=(--run-ignored all -E "all()$unmet")
        fi
        "${nextest[@]}" "${only[@]}" "$@"
    }
else
    run_tests() {
        local only=()
        if [ "$(id -u)" -eq 0 ]; then only=(-- --include-ignored); fi
        cargo test --locked --no-fail-fast --lib --bins --tests "$@" "${only[@]}"
    }
fi

# The cores build without tokio, netlink or any other driver's dependency. What they do is the same, and was tested.
cores() {
    local crate found
    for crate in gossip dns overlay api codes desired reachability requests compose keeper-types ipam loadbalancer nft types; do
        found=$(cargo tree --locked --package "$crate" --no-default-features --edges normal --prefix none |
            grep -E '^(tokio|axum|hyper|quinn|boringtun|rtnetlink|netlink-sys|hickory-server|hickory-resolver|redb|nix|rustix|socket2) ' || true)
        if [ -n "$found" ]; then
            echo "the core of $crate depends on: $found" >&2
            return 1
        fi
    done
    # These two import all the others.
    cargo check --locked --package desired --package requests --lib
}

# Without it, its tests are ignored, or fail where OVERLAYD_TEST_EXPECT promises it.
current_docker() { [ "$(id -u)" -ne 0 ] || integration/docker.sh >/dev/null || true; }

stage "packages" install_missing
# The tests start Python thousands of times, and a version manager's shim takes several times as long as the interpreter.
if [ -x /usr/bin/python3 ] && [ "$(command -v python3)" != /usr/bin/python3 ]; then
    programs=$(realpath -m "${CARGO_TARGET_DIR:-target}/programs")
    mkdir -p "$programs"
    ln -sf /usr/bin/python3 "$programs/python3"
    export PATH=$programs:$PATH
fi
stage "current Docker" current_docker
stage "previous release" integration/released.sh
if [ $# -gt 0 ]; then
    stage "tests matching $*" run_tests --workspace "$@"
    exit
fi
stage "tests" run_tests --workspace
# The brief benchmarks mostly wait, so the last two stages run beside them.
trap wait EXIT
stage "benchmarks, for a moment" cargo test --locked --workspace --bench services -- --brief &
benchmarks=$!
stage "examples in docs" cargo test --locked --workspace --doc
stage "cores without drivers" cores
wait "$benchmarks"
