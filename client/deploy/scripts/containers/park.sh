# Parks a container. A hidden file records that its image got the tag.
#
# A full disk must not block a fix, so the script continues if it cannot save. `docker update` fails
# while a process has just exited, so it follows the stop. A dead container cannot be updated at
# all. The second stop is for an agent that was restarting the container meanwhile.
: "${id?}" "${parked_name?}" "${directory?}" "${size?}" "${image?}" "${tag?}"

private "$directory"
partial=$directory/$id.partial
snapshot=$(cat; echo .)
save() {
    # shellcheck disable=SC2015 # the last command handles the failure of any step
    mkdir -p "$directory" && printf %s "${snapshot%.}" >"$partial" &&
        [ "$(wc -c <"$partial")" -eq "$size" ] && mv "$partial" "$directory/$id" || rm -f "$partial"
    [ -z "$tag" ] || [ "$(docker image inspect -f '{{len .RepoTags}}' -- "$image")" != 0 ] ||
        { true >"$directory/.$tag"; docker tag -- "$image" "$tag"; }
} >/dev/null 2>&1
save
for _ in 1 2 3 4 5; do
    error=$({ docker stop "$id" && docker update --restart no "$id"; } 2>&1 >/dev/null &&
        set_name "$id" "$parked_name" && docker stop "$id" 2>&1 >/dev/null) && exit
    # Docker cannot update a container on a full disk. As after a prune, the snapshot stands in.
    case $error in *'no space left on device'*)
        if docker rm "$id" >/dev/null; then save; exit 0; fi
    esac
    now=$(state "$id") || exit
    case $now in
        '') exit 0 ;;
        dead) docker rm -f "$id" || set_name "$id" "$parked_name"; exit 0 ;;
        paused) docker unpause "$id" >/dev/null ;;
    esac
    sleep 0.25
done
echo "$error"; exit 1
