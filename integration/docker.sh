#!/bin/bash
# Unpacks a current Docker (28 or later) from Debian's testing suite, for the tests. Nothing is installed.
# Prints the directory of its programs, target/docker/bin. To run every Docker test on it:
#   OVERLAYD_TEST_DOCKER=$(integration/docker.sh) integration/test.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh
root=$(realpath -m "${CARGO_TARGET_DIR:-target}")/docker

unpack_debian forky "$root" docker.io docker-cli containerd >&2
# The tests look for bin, so it is made only if the daemon runs with this machine's libraries.
"$root/usr/sbin/dockerd" --version >&2
mkdir -p "$root/bin"
ln -sfr "$root"/usr/bin/* "$root"/usr/sbin/* "$root/bin"
echo "$root/bin"
