# Restarts containers. The arguments are pairs of an ID and the time of its last start.

while [ $# != 0 ]; do
    started=$(docker container inspect -f '{{.State.StartedAt}}' "$1") || exit
    [ "$started" != "$2" ] || docker restart "$1" >/dev/null || exit
    shift 2
done
