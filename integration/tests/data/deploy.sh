#!/bin/bash
# Records what `up` of a released binary leaves on a host.
# Usage, as root: COMPOSE=/absolute/path/of/docker-compose integration/tests/data/deploy.sh COMMIT BINARY
# Writes COMMIT.containers.json: Compose's output for stack.yaml, and `docker inspect` of the image and the containers.
# At protocol level 5, it also writes COMMIT.home.tar.xz: the data directory, and the home directory with the saved release.
# Never regenerate data to make a test pass.
set -euo pipefail
if [ $# -ne 2 ]; then
    echo "usage: $0 COMMIT BINARY" >&2
    exit 2
fi
directory=$(dirname "$(realpath "$0")")
output=$directory/$1
binary=$(realpath "$2")
export binary

# shellcheck source=/dev/null
. "$directory/hosts.sh"
configure_docker
start_agents
overlayd h1 init --name released >/dev/null
start_docker
install -D "$COMPOSE" .docker/cli-plugins/docker-compose
cp "$directory/stack.yaml" compose.yaml

level=$(overlayd h1 status --json | jq .cluster.level)
flags=()
if [ "$level" -ge 5 ]; then flags=(--save); fi
overlayd h1 up "${flags[@]}"
mapfile -t containers < <(docker ps --all --quiet)
{
    docker compose config --format json | jq '{config: .}'
    docker image inspect image | jq '{images: .}'
    docker container inspect "${containers[@]}" | jq '{containers: .}'
} | jq --slurp add >"$output.containers.json"

if [ "$level" -eq 5 ]; then
    mkdir h1/home
    cp -a .local h1/home
    save "$output.home.tar.xz" h1/data h1/home
fi
docker rm --force "${containers[@]}"
