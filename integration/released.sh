#!/bin/bash
# Builds the previous release for the upgrade tests, as target/released/overlayd-COMMIT.
# Usage: integration/released.sh [COMMIT]. The scripts in tests/data can record the data of any commit that this builds.
# Other clones reuse the binary through OVERLAYD_TEST_CACHE, which defaults to ~/.cache/overlayd-tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
build=$target/released/build
cache=${OVERLAYD_TEST_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/overlayd-tests}
commit=${1:-4d9c86c2}
binary=$target/released/overlayd-$commit
cached=$cache/overlayd-$commit

# Usage: copy FROM TO. An interrupted copy leaves no file at TO.
copy() { install -D "$1" "$2.$$" && mv "$2.$$" "$2"; }

build() {
    local source=$target/released/source
    rm -rf "$source"
    mkdir -p "$source"
    # -m: cargo compares modification times.
    git archive "$commit" | tar -xm -C "$source"
    # This checkout's profiles are tuned for the tests.
    sed -i '/^\[profile\./,$d' "$source/Cargo.toml"
    sed -n '/^\[profile\./,$p' Cargo.toml >>"$source/Cargo.toml"
    (
        cd "$source"
        # A newer compiler has lints that the release could not know.
        export RUSTFLAGS=--cap-lints=allow RUSTC_WORKSPACE_WRAPPER="" CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=$build
        export CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false
        cargo build --locked --bin overlayd
    )
    copy "$build/debug/overlayd" "$binary"
    rm -rf "$source" "$build"
}

if [ -x "$binary" ]; then exit; fi
if "$cached" --version >/dev/null 2>&1; then
    copy "$cached" "$binary"
elif git cat-file -e "$commit^{commit}" 2>/dev/null; then
    build
    copy "$binary" "$cached" || echo "cannot write to $cache, so other clones will build $commit again" >&2
else
    echo "commit $commit is not in this checkout, so its upgrade tests cannot run. Fetch the full history: git fetch --unshallow" >&2
    if [ "${CI:-}" = true ]; then exit 1; fi
fi
