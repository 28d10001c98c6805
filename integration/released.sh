#!/bin/bash
# Builds released commits for the upgrade tests, as target/released/overlayd-COMMIT.
# Usage: integration/released.sh [COMMIT...]; the default is the previous release.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
if [ $# -eq 0 ]; then set -- 109a418; fi

for commit in "$@"; do
    binary=$target/released/overlayd-$commit
    if [ -x "$binary" ]; then continue; fi
    if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
        echo "commit $commit is not in this checkout, so its upgrade tests are ignored. Fetch the full history to run them." >&2
        continue
    fi
    source=$target/released/source
    rm -rf "$source"
    mkdir -p "$source"
    # -m: cargo compares modification times, and the releases share a version number.
    git archive "$commit" | tar -xm -C "$source"
    # The target directory is shared, and naming a test selects the features that the tests use, so dependencies are not built again.
    (cd "$source" && RUSTC_WORKSPACE_WRAPPER="" CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=$target cargo build --locked --workspace --bin overlayd --test lab)
    mv "$target/debug/overlayd" "$binary.part"
    mv "$binary.part" "$binary"
    rm -rf "$source"
done
