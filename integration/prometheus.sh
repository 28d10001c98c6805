#!/bin/bash
# Runs Prometheus. It is unpacked once from Debian 12, and not installed, because its package starts a service.
#   integration/prometheus.sh --version
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/prometheus

unpack_debian bookworm "$root" prometheus >&2
cd "$OLDPWD"
exec "$root/usr/bin/prometheus" "$@"
