#!/bin/sh
# Prints the state and the recent logs of a test machine.
show() {
    echo "-- $*"
    timeout 30 "$@" 2>&1 || true
}
show overlayd status
show overlayd service ls
show df -h /
show docker ps --all
show docker images
for container in $(timeout 30 docker ps --all --format '{{.Names}}'); do
    show docker inspect --format '{{.State.Status}} {{.State.ExitCode}} {{.State.Error}}' "$container"
    show docker logs --timestamps --tail 15 "$container"
done
show journalctl --utc --no-hostname --lines 150 --unit 'overlayd*'
show journalctl --utc --no-hostname --lines 50 --unit docker
