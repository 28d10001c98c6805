#!/bin/bash
# Compiles the programs to fastpath.o and stage.o, and lists their sources in fastpath.sha256. All are committed, so that `cargo install` needs no other tool.
#   build.sh           writes these files
#   build.sh --check   fails if an object does not match its sources
#   build.sh --lint    checks the format and the lints, with any toolchain
# The first two add the pinned compiler's sources with rustup, and build the pinned linker once, in the target directory.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
rust_version=1.100.1
linker_version=0.13.0
target=$(cd ../../.. && realpath -m "${CARGO_TARGET_DIR:-target}/bpf")
linker=$target/bpf-linker-$linker_version-rust-$rust_version
built=$target/bpfel-unknown-none/release
objects=(fastpath stage)

# The caller's settings for cargo would change the object.
unset "${!CARGO_PROFILE_@}" "${!CARGO_BUILD_@}" CARGO_INCREMENTAL CARGO_TARGET_DIR RUSTFLAGS RUSTC_WORKSPACE_WRAPPER RUSTC_WRAPPER

install_tools() {
    export RUSTUP_TOOLCHAIN=$rust_version
    if [ ! -d "$(rustc --print sysroot)/lib/rustlib/src" ] && ! rustup component add rust-src; then
        echo "cannot compile the eBPF programs: run \`rustup toolchain install $rust_version --component rust-src\`" >&2
        exit 1
    fi
    if [ ! -x "$linker/bin/bpf-linker" ]; then
        # The linker needs the compiler's version of LLVM, so it uses the compiler's library.
        mkdir -p "$linker/lib"
        ln -sf "$(rustc --print sysroot)"/lib/libLLVM.so.* "$linker/lib/libLLVM.so"
        LLVM_PREFIX=$linker cargo install --quiet --debug --locked --root "$linker" "bpf-linker@$linker_version"
    fi
}

compile() {
    install_tools
    # Every function is inlined. A call would take at most five arguments, and add to the stack's 512 bytes.
    local flags=(-C target-cpu=v3 -C "linker=$linker/bin/bpf-linker" -C link-arg=--llvm-args=--inline-threshold=1000000)
    # Structs are zeroed and copied by words. By default, a loop over their bytes is called.
    flags+=(-C link-arg=--disable-expand-memcpy-in-order -C link-arg=--disable-memory-builtins)
    local IFS=$'\x1f'
    # The target has no prebuilt library, and building one is an unstable feature.
    RUSTC_BOOTSTRAP=1 CARGO_ENCODED_RUSTFLAGS="${flags[*]}" LD_LIBRARY_PATH=$(rustc --print sysroot)/lib \
        cargo build --quiet --locked --release --target bpfel-unknown-none -Z build-std=core --target-dir "$target"
}

case "$*" in
'')
    compile
    for object in "${objects[@]}"; do install -m 644 "$built/$object" "$object.o"; done
    find src ../core/src -name '*.rs' ! -path '*/tests*' ! -path '*/fuzz*' | LC_ALL=C sort |
        xargs sha256sum "${objects[@]/%/.o}" build.sh Cargo.toml Cargo.lock ../core/Cargo.toml >fastpath.sha256
    ;;
--check)
    compile
    for object in "${objects[@]}"; do
        if ! cmp -s "$built/$object" "$object.o"; then
            echo "$object.o does not match its sources: run overlay/fastpath/bpf/build.sh and commit the result" >&2
            exit 1
        fi
    done
    ;;
--lint)
    cargo fmt --check
    RUSTC_BOOTSTRAP=kernel cargo clippy --quiet --locked --release --target-dir "$target" -- -D warnings
    ;;
*)
    echo "usage: build.sh [--check | --lint]" >&2
    exit 2
    ;;
esac
