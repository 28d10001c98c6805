#!/bin/bash
# Copies Podman 5 and its libraries from Debian 13 into a test machine's files, because Debian 12's
# Podman has no Quadlet and no netavark plugins. Nothing is installed on this machine.
#   integration/podman.sh DIRECTORY
set -euo pipefail
destination=$(realpath -m "$1")
# A system that has Quadlet may have newer libraries than Debian 13.
if [ -x "${OVERLAYD_TEST_ROOT:-}/usr/libexec/podman/quadlet" ]; then exit; fi
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/podman

unpack_debian trixie "$root" --with-libraries podman netavark >&2
mkdir -p "$destination"
cp -a "$root/usr" "$destination"
