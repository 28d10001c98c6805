#!/bin/bash
# Installs missing packages, builds overlayd and runs its tests. Without root, the tests that need it are listed as ignored.
# Usage: integration/test.sh [--full | --suite SUITE...] [NAME...] [-E FILTERSET]
#   --suite   runs a suite of integration/suites.txt, with its slow tests; needs cargo-nextest, and can be repeated
#   --full    runs all suites, in turn
#   NAME      runs only the tests whose names contain it
#   -E        runs only the tests that match a nextest filterset
# Captures of failed tests are in target/lab-failures.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Prints the name and the filterset of each suite.
suite_table() { grep -vE '^(#|$)' integration/suites.txt; }
mapfile -t all_suites < <(suite_table | awk '{ print $1 }')

# Usage: suite_filterset SUITE. A test belongs to the first suite that matches it.
suite_filterset() {
    local name matches earlier=
    while read -r name matches; do
        if [ "$name" = "$1" ]; then echo "($matches)$earlier"; fi
        earlier+=" - ($matches)"
    done < <(suite_table)
}

add_suite() {
    if [ -z "$(suite_filterset "$1")" ]; then
        echo "there is no suite '$1'. Pass one of these to --suite: ${all_suites[*]}" >&2
        exit 2
    fi
    suites+=("$1")
    export OVERLAYD_TEST_FULL=1
}

arguments=() filterset='' suites=()
while [ $# -gt 0 ]; do
    case $1 in
    --full) export OVERLAYD_TEST_FULL=1 ;;
    --suite) add_suite "${2:-}" && shift ;;
    --suite=*) add_suite "${1#*=}" ;;
    -E | --filterset | --filter-expr) filterset+="${filterset:+ | }(${2:?$1 needs a filterset})" && shift ;;
    -E=* | --filterset=* | --filter-expr=*) filterset+="${filterset:+ | }(${1#*=})" ;;
    -E*) filterset+="${filterset:+ | }(${1#-E})" ;;
    *) arguments+=("$1") ;;
    esac
    shift
done
. deploy/setup.sh

# Property tests try the same cases in every run of the default tier, and new ones in the full tier.
if [ -z "${OVERLAYD_TEST_FULL:-}" ]; then
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1} PROPTEST_CASES=${PROPTEST_CASES:-64}
else
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$((RANDOM * 32768 + RANDOM))}
fi
echo "property tests use PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
# Docker's programs start thousands of times, and would collect garbage while they initialise.
export GOGC=${GOGC:-400}
# Polling creates many errors, and each would capture a backtrace.
export RUST_LIB_BACKTRACE=${RUST_LIB_BACKTRACE:-0}
# cargo gives the tests a library path that they do not need. Every program that they start would search it for each of its libraries.
host=$(rustc --print host-tuple | tr '[:lower:].-' '[:upper:]__')
export "CARGO_TARGET_${host}_RUNNER=env -u LD_LIBRARY_PATH"
# Tests wait about half of the time. More at once would only slow the agents down.
threads=$(($(nproc) * 2))

if cargo nextest --version >/dev/null 2>&1; then
    profile=default
    if [ "${CI:-}" = true ]; then profile=ci; fi
    if [ -n "${OVERLAYD_TEST_FULL:-}" ]; then profile=full; fi
    run_tests() {
        local report=target/nextest/$profile/junit.xml ignored=default unmet= code=0
        if [ "$(id -u)" -eq 0 ]; then
            # Runs the tests marked "needs root" too, but not the end-to-end tests that this machine or this tier leaves out.
            ignored=all
            unmet=$(cargo nextest list --locked --workspace -E 'package(integration)' --run-ignored only --message-format oneline --color never |
                awk '{ printf " - test(/(^| )%s$/)", $NF }') || return
        fi
        rm -f "$report"
        # One -E, because nextest takes the union of several.
        cargo nextest run --locked --workspace --no-fail-fast --profile "$profile" --test-threads "$threads" \
            --run-ignored "$ignored" -E "(${filterset:-all()})$unmet" "$@" || code=$?
        if [ -f "$report" ]; then
            echo "slowest tests:"
            sed -nE 's/.*<testcase name="([^"]*)".* time="([0-9]+).*/\2 s\t\1/p' "$report" | sort -rn | sed -n 1,15p
        fi
        return "$code"
    }
elif [ -n "$filterset${suites[*]}" ]; then
    echo "-E and --suite need cargo-nextest. Install it, or select tests by name, with --full for the slow ones." >&2
    exit 2
else
    run_tests() {
        local only=()
        if [ "$(id -u)" -eq 0 ]; then only=(--include-ignored); fi
        # cargo cannot reserve the processors for a guest, as nextest does.
        if [ -n "${OVERLAYD_TEST_FULL:-}" ]; then threads=1; fi
        cargo test --locked --workspace --no-fail-fast --lib --bins --tests -- --test-threads "$threads" "${only[@]}" "$@"
    }
fi

# The cores build without tokio, netlink or any other driver's dependency. What they do is the same, and was tested.
cores() {
    local crate found
    for crate in gossip dns overlay api codes desired failover fastpath-core reachability requests compose keeper-types ipam loadbalancer nft types; do
        found=$(cargo tree --locked --package "$crate" --no-default-features --edges normal --prefix none |
            grep -E '^(tokio|axum|hyper|quinn|boringtun|rtnetlink|netlink-sys|hickory-server|hickory-resolver|redb|nix|rustix|socket2) ' || true)
        if [ -n "$found" ]; then
            echo "the core of $crate depends on: $found" >&2
            return 1
        fi
    done
}

docs() { RUSTDOC="$PWD/.ci/rustdoc" cargo test --locked --workspace --doc --quiet; }

# The script says why it is ignored.
client_for_macos() { integration/check-macos.sh || [ $? -eq 77 ]; }

# What the full tier checks beside the tests.
other_checks() {
    stage "docs and their examples" docs
    stage "cores without drivers" cores
    # These two import all the others. Their features differ from the tests', so every dependency is checked again.
    stage "cores without features" cargo check --locked --package desired --package requests --lib
    stage "brief benchmarks" cargo test --locked --workspace --bench services -- --brief
    stage "client for macOS" client_for_macos
}

bpf_object() { stage "eBPF object" overlay/fastpath/bpf/build.sh --check; }

# The agent does not load the flow stage, so no scenario does.
flow_stage_in_guest() {
    local output code=0
    if [ "$(id -u)" -ne 0 ]; then
        echo "ignored: needs root"
        return
    fi
    output=$(env "CARGO_TARGET_${host}_RUNNER=timeout 900 $PWD/integration/guest.sh" \
        cargo test --locked --workspace --test flow_table -- --include-ignored each_listed_difference) || code=$?
    echo "$output"
    [[ $code -eq 0 && $output = *" 1 passed"* ]]
}

run_suite() {
    local filterset code=0
    filterset=$(suite_filterset "$1")
    run_tests --no-tests=warn || code=$?
    if [ "$1" = release ]; then other_checks; fi
    if [ "$1" = dataplane ]; then bpf_object; fi
    if [ "$1" = guests ]; then stage "flow stage in a guest" flow_stage_in_guest; fi
    return "$code"
}

# Runs a script that downloads a program. Without the program, its tests are ignored, or fail where OVERLAYD_TEST_EXPECT promises it.
optional() { [ "$(id -u)" -ne 0 ] || "$1" >/dev/null || true; }

programs() { . integration/programs.sh && install_missing && optional integration/sshd.sh; }

stage "packages for the build" install_missing
trap wait EXIT
stage "packages for the tests" programs &
installing=$!
if [ -n "${OVERLAYD_TEST_FULL:-}" ]; then stage "previous release" integration/released.sh; fi
stage "build" cargo test --locked --workspace --lib --bins --tests --no-run --quiet
wait "$installing"
if [ -n "${OVERLAYD_TEST_FULL:-}" ]; then
    stage "Docker 28" optional integration/docker.sh
    stage "Traefik" optional integration/traefik.sh
    stage "programs for the recipes" optional integration/recipes.sh
fi
# The tests start Python thousands of times, and a version manager's shim takes several times as long as the interpreter.
if [ -x /usr/bin/python3 ] && [ "$(command -v python3)" != /usr/bin/python3 ]; then
    programs=$(realpath -m "${CARGO_TARGET_DIR:-target}/programs")
    mkdir -p "$programs"
    ln -sf /usr/bin/python3 "$programs/python3"
    export PATH=$programs:$PATH
fi
if [ -n "${arguments[*]}$filterset" ]; then
    within=
    for suite in "${suites[@]}"; do within+="${within:+ | }($(suite_filterset "$suite"))"; done
    if [ -n "$within" ]; then filterset="(${filterset:-all()}) & ($within)"; fi
    stage "selected tests" run_tests "${arguments[@]}"
elif [ -z "${OVERLAYD_TEST_FULL:-}" ]; then
    stage "tests" run_tests
    stage "cores without drivers" cores
elif cargo nextest --version >/dev/null 2>&1; then
    if [ ${#suites[@]} -eq 0 ]; then suites=("${all_suites[@]}"); fi
    failed=
    for suite in "${suites[@]}"; do
        (stage "suite $suite" run_suite "$suite") || failed+=" --suite $suite"
    done
    if [ -n "$failed" ]; then
        echo "some suites have failed. To run them again: integration/test.sh$failed" >&2
        exit 1
    fi
else
    stage "tests" run_tests
    other_checks
    bpf_object
    stage "flow stage in a guest" flow_stage_in_guest
fi
echo "== all stages of test.sh: $SECONDS s"
