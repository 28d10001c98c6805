#!/bin/bash
# Usage: fuzz/run.sh [SECONDS [TARGET...]]
# Builds the fuzz targets and runs each for SECONDS (default 120), one at a time. Exits 1 if a target found a failing input.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
seconds=${1:-120}
targets=("${@:2}")
if ! [[ $seconds =~ ^[1-9][0-9]*$ ]]; then
    echo "usage: $0 [SECONDS [TARGET...]]" >&2
    exit 2
fi
if [ ${#targets[@]} -eq 0 ]; then targets=(record message datagram keeper dns wireguard stage compose dotenv); fi

# Start from the workspace's lock file, so that the fuzzed dependency versions are the released ones.
cp ../Cargo.lock .
RUSTC_WRAPPER=$PWD/instrument.sh cargo build --target-dir target

failed=()
for target in "${targets[@]}"; do
    echo "== $target"
    mkdir -p "target/corpus/$target" target/failures
    FUZZ_TARGET=$target FUZZ_CORPUS=target/corpus/$target target/debug/overlayd-fuzz \
        -max_total_time="$seconds" -max_len=4096 -timeout=30 -print_final_stats=1 \
        -artifact_prefix="target/failures/$target-" "target/corpus/$target" || failed+=("$target")
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "failed: ${failed[*]}; the inputs are in fuzz/target/failures" >&2
    exit 1
fi
