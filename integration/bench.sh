#!/bin/bash
# Builds overlayd and the benchmarks for release and prints what networks and services cost, as tables: as root, 80 minutes beside the build.
# Takes parts to run (east-west, fast-path, programs, swarm, churn, lists, flows, retry, encryption, hub, tunnels, mesh, scale, apply, spread, start, names, recover, floating, crowd, endpoints, burst, hosts, records, discovery, up, remote, failover, standbys, prune, move) and --brief, which only shows that they work. OVERLAYD_BIN names a binary to use
# instead of one that is built. docs/reference/benchmarks.md has the results. OVERLAYD_BENCH_CHART names an SVG file for the chart of fast-path.
# OVERLAYD_BENCH_PATHS limits fast-path to the paths whose names contain one of its substrings, such as isolated/default,outbound, and their baselines.
# Docker's paths run only if they match. For `perf report --comms`, each path and workload has its own thread name, such as 3-Requests.
# OVERLAYD_BENCH_CLUSTERS selects the clusters of programs and hosts in the same way, such as plain or encrypted,wireguard-go.
# For programs, OVERLAYD_BENCH_PATHS selects rows, such as "remote backend (container)". OVERLAYD_BENCH_ROUNDS sets the rounds of programs and move.
# OVERLAYD_BENCH_WIREGUARD_GO is the absolute path of the wireguard-go that encryption and programs compare with (default: that of Debian's testing suite).
# OVERLAYD_BENCH_STARTS, OVERLAYD_BENCH_HOSTS and OVERLAYD_BENCH_RECORDS list the sizes of burst, hosts (and crowd) and records, such as 10,25.
# OVERLAYD_PREVIOUS_BIN names the binary of the previous release that programs compares with (default: a debug build). If it is set,
# programs and encryption also compare with that binary's encrypted path.
# OVERLAYD_BENCH_SECONDS is the duration of each half of churn.
# remote runs the overlayd-client that is beside OVERLAYD_BIN.
set -euo pipefail
# cargo runs the benchmarks in another directory.
if [ -n "${OVERLAYD_BENCH_CHART:-}" ]; then OVERLAYD_BENCH_CHART=$(realpath "$OVERLAYD_BENCH_CHART"); fi
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup.sh
. integration/programs.sh
. integration/debian.sh
stage "packages" install_missing
if [ -z "${OVERLAYD_BENCH_WIREGUARD_GO:-}" ] && [[ $# -eq 0 || " $* " =~ \ (encryption|programs)\  ]]; then
    unpacked=$(realpath -m "${CARGO_TARGET_DIR:-target}")/wireguard-go
    # Not in a condition, where bash would ignore the function's `set -e`.
    set +e
    unpack_debian forky "$unpacked" wireguard-go
    set -e
    if [ -d "$unpacked" ]; then
        export OVERLAYD_BENCH_WIREGUARD_GO=$unpacked/usr/bin/wireguard-go
        # The package's version can be newer than the one that the program prints.
        zcat "$unpacked/usr/share/doc/wireguard-go/changelog.Debian.gz" | sed -n '1s/).*/)/p'
    fi
fi
# Without its program, a part says that it was not measured.
if [[ $# -eq 0 || " $* " == *" discovery "* ]]; then integration/traefik.sh || true; fi
if [ -z "${OVERLAYD_PREVIOUS_BIN:-}" ] && [[ $# -eq 0 || " $* " == *" programs "* ]]; then integration/released.sh; fi
if [[ $# -eq 0 || " $* " == *" floating "* ]]; then integration/recipes.sh || true; fi
if [[ $# -eq 0 || " $* " =~ \ (up|remote|failover|standbys|prune|move)\  ]]; then integration/sshd.sh || true; fi
if [ -z "${OVERLAYD_BIN:-}" ]; then stage "build" cargo build --locked --release --package overlayd; fi
if [ -z "${OVERLAYD_BIN:-}" ] && [[ $# -eq 0 || " $* " == *" remote "* ]]; then
    stage "build the client" cargo build --locked --release --package client
fi
stage "build benchmarks" cargo bench --locked --package integration --bench services --no-run
if [ "$(id -u)" -ne 0 ]; then
    echo "measuring takes root: run this again as root" >&2
    exit 1
fi
echo "$(grep -m1 'model name' /proc/cpuinfo | cut -d: -f2- | xargs), $(nproc) cores, Linux $(uname -r), $(date -u +%F), load $(cut -d' ' -f1 /proc/loadavg)"
# Ahead of whatever else the machine does.
nice -n -20 cargo bench --locked --quiet --package integration --bench services -- "$@"
