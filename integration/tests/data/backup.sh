#!/bin/bash
# Records a backup of the worker in COMMIT.tar.xz. It has no releases or secrets, so its format is 1.
# Usage, as root: integration/tests/data/backup.sh COMMIT BINARY
# Writes COMMIT.worker.backup. Never regenerate data to make a test pass.
set -euo pipefail
if [ $# -ne 2 ]; then
    echo "usage: $0 COMMIT BINARY" >&2
    exit 2
fi
original=$(dirname "$(realpath "$0")")/$1
binary=$(realpath "$2")
export binary

# shellcheck source=/dev/null
. "$(dirname "$original")/hosts.sh"
tar --extract --file "$original.tar.xz"
# An agent that reaches no peer after a boot writes nothing, so the records stay those of COMMIT.json.
ip link set h1 nomaster
start_agents
retry overlayd h2 backup h2.backup
install -m 644 h2.backup "$original.worker.backup"
