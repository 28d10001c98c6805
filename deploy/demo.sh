#!/bin/bash
# A whole cluster on this one machine: installs what is missing, builds overlayd, and runs `overlayd demo`.
# Arguments are passed on, for instance --hosts 5. Run as root on Debian with cargo; removes all it made on Ctrl-C.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup.sh
need ping iputils-ping
need curl curl
need python3 python3
if [ "$(id -u)" -ne 0 ]; then
    echo "the demo makes network namespaces: run it as root (sudo -E $0)" >&2
    exit 1
fi
stage "packages" install_missing
stage "build" cargo build --profile demo --locked --package overlayd
exec "${CARGO_TARGET_DIR:-target}/demo/overlayd" demo "$@"
