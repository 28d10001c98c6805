#!/bin/bash
# Unpacks OpenSSH's server into target/sshd, for the tests. Installing its package would enable an SSH service on this machine.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
. integration/debian.sh

# sshd needs the OpenSSL that it was built with. The SSH client's package brings the other libraries.
unpack_debian bookworm "$(realpath -m "${CARGO_TARGET_DIR:-target}")/sshd" openssh-server libssl3 libwrap0 libnsl2 >&2
# Tests install sudo on disposable hosts. It must not be setuid on this machine.
sudo=$(realpath -m "${CARGO_TARGET_DIR:-target}")/sshd/sudo
unpack_debian bookworm "$sudo" sudo >&2
chmod u-s "$sudo/usr/bin/sudo"
