#!/bin/bash
# A rustc wrapper that adds coverage instrumentation to the decoders and to the parsers below them.
# Cryptography and the runtime stay uninstrumented: their coverage does not guide the fuzzer, and it is slow.
set -euo pipefail
case ${CARGO_CRATE_NAME:-} in
dns | gossip | keeper | compose | wireguard | fastpath_core | types | bincode | foca | granit_parser | hickory_proto | hickory_server | serde_json)
    exec "$@" -Cpasses=sancov-module \
        -Cllvm-args=-sanitizer-coverage-level=4 \
        -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
        -Cllvm-args=-sanitizer-coverage-pc-table \
        -Cllvm-args=-sanitizer-coverage-trace-compares
    ;;
*) exec "$@" ;;
esac
