# Adds one container to a service. The arguments are the networks to wait for.
#
# `compose up` would also start parked containers, and too low a scale would remove containers.
# Compose tries to start the service's paused and dead containers, and fails if there is one. What a
# failed Compose leaves may lack a network, so it is removed.
: "${compose?}" "${project?}" "${base?}" "${service?}" "${known?}"

await_networks "$@" || exit
states=$(list "$project" "$service" '' '{{.ID}}:{{.State}}') || exit
paused='' scale=1
for entry in $states; do
    id=${entry%:*}
    case $known in *"$id"*) ;; *) exit 0; esac
    case $entry in
        *:paused) paused="$paused $id" ;;
        *:dead) ! docker rm -f "$id" >/dev/null || continue
    esac
    scale=$((scale + 1))
done
{ make_base "$base"; mkdir -p -- "$base"; } 2>/dev/null
unset COMPOSE_REMOVE_ORPHANS
# shellcheck disable=SC2086 # one argument for each ID
[ -z "$paused" ] || docker unpause $paused >/dev/null
COMPOSE_IGNORE_ORPHANS=1 $compose -p "$project" --project-directory "$base" --env-file /dev/null \
    -f - create --no-recreate --no-build --scale "$service=$scale" -- "$service"
status=$?
# shellcheck disable=SC2086 # one argument for each ID
[ -z "$paused" ] || docker pause $paused >/dev/null
[ $status = 0 ] || discard "$project" "$service" "$known" >/dev/null
exit $status
