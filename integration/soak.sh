#!/bin/bash
# Runs the soak test: random chores and faults on three systemd hosts under steady writes. Needs root.
# Usage: integration/soak.sh MINUTES SEED
# The first round of steps always finishes, so 0 minutes runs each step once.
# OVERLAYD_SOAK_STEPS=prune,power-loss:3 replaces the random rounds with these steps, named as in the output.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if [[ $# -ne 2 || ! $1 =~ ^[0-9]+$ || ! $2 =~ ^[0-9]+$ ]]; then
    echo "usage: integration/soak.sh MINUTES SEED" >&2
    exit 2
fi
if [ "$(id -u)" -ne 0 ]; then
    echo "the soak test creates namespaces and mounts. Run it as root." >&2
    exit 1
fi
# shellcheck source=/dev/null
. deploy/setup.sh
# shellcheck source=/dev/null
. integration/programs.sh
install_missing
integration/traefik.sh
integration/sshd.sh >/dev/null

export OVERLAYD_SOAK_MINUTES=$1 OVERLAYD_SOAK_SEED=$2
# A missing program fails the test, which would otherwise be ignored.
export OVERLAYD_TEST_EXPECT=all
export OVERLAYD_LAB_PCAP=${OVERLAYD_LAB_PCAP:-0} RUST_LIB_BACKTRACE=${RUST_LIB_BACKTRACE:-0}
cargo build --locked --workspace --bins --test e2e
exec cargo test --locked --workspace --test e2e -- soak::
