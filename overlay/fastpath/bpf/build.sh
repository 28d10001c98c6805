#!/bin/bash
# Compiles fastpath.c to fastpath.o. The object is committed, so that `cargo install` needs no C compiler for BPF.
#   build.sh           writes the object
#   build.sh --check   fails if the object does not match its source
# The output is reproducible with Debian 12's packages clang-14, llvm-14, libbpf-dev and linux-libc-dev.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
if [ $# -gt 1 ] || [ "${1---check}" != --check ]; then
    echo "usage: build.sh [--check]" >&2
    exit 2
fi
if ! command -v clang-14 >/dev/null || ! command -v llvm-strip-14 >/dev/null || [ ! -e /usr/include/bpf/bpf_helpers.h ]; then
    echo "cannot compile the eBPF programs: install clang-14, llvm-14 and libbpf-dev" >&2
    exit 1
fi
object=$(mktemp)
trap 'rm -f "$object"' EXIT

# -g produces the BTF that describes the maps. The DWARF that comes with it is stripped.
clang-14 -target bpfel -mcpu=v3 -std=gnu11 -O2 -g -fdebug-compilation-dir=. -fno-strict-aliasing -ffreestanding -Wall -Wextra -Werror \
    -idirafter "/usr/include/$(uname -m)-linux-gnu" -c fastpath.c -o "$object"
llvm-strip-14 --strip-debug --remove-section=.llvm_addrsig "$object"

if [ $# -eq 0 ]; then
    install -m 644 "$object" fastpath.o
elif ! cmp -s "$object" fastpath.o; then
    echo "fastpath.o does not match its source: run overlay/fastpath/bpf/build.sh and commit the result" >&2
    exit 1
fi
