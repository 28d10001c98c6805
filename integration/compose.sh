#!/bin/bash
# Runs Docker Compose 2, which Debian 12 lacks. It is unpacked once from Debian 13, and not installed.
#   integration/compose.sh version
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/compose/trixie

unpack_debian trixie "$root" docker-compose >&2
cd "$OLDPWD"
exec "$root/usr/libexec/docker/cli-plugins/docker-compose" "$@"
