#!/bin/bash
# Builds released commits for the upgrade tests, as target/released/overlayd-COMMIT.
# Usage: integration/released.sh [COMMIT...]; the default is the previous release.
# Other clones reuse the binaries through OVERLAYD_TEST_CACHE, which defaults to ~/.cache/overlayd-tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
build=$target/released/build
cache=${OVERLAYD_TEST_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/overlayd-tests}
if [ $# -eq 0 ]; then set -- 4d9c86c2; fi

# Usage: copy FROM TO. An interrupted copy leaves no file at TO.
copy() { install -D "$1" "$2.$$" && mv "$2.$$" "$2"; }

# Usage: build COMMIT BINARY
build() {
    local source=$target/released/source
    rm -rf "$source"
    mkdir -p "$source"
    # -m: cargo compares modification times, and some releases share a version number.
    git archive "$1" | tar -xm -C "$source"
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
    copy "$build/debug/overlayd" "$2"
    rm -rf "$source" "$build/debug/overlayd"
}

for commit in "$@"; do
    binary=$target/released/overlayd-$commit cached=$cache/overlayd-$commit
    if [ -x "$binary" ]; then continue; fi
    if "$cached" --version >/dev/null 2>&1; then
        copy "$cached" "$binary"
    elif git cat-file -e "$commit^{commit}" 2>/dev/null; then
        build "$commit" "$binary"
        copy "$binary" "$cached" || echo "cannot write to $cache, so other clones will build $commit again" >&2
    else
        echo "commit $commit is not in this checkout, so its upgrade tests cannot run. Fetch the full history: git fetch --unshallow" >&2
        if [ "${CI:-}" = true ]; then exit 1; fi
    fi
done
rm -rf "$build"
