# Inspects the Swarm's objects of one kind, or the containers of this host's tasks. It retries if one
# is removed meanwhile.
: "${kind?}"

case $kind in
    container) set -- --all --filter label=com.docker.swarm.task.id ;;
    network) set -- --filter scope=swarm
esac
for _ in 1 2 3 4 5; do
    ids=$(docker "$kind" ls --quiet "$@") || exit
    if [ -z "$ids" ]; then echo '[]'; exit; fi
    # shellcheck disable=SC2086 # one argument for each ID
    if json=$(docker "$kind" inspect $ids); then printf '%s' "$json"; exit; fi
done
exit 1
