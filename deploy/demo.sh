#!/bin/bash
# Runs a demo cluster on this machine: installs missing packages, builds overlayd, and runs `overlayd demo`.
# Arguments such as --hosts 5 are passed on. Run it as root on Debian with cargo. Ctrl-C removes the cluster.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup.sh
need ping iputils-ping
need curl curl
need python3 python3
if [ "$(id -u)" -ne 0 ]; then
    echo "the demo creates network namespaces: run it as root (sudo -E $0)" >&2
    exit 1
fi
stage "packages" install_missing
# integration/test.sh reuses this build, because both resolve the same features: --workspace selects the same packages, and --examples
# adds the features of their dev-dependencies. The workspace has no examples, so only overlayd is compiled.
stage "build" cargo build --locked --workspace --bin overlayd --examples
exec "${CARGO_TARGET_DIR:-target}/debug/overlayd" demo "$@"
