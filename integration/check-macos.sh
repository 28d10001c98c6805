#!/bin/bash
# Type-checks the client for macOS, on Linux. Linking and running it need a Mac.
# If rustc lacks the target's standard library, a toolchain that has it comes from conda-forge, into target/macos.
# Exits with 77 if micromamba or that toolchain does not exist.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
triple=aarch64-apple-darwin
rust_version=1.100
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/macos
toolchain=$root/rust-$rust_version

# Usage: ignore REASON
ignore() {
    echo "ignored: $1. To check the client for macOS, run: rustup target add $triple" >&2
    exit 77
}

download_toolchain() {
    command -v micromamba >/dev/null || ignore "micromamba is not installed"
    found=$(micromamba search --override-channels --channel conda-forge "rust-std-$triple=$rust_version" 2>&1)
    if [[ $found == *"No entries matching"* ]]; then ignore "conda-forge has no Rust $rust_version for $triple"; fi
    # The directory appears only when it is complete.
    work=$(mktemp -d "$toolchain.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # The dependencies would add a second C compiler.
    micromamba create --yes --quiet --no-deps --prefix "$work/root" --override-channels --channel conda-forge \
        "rust=$rust_version" "rust-std-$triple=$rust_version" "rust-std-$(rustc --print host-tuple)=$rust_version" >&2
    mv "$work/root" "$toolchain"
}

if [ ! -d "$(rustc --print target-libdir --target "$triple")" ]; then
    mkdir -p "$root"
    exec 9>"$toolchain.lock"
    flock 9
    if [ ! -d "$toolchain" ]; then download_toolchain; fi
    export RUSTC=$toolchain/bin/rustc
fi

# ring's build script compiles C against Apple's headers. Settings under its `links` name replace that script.
ring_version=$(cargo pkgid --locked ring | sed 's/.*@//')
# Clippy's driver belongs to the default toolchain.
unset RUSTC_WORKSPACE_WRAPPER
cargo check --locked --package client --target "$triple" --target-dir "$root/build" \
    --config "target.$triple.ring_core_${ring_version//./_}_.rustc-link-lib=[]"
