# Removes a container, its snapshot, the volumes in "$@", and the tag that parking gave its image.
: "${id?}" "${directory?}" "${image?}" "${tag?}" "${with_anonymous_volumes?}"

attempts=120
until error=$(docker rm --volumes="$with_anonymous_volumes" "$id" 2>&1); do
    now=$(state "$id") || exit
    [ -n "$now" ] || break
    if [ "$now" != removing ] || [ $((attempts -= 1)) = 0 ]; then echo "$error"; exit 1; fi
    sleep 0.25
done
[ ! -d "$directory" ] || rm -f "$directory/$id" "$directory/$id.partial" || exit
# Docker refuses to remove a volume that another container has. It then goes with that container.
for volume; do
    grep -qsF -e "$volume" "$directory"/* || docker volume rm -- "$volume" >/dev/null 2>&1
done
[ -f "$directory/.$tag" ] && ! grep -qsF -e "$image" "$directory"/* || exit 0
docker rmi --no-prune -- "$tag" >/dev/null 2>&1 && rm -f "$directory/.$tag"
exit 0
