# Saves the Compose file of a one-off container, and prints `ready`. It prints `started` once the
# container runs. When the input closes or has no line for 30 s, it removes the container and the
# directory. The arguments are the networks to wait for.
#
# The lock on the directory keeps deployments from deleting it. Compose holds the lock on its file,
# so no container appears once that lock is free and the file is gone.
: "${directory?}" "${name?}" "${base?}"

trap '' HUP PIPE
exec 9<"$directory/." && flock -s 9 || exit
{ make_base "$base"; mkdir -p -- "$base"; } 2>/dev/null
umask 077
file=$directory/compose.json
if ! head -n 1 >"$file" || ! await_networks "$@" >&2; then rm -rf "$directory"; exit 1; fi
exec 8<>"$file"
echo ready
{
    while [ -e "$file" ]; do
        [ "$(docker container inspect -f '{{.State.Running}}' "$name")" != true ] ||
            { echo started; break; }
        sleep 0.5
    done
} 2>/dev/null &
while timeout 30 sh -c 'read -r line'; do :; done
rm -f "$file"
while
    flock -n 8; is_composing=$?
    { docker stop "$name" && docker rm --force --volumes "$name"; } >/dev/null 2>&1
    [ $is_composing != 0 ]
do sleep 0.5; done
chmod -R u+rwX "$directory"
rm -rf "$directory"
