# Inspects the Swarm's objects of one kind, or the containers of this host's tasks. It retries if one
# is removed meanwhile.
: "${kind?}"

list() {
    case $kind in
        container) docker ps --all --quiet --filter label=com.docker.swarm.task.id ;;
        network) docker network ls --quiet --filter scope=swarm ;;
        task) services=$(docker service ls --quiet) && echo "$services" | xargs -r docker service ps --quiet ;;
        *) docker "$kind" ls --quiet
    esac
}
if [ "$kind" = task ]; then set -- inspect --type task; else set -- "$kind" inspect; fi
for _ in 1 2 3 4 5; do
    ids=$(list) || exit
    if [ -z "$ids" ]; then echo '[]'; exit; fi
    # shellcheck disable=SC2086 # one argument for each ID
    if json=$(docker "$@" $ids); then printf '%s' "$json"; exit; fi
done
exit 1
