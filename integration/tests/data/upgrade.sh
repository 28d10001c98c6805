#!/bin/bash
# Records what a later release makes of the data directories of COMMIT: both hosts start once, and the level is not raised.
# Usage, as root: integration/tests/data/upgrade.sh COMMIT LATER_COMMIT LATER_BINARY
# Reads COMMIT.tar.xz and COMMIT.json, and writes COMMIT-LATER_COMMIT.tar.xz. Never regenerate data to make a test pass.
set -euo pipefail
if [ $# -ne 3 ]; then
    echo "usage: $0 COMMIT LATER_COMMIT LATER_BINARY" >&2
    exit 2
fi
original=$(dirname "$(realpath "$0")")/$1
output=$original-$2
binary=$(realpath "$3")
export binary

# shellcheck source=/dev/null
. "$(dirname "$original")/hosts.sh"
tar --extract --file "$original.tar.xz"

# Usage: provide_sandbox HOST FILE NAME. Mounts a namespace for the endpoint with this name or alias, if the release had it.
provide_sandbox() {
    local id
    id=$(jq -r --arg name "$3" '.endpoint[] | select(.name == $name or .aliases[0] == $name) | .id' "$original.json")
    if [ -z "$id" ]; then return; fi
    install -D /dev/null "$1/run/netns/sb-${id:0:8}"
    mount --bind "$(new_netns "$2")" "$1/run/netns/sb-${id:0:8}"
}
provide_sandbox h1 web1 web1
provide_sandbox h1 vault vault
provide_sandbox h2 reader reader
provide_sandbox h2 dotted api.example
provide_sandbox h2 client client

start_agents
may_write() { overlayd "$1" status --json | jq -e '.problems | all(.code != "waiting_for_peer")'; }
# The processes of `run` and the containers have not survived the boot.
has_removed_job() { overlayd h1 endpoint ls --json | jq -e 'all(.name != "job")'; }
for host in h1 h2; do retry may_write "$host"; done
retry has_removed_job
for host in h1 h2; do overlayd "$host" wait --converged --in-sync; done
save "$output.tar.xz" h[12]/data*
