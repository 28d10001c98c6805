# Prints a tar archive of the directory `path` in a container of `image` with the given `mount`.
# The container never starts, so the image needs no program. Without `image`, an empty one is used.
#
# The archive is cut off after `limit_bytes`. The script may then fail.
: "${image?}" "${platform?}" "${mount?}" "${path?}" "${limit_bytes?}"

id='' empty=''
trap '[ -z "$id" ] || docker rm --volumes "$id" >/dev/null 2>&1
    [ -z "$empty" ] || docker rmi "$empty" >/dev/null 2>&1' EXIT
trap 'exit 1' HUP INT PIPE TERM
if [ -z "$image" ]; then
    empty=$(head -c 1024 /dev/zero | docker import -) || exit
    image=$empty
fi
create() {
    docker create --pull never --network none --entrypoint /none --mount "$mount" "$@" -- "$image"
}
id=$(create) || { [ -n "$platform" ] && id=$(create --platform "$platform"); } || exit
{ docker cp "$id:$path/." - || kill $$; } | head -c "$limit_bytes"
